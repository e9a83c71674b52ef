//! Makes a new node a member of a cluster. The node contacts the nodes of its `--join` list. The
//! node then creates a cluster with the listed nodes, or waits until it is added to an existing
//! cluster.
//!
//! The module [`decision`] decides whether the node creates a cluster, and performs no I/O. This module keeps
//! a connection to each listed node, and evaluates the decision again whenever a node answers or a connection
//! ends. A listed node closes the connection when its [`Introduction`] (its description of itself) changes.
//! This node then reconnects and receives the new description. This module also logs why the node waits.
//!
//! [`join_cluster`] returns when the node belongs to a cluster. Either the node has created the cluster, or a
//! member of an existing cluster has contacted it.

mod claim;
mod decision;
pub(crate) mod restored;
mod start;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raft_core::Configuration;
use raft_core::error::ProposeError;
use raft_core::node::NodeHandle;
use raft_core::state_machine::StateMachine;
use raft_net::connector::Connector;
use raft_net::handshake::Hello;
use raft_net::{Local, greet};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at, sleep};

use super::profile::is_condition;
use crate::CLUSTER_VERSION;
use decision::{Contact, Decision, Introduction, Reason, decide};
pub(crate) use start::{prepare, refuse_other_member};

/// The timeout for connecting to a node in the `--join` list and receiving its `Introduction`.
pub(crate) const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before the next attempt to contact a node in the `--join` list.
const GREETING_PAUSE: Duration = Duration::from_millis(250);
/// The interval at which a node logs again why it still waits.
const REMINDER: Duration = Duration::from_secs(5);

/// Publishes the reason why this node does not serve requests. The node's status shows the reason. The value
/// is `None` while the node serves requests.
pub(crate) type Note = watch::Sender<Option<String>>;

/// Contacts the nodes of the `--join` list, and creates a cluster if the rule in [`decision`]
/// requires it. Returns when this node belongs to a cluster, or has stopped.
pub(crate) async fn join_cluster<M: StateMachine>(
    local: Local,
    connector: Arc<dyn Connector>,
    node: NodeHandle<M>,
    note: &Note,
) {
    let own = introduction(&local);
    let (news_sender, mut news) = mpsc::channel(own.join.len());
    let mut contacts = BTreeMap::new();
    let mut greeters = JoinSet::new();
    for address in others(&local) {
        contacts.insert(address.clone(), Contact::Dialing);
        let (connector, sender) = (Arc::clone(&connector), news_sender.clone());
        greeters.spawn(greet_until_joined(connector, address.clone(), local.clone(), sender));
    }
    let mut observed = node.observe();
    let mut reminder = interval_at(Instant::now() + REMINDER, REMINDER);
    let mut herald = Herald { note, last: None };
    loop {
        match decide(&own, &contacts) {
            Decision::Wait(reason) => herald.tell(reason),
            Decision::Found(configuration) => found(&node, configuration).await,
        }
        tokio::select! {
            joined = observed.wait_for(|observation| observation.cluster_id.is_some()) => {
                let cluster_id = joined.ok().and_then(|observation| observation.cluster_id);
                herald.joined();
                if let Some(cluster_id) = cluster_id {
                    tracing::info!(%cluster_id, "this node has joined a cluster");
                }
                return;
            }
            Some((address, contact)) = news.recv() => {
                contacts.insert(address, contact);
            }
            _ = reminder.tick() => herald.remind(),
        }
    }
}

/// Writes the first configuration of a new cluster. Returns when this node belongs to a cluster,
/// even if the configuration is not committed yet.
async fn found<M: StateMachine>(node: &NodeHandle<M>, configuration: Configuration) {
    tracing::info!(members = configuration.members().len(), "creating a cluster");
    let mut observed = node.observe();
    tokio::select! {
        founded = node.initialize(configuration) => match founded {
            // A member of another cluster has contacted this node before `initialize` ran. The node
            // then belongs to that cluster.
            Ok(_) | Err(ProposeError::AlreadyInitialized { .. }) => {}
            Err(error) => tracing::warn!(%error, "cannot create a cluster"),
        },
        _ = observed.wait_for(|observation| observation.cluster_id.is_some()) => {}
    }
}

