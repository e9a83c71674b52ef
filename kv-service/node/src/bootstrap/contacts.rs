//! Polls the other nodes with handshakes during bootstrap, and collects their latest responses as input for the
//! [`decision`](super::decision).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raft_core::types::NodeId;
use raft_net::connector::Connector;
use raft_net::handshake::Refusal;
use raft_net::{ConnectionError, Dialer, Local};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::etcd_peer::etcd_cluster_id;
use super::introduction::Introduction;

/// The timeout for connecting to a node, and for each response.
pub const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// Replaces [`GREETING_TIMEOUT`] for a node that is known to be running, and bounds the timeout for a slow node.
pub const MAX_GREETING_TIMEOUT: Duration = Duration::from_secs(12);
/// The delay between handshakes with the same node.
pub(crate) const GREETING_INTERVAL: Duration = Duration::from_millis(250);

/// The state of the connection to the node at an address.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a node has one contact for each address of its cluster")]
pub enum Contact {
    /// The node has not responded yet, or its connection broke after a response.
    Dialing,
    /// The last connection attempt failed with this error. `is_etcd` is set if the server identified itself as etcd.
    Unreachable { error: String, is_etcd: bool },
    /// `objection` is set if the peer does not accept this node as a member.
    Responded { introduction: Introduction, objection: Option<Refusal> },
}

/// A cluster's response to a new node that claims a reserved id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reservation {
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
    Undecided {
        is_reserved: bool,
    },
}

/// The other nodes' latest responses, by address.
#[derive(Clone, Debug, Default)]
pub struct Responses {
    pub contacts: BTreeMap<String, Contact>,
    /// Each entry stays until the next response from that address.
    pub(crate) reservations: BTreeMap<String, Reservation>,
}

impl Responses {
    pub(super) fn responders(&self) -> impl Iterator<Item = (&String, &Introduction, Option<&Refusal>)> {
        self.contacts.iter().filter_map(|(address, contact)| match contact {
            Contact::Responded { introduction, objection } => {
                Some((address, introduction, objection.as_ref()))
            }
            Contact::Dialing | Contact::Unreachable { .. } => None,
        })
    }

    /// Returns an address at which etcd runs, unless another listed node belongs to a cluster that this node could join.
    pub(super) fn etcd(&self) -> Option<&String> {
        let (address, _) = self
            .contacts
            .iter()
            .find(|(_, contact)| matches!(contact, Contact::Unreachable { is_etcd: true, .. }))?;
        self.responders().all(|(_, peer, _)| peer.cluster_id.is_none()).then_some(address)
    }

    /// Returns an address that is still being dialled, if any.
    pub(super) fn pending(&self) -> Option<&String> {
        self.contacts.iter().find(|(_, contact)| **contact == Contact::Dialing).map(|(address, _)| address)
    }
}

type Update = (String, Contact, Option<Reservation>);

/// Polls a set of nodes in the background until dropped.
pub struct Contacts {
    pub responses: Responses,
    updates: mpsc::Receiver<Update>,
    _pollers: JoinSet<()>,
}

impl Contacts {
    pub fn new(connector: &Arc<dyn Connector>, local: &Local, addresses: BTreeSet<String>) -> Self {
        Self::with_claim(connector, local, addresses, |_address| async { None })
    }

    /// Like [`new`](Self::new), but also calls `claim` for each peer whose cluster may have reserved an id for this node.
    pub fn with_claim<F: Future<Output = Option<Reservation>> + Send + 'static>(
        connector: &Arc<dyn Connector>,
        local: &Local,
        addresses: BTreeSet<String>,
        claim: impl Fn(String) -> F + Clone + Send + 'static,
    ) -> Self {
        let (sender, updates) = mpsc::channel(addresses.len().max(1));
        let greet = |address: &String| {
            poll_peer(Arc::clone(connector), local.clone(), address.clone(), claim.clone(), sender.clone())
        };
        let _pollers = addresses.iter().map(greet).collect();
        let contacts = addresses.into_iter().map(|address| (address, Contact::Dialing)).collect();
        Self { responses: Responses { contacts, ..Responses::default() }, updates, _pollers }
    }

    /// Waits for the next response. Returns after `GREETING_INTERVAL` at the latest, because decisions also depend on
    /// elapsed time. Cancel-safe.
    pub async fn update(&mut self) {
        let (address, contact, reservation) = match timeout(GREETING_INTERVAL, self.updates.recv()).await {
            Ok(Some(update)) => update,
            Ok(None) => return sleep(GREETING_INTERVAL).await,
            Err(_elapsed) => return,
        };
        if matches!(contact, Contact::Responded { .. }) {
            self.responses.reservations.remove(&address);
        }
        self.responses.reservations.extend(reservation.map(|reservation| (address.clone(), reservation)));
        self.responses.contacts.insert(address, contact);
    }
}

