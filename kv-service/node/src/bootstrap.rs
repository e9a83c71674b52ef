//! Cluster bootstrap: whether a starting node creates a cluster, joins one, resumes as a member, waits or refuses to
//! run.
//!
//! Nodes learn about each other through *greetings*, handshakes on the peer port that work without membership. The
//! *listed* nodes are those that it was given as the initial members.
//!
//! `decision` contains all the rules and does no I/O. `contacts` collects its input from the other nodes, and
//! `reason` turns its results into messages. The decision is carried out by [`join_cluster`] for a new node and by
//! `member` for an existing member. While the node runs, `survivors` keeps checking that no other member was
//! recovered as a new cluster, and `restore` keeps a restored node from serving beside the old one.

mod contacts;
mod decision;
mod etcd_peer;
mod introduction;
mod member;
mod reason;
mod remedies;
mod restore;
mod rules;
mod survivors;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use raft_core::Configuration;
use raft_core::error::ProposeError;
use raft_core::node::NodeHandle;
use raft_core::state_machine::StateMachine;
use raft_net::connector::Connector;
use raft_net::{Local, Peers};
use tokio::sync::watch;
use tokio::time::Instant;

pub use contacts::{Contacts, GREETING_TIMEOUT, MAX_GREETING_TIMEOUT, Reservation};
pub use decision::{Decision, Directory, Facts, LONE_FOUNDER_WAIT, decide};
pub use etcd_peer::etcd_cluster_id;
pub use introduction::{Introduction, Statement};
pub use member::{precheck, resume};
pub use reason::Reason;
pub use remedies::RemedyTexts;
pub use restore::{ClusterView, Lookout, Restore, RestoreWatch, ViewQuery, Voter, check_refusal};
pub use rules::Rules;
pub use survivors::{SecondCluster, Superseded, SurvivorSearch};

/// How often a waiting node repeats the reason in its log.
const REMINDER_INTERVAL: Duration = Duration::from_secs(5);

/// Publishes why this node is not serving requests, for display in its status. `None` while it is serving.
pub type WaitReasonSender = watch::Sender<Option<String>>;

/// A running node without a cluster.
pub struct Newcomer {
    pub rules: Rules,
    pub remedies: &'static RemedyTexts,
    pub local: Local,
    pub connector: Arc<dyn Connector>,
    pub peers: Peers,
    /// See [`Directory::Identified`].
    pub creates_at_once: bool,
    /// The highest cluster version at which this node may create a cluster.
    pub newest_version: u32,
    pub earlier_backup: Option<Box<dyn BackupSearch>>,
}

/// Looks for the backup of an earlier cluster in the node's backup target.
#[async_trait]
pub trait BackupSearch: Send {
    /// Explains within a few seconds why the node must wait, or returns `None` once the target has answered that it holds
    /// no such backup.
    async fn obstacle(&mut self) -> Option<String>;
}

/// Contacts the listed nodes, and creates a cluster if the decision says so. Returns when this node has created a
/// cluster, has been contacted by one that lists it, or has stopped.
pub async fn join_cluster<M: StateMachine>(
    newcomer: Newcomer,
    node: NodeHandle<M>,
    wait_reason: &WaitReasonSender,
) {
    let Newcomer {
        rules,
        remedies,
        local,
        connector,
        peers,
        creates_at_once,
        newest_version,
        mut earlier_backup,
    } = newcomer;
    let introduction = &Introduction { newest_version, ..Introduction::from_local(&local) };
    let began = Instant::now();
    let mut contacts = Contacts::new(&connector, &local, introduction.others().cloned().collect());
    let mut observed = node.observe();
    let mut wait_logger = WaitLogger::new(wait_reason, remedies);
    let mut first_caller = None;
    loop {
        // Remember the first peer that dialled this address expecting another node. If that peer stops dialling, its
        // cluster may still exist: it may merely have removed the member that used to have this address.
        first_caller = first_caller.or_else(|| peers.foreign_caller());
        let caller = first_caller.as_ref().map(|first| (&first.caller, first.cluster_id, first.expected));
        let directory = Directory::Identified { creates_at_once, caller };
        match decide(Facts {
            rules,
            local: introduction,
            directory,
            responses: &contacts.responses,
            waited: began.elapsed(),
        }) {
            Decision::Wait(reason) => wait_logger.log(reason),
            Decision::Create(configuration) => match &mut earlier_backup {
                None => create_cluster(&node, configuration).await,
                // The search takes time, so the node decides again afterwards.
                Some(search) => match search.obstacle().await {
                    None => earlier_backup = None,
                    Some(explanation) => wait_logger.log(Reason::EarlierBackup { explanation }),
                },
            },
            Decision::Run(_) | Decision::Join(_) | Decision::Refuse(_) => {
                unreachable!("the node is already running")
            }
        }
        tokio::select! {
            biased;
            joined = observed.wait_for(|observation| observation.cluster_id.is_some()) => {
                if let Some(cluster_id) = joined.ok().and_then(|observation| observation.cluster_id) {
                    tracing::info!(%cluster_id, "this node has joined a cluster");
                }
                return;
            }
            () = contacts.update() => {}
        }
    }
}

/// Writes the first configuration of a new cluster. Returns when this node belongs to a cluster,
/// even if the configuration is not committed yet.
async fn create_cluster<M: StateMachine>(node: &NodeHandle<M>, configuration: Configuration) {
    tracing::info!(members = configuration.members().len(), "creating a cluster");
    let mut observed = node.observe();
    tokio::select! {
        result = node.initialize(configuration) => match result {
            // `AlreadyInitialized` means that an existing cluster contacted this node first, and the node has joined it.
            Ok(_) | Err(ProposeError::AlreadyInitialized { .. }) => {}
            Err(error) => tracing::warn!(%error, "cannot create a cluster"),
        },
        _ = observed.wait_for(|observation| observation.cluster_id.is_some()) => {}
    }
}

/// Logs why this node waits: each time the reason changes, and again at intervals. Dropping it clears the published reason.
pub struct WaitLogger<'a> {
    wait_reason: &'a WaitReasonSender,
    remedies: &'a RemedyTexts,
    last: Option<(Reason, Instant)>,
}

impl<'a> WaitLogger<'a> {
    pub fn new(wait_reason: &'a WaitReasonSender, remedies: &'a RemedyTexts) -> Self {
        Self { wait_reason, remedies, last: None }
    }

    pub fn log(&mut self, reason: Reason) {
        let is_repeated = match &self.last {
            Some((last, at)) if *last == reason && at.elapsed() < REMINDER_INTERVAL => return,
            last => last.as_ref().is_some_and(|(last, _)| *last == reason),
        };
        let text = reason.explain(self.remedies);
        let still = if is_repeated { "still " } else { "" };
        // Do not warn about an unresponsive peer the first time, because nodes rarely start simultaneously.
        match reason.is_transient() || !is_repeated && matches!(reason, Reason::Unreachable { .. }) {
            true => tracing::info!("{still}waiting: {text}"),
            false => tracing::warn!("{still}waiting: {text}"),
        }
        self.wait_reason.send_replace(Some(text));
        self.last = Some((reason, Instant::now()));
    }
}

impl Drop for WaitLogger<'_> {
    fn drop(&mut self) {
        self.wait_reason.send_replace(None);
    }
}