/// Logs why this node waits, each time the reason changes. Also repeats most reasons at intervals.
struct Herald<'a> {
    note: &'a Note,
    last: Option<Reason>,
}

impl Herald<'_> {
    fn tell(&mut self, reason: Reason) {
        if self.last.as_ref() == Some(&reason) {
            return;
        }
        match reason.wants_an_operator() {
            true => tracing::warn!("waiting: {reason}"),
            false => tracing::info!("waiting: {reason}"),
        }
        self.note.send_replace(Some(reason.to_string()));
        self.last = Some(reason);
    }

    /// Logs the last reason again, unless it is [`Reason::Stranger`]. In that case, the node is
    /// waiting for an operator to add it to a cluster, which can take a long time.
    fn remind(&self) {
        match &self.last {
            None | Some(Reason::Stranger { .. }) => {}
            // This is a warning, because the operator may have forgotten to start the other node.
            Some(reason @ Reason::Silent { .. }) => tracing::warn!("still waiting: {reason}"),
            Some(reason) => tracing::info!("still waiting: {reason}"),
        }
    }

    fn joined(&mut self) {
        self.note.send_replace(None);
        self.last = None;
    }
}

/// Keeps a connection to the node at `address`, and connects again when the connection ends.
async fn greet_until_joined(
    connector: Arc<dyn Connector>,
    address: String,
    local: Local,
    news: mpsc::Sender<(String, Contact)>,
) {
    loop {
        let contact = match greet(&*connector, &address, &local, GREETING_TIMEOUT).await {
            Ok(mut greeting) => {
                let objection = greeting.objection.as_ref().map(|refused| refused.refusal.to_string());
                let introduction = said(&greeting.hello);
                // A send fails only after `join_cluster` has returned, so the result is ignored.
                drop(news.send((address.clone(), Contact::Met { introduction, objection })).await);
                let ended = greeting.ended().await;
                tracing::debug!(%address, %ended, "the greeting connection ended; connecting again");
                Contact::Dialing
            }
            Err(error) => Contact::Silent { why: error.to_string() },
        };
        drop(news.send((address.clone(), contact)).await);
        sleep(GREETING_PAUSE).await;
    }
}

/// Asks the node at `address` to describe itself.
pub(super) async fn ask(
    connector: &dyn Connector,
    address: &str,
    local: &Local,
) -> Result<Introduction, String> {
    let greeting = greet(connector, address, local, GREETING_TIMEOUT).await;
    greeting.map(|greeting| said(&greeting.hello)).map_err(|error| error.to_string())
}

/// The addresses of the other listed nodes.
fn others(local: &Local) -> impl Iterator<Item = &String> {
    local.join.iter().filter(|item| **item != local.peer_address && !is_condition(item))
}

fn introduction(local: &Local) -> Introduction {
    let (conditions, mut join): (_, Vec<_>) = local.join.iter().cloned().partition(|item| is_condition(item));
    join.sort();
    Introduction {
        id: local.node_id,
        newest_version: CLUSTER_VERSION,
        name: local.name.clone(),
        peer_address: local.peer_address.clone(),
        client_address: local.client_address.clone(),
        join,
        conditions,
        cluster_id: local.cluster_id,
    }
}

fn said(hello: &Hello) -> Introduction {
    let (conditions, join) = hello.body.join.iter().cloned().partition(|item| is_condition(item));
    Introduction {
        id: hello.opening.node.id,
        // Each cluster version up to 3 came with that peer protocol. A member reports later ones, see `upgrade`.
        newest_version: hello.opening.protocol.newest.min(3).into(),
        name: hello.opening.node.name.clone(),
        peer_address: hello.body.peer_address.clone(),
        client_address: hello.body.client_address.clone(),
        join,
        conditions,
        cluster_id: hello.body.cluster_id,
    }
}
