//! Polls the other nodes with handshakes during bootstrap, and collects their latest responses as input for the
//! [`decision`](super::decision).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raft_core::types::NodeId;
use raft_net::connector::Connector;
use raft_net::handshake::Refusal;
use raft_net::{Dialer, Local};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::introduction::Introduction;

/// The timeout for connecting to a node, and for each response.
pub(crate) const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between handshakes with the same node.
pub(super) const GREETING_PAUSE: Duration = Duration::from_millis(250);

/// The state of the connection to the node at an address.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a node has one contact for each address of its cluster")]
pub(crate) enum Contact {
    /// The node has not answered yet, or its connection broke after an answer.
    Dialing,
    /// The last connection attempt failed with this error.
    Silent { why: String },
    /// The node responded. `objection` is why it does not accept this node as a member, if it does not.
    Met { introduction: Introduction, objection: Option<Refusal> },
}

/// A cluster's response to a new node that claims a reserved id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reservation {
    Granted(NodeId),
    /// No member has the node's address.
    Missing,
    /// The node's address belongs to a member that has already started.
    Taken {
        id: NodeId,
        name: String,
    },
    /// The cluster refused the node for some other reason.
    Denied(String),
    /// No leader has ruled on the claim. `is_reserved` is based on the responding node's own member list.
    Open {
        is_reserved: bool,
    },
}

/// The other nodes' latest responses, by address.
#[derive(Clone, Debug, Default)]
pub(crate) struct Answers {
    pub(crate) contacts: BTreeMap<String, Contact>,
    /// Each entry stays until the next response from that address.
    pub(crate) reservations: BTreeMap<String, Reservation>,
}

impl Answers {
    pub(super) fn met(&self) -> impl Iterator<Item = (&String, &Introduction, Option<&Refusal>)> {
        self.contacts.iter().filter_map(|(address, contact)| match contact {
            Contact::Met { introduction, objection } => Some((address, introduction, objection.as_ref())),
            Contact::Dialing | Contact::Silent { .. } => None,
        })
    }

    /// Returns an address that is still being dialled, if any.
    pub(super) fn pending(&self) -> Option<&String> {
        self.contacts.iter().find(|(_, contact)| **contact == Contact::Dialing).map(|(address, _)| address)
    }
}

type Update = (String, Contact, Option<Reservation>);

/// Polls a set of nodes in the background until dropped.
pub(crate) struct Contacts {
    pub(crate) answers: Answers,
    updates: mpsc::Receiver<Update>,
    _greeters: JoinSet<()>,
}

impl Contacts {
    pub(crate) fn new(connector: &Arc<dyn Connector>, local: &Local, addresses: BTreeSet<String>) -> Self {
        Self::claiming(connector, local, addresses, |_address| async { None })
    }

    /// Like [`new`](Self::new), but also calls `claim` for each peer whose cluster may have reserved an id for this node.
    pub(crate) fn claiming<F: Future<Output = Option<Reservation>> + Send + 'static>(
        connector: &Arc<dyn Connector>,
        local: &Local,
        addresses: BTreeSet<String>,
        claim: impl Fn(String) -> F + Clone + Send + 'static,
    ) -> Self {
        let (sender, updates) = mpsc::channel(addresses.len().max(1));
        let greet = |address: &String| {
            keep_greeting(
                Arc::clone(connector),
                local.clone(),
                address.clone(),
                claim.clone(),
                sender.clone(),
            )
        };
        let _greeters = addresses.iter().map(greet).collect();
        let contacts = addresses.into_iter().map(|address| (address, Contact::Dialing)).collect();
        Self { answers: Answers { contacts, ..Answers::default() }, updates, _greeters }
    }

    /// Waits for the next response. Returns after [`GREETING_PAUSE`] at the latest, because decisions also depend on
    /// elapsed time. Cancel-safe.
    pub(crate) async fn update(&mut self) {
        let (address, contact, reservation) = match timeout(GREETING_PAUSE, self.updates.recv()).await {
            Ok(Some(update)) => update,
            Ok(None) => return sleep(GREETING_PAUSE).await,
            Err(_elapsed) => return,
        };
        if matches!(contact, Contact::Met { .. }) {
            self.answers.reservations.remove(&address);
        }
        self.answers.reservations.extend(reservation.map(|reservation| (address.clone(), reservation)));
        self.answers.contacts.insert(address, contact);
    }
}

/// Keeps one peer's response up to date. A peer without a cluster signals a change by closing the connection. A cluster
/// member must be polled, because its objection can change at any time.
async fn keep_greeting<F: Future<Output = Option<Reservation>>>(
    connector: Arc<dyn Connector>,
    local: Local,
    address: String,
    claim: impl Fn(String) -> F,
    updates: mpsc::Sender<Update>,
) {
    let own = Introduction::of(&local);
    // Send errors can be ignored: they only occur while these tasks are being cancelled.
    let tell = |contact, reservation| updates.send((address.clone(), contact, reservation));
    loop {
        match Dialer::new(&*connector, &local, GREETING_TIMEOUT).greet(&address).await {
            Ok(mut greeting) => {
                let introduction = Introduction::said(&greeting.hello);
                let (has_cluster, objection) = (introduction.cluster_id.is_some(), greeting.objection.take());
                let reservation =
                    if own.may_claim_at(&introduction) { claim(address.clone()).await } else { None };
                let objection = objection.map(|refused| refused.refusal);
                drop(tell(Contact::Met { introduction, objection }, reservation).await);
                if !has_cluster {
                    let ended = greeting.ended().await;
                    tracing::debug!(%address, %ended, "peer discovery connection closed; reconnecting");
                    drop(tell(Contact::Dialing, None).await);
                }
            }
            Err(error) => drop(tell(Contact::Silent { why: error.to_string() }, None).await),
        }
        sleep(GREETING_PAUSE).await;
    }
}