/// Keeps one peer's response up to date. A peer without a cluster signals a change by closing the connection. A cluster
/// member must be polled, because its objection can change at any time.
async fn poll_peer<F: Future<Output = Option<Reservation>>>(
    connector: Arc<dyn Connector>,
    local: Local,
    address: String,
    claim: impl Fn(String) -> F,
    updates: mpsc::Sender<Update>,
) {
    let local_introduction = Introduction::from_local(&local);
    // Send errors can be ignored: they only occur while these tasks are being cancelled.
    let report = |contact, reservation| updates.send((address.clone(), contact, reservation));
    let mut step_timeout = GREETING_TIMEOUT;
    loop {
        let began = Instant::now();
        let greeted = Dialer::new(&*connector, &local, step_timeout).greet(&address).await;
        // On a starved CPU, every TLS handshake can exceed a fixed timeout.
        step_timeout = (began.elapsed() * 2).clamp(GREETING_TIMEOUT, MAX_GREETING_TIMEOUT);
        match greeted {
            Ok(mut greeting) => {
                let introduction = Introduction::from_hello(&greeting.hello);
                let (has_cluster, objection) = (introduction.cluster_id.is_some(), greeting.objection.take());
                let reservation = if local_introduction.may_claim_at(&introduction) {
                    claim(address.clone()).await
                } else {
                    None
                };
                let objection = objection.map(|refused| refused.refusal);
                drop(report(Contact::Responded { introduction, objection }, reservation).await);
                if !has_cluster {
                    let ended = greeting.ended().await;
                    tracing::debug!(%address, %ended, "peer discovery connection closed; reconnecting");
                    drop(report(Contact::Dialing, None).await);
                }
            }
            Err(error) => {
                let is_etcd = runs_etcd(&*connector, &address, &error).await;
                drop(report(Contact::Unreachable { error: error.to_string(), is_etcd }, None).await);
            }
        }
        sleep(GREETING_INTERVAL).await;
    }
}

/// Whether a greeting failed with `error` because etcd listens at `address`.
pub(crate) async fn runs_etcd(connector: &dyn Connector, address: &str, error: &ConnectionError) -> bool {
    // etcd rejects a greeting as invalid HTTP, or keeps waiting for the end of its first line.
    matches!(error, ConnectionError::Preamble(_) | ConnectionError::HandshakeTimeout(_))
        && matches!(timeout(GREETING_TIMEOUT, etcd_cluster_id(connector, address)).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use raft_net::connector::{BoxStream, MemoryNetwork};

    use super::*;
    use crate::network::anonymous_identity;

    struct SlowHandshakes(MemoryNetwork);

    #[async_trait::async_trait]
    impl Connector for SlowHandshakes {
        async fn connect(&self, address: &str) -> std::io::Result<BoxStream> {
            let stream = self.0.connect(address).await?;
            sleep(3 * GREETING_TIMEOUT).await;
            Ok(stream)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_is_found_although_every_handshake_exceeds_the_timeout() {
        let network = MemoryNetwork::default();
        let mut listener = network.listen("b:1");
        tokio::spawn(async move {
            raft_net::answer_greetings(&mut listener, &anonymous_identity("b"), |_| {}).await
        });
        let connector: Arc<dyn Connector> = Arc::new(SlowHandshakes(network));
        let mut contacts = Contacts::new(&connector, &anonymous_identity("a"), ["b:1".to_owned()].into());
        let began = Instant::now();
        while !matches!(contacts.responses.contacts["b:1"], Contact::Responded { .. }) {
            assert!(began.elapsed() < Duration::from_secs(20));
            contacts.update().await;
        }
    }
}
