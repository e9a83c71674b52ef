//! [`NetTransport`], the implementation of raft-core's [`Transport`].

use std::fmt;
use std::sync::Arc;

use raft_core::configuration::Configuration;
use raft_core::message::Message;
use raft_core::snapshot::{ChunkSink, ChunkSource, SnapshotOffer};
use raft_core::transport::{SendError, TransferId, Transport, TransportEvent};
use raft_core::types::{ClusterId, NodeId};
use tokio::sync::mpsc;

use crate::connector::{Connector, Listener};
use crate::transport::cancellation::{CancelOnDrop, spawn_cancellable};
use crate::transport::clone_probe::{announce_while_fenced, watch_vacated_addresses};
use crate::transport::handshake::Local;
use crate::transport::incoming::accept_connections;
use crate::transport::options::{ExtraOptions, Options};
use crate::transport::peers::Peers;
use crate::transport::search::search;
use crate::transport::shared::Shared;
use crate::transport::snapshot_transfer::send_snapshot;
use crate::transport::statistics::{Statistics, StatisticsByPeer};

/// Manages the connections to and from all peers. Its tasks run on the tokio runtime in which it is started,
/// and end when the transport is dropped. A current-thread runtime works too.
///
/// The transport sends events to a bounded channel. While the channel is full, the transport reads nothing
/// from peers. The peers' queues then fill up, and their sends fail. So the node that receives the events
/// must never block on the network, or two nodes could deadlock.
///
/// This example connects two nodes in one process, over an in-memory network:
///
/// ```
/// # use std::sync::Arc;
/// # use raft_core::configuration::{Configuration, Member, MemberRole};
/// # use raft_core::message::{Message, RequestVoteResponse};
/// # use raft_core::transport::{Transport, TransportEvent};
/// # use raft_core::types::{ClusterId, NodeId, Term};
/// use raft_net::connector::MemoryNetwork;
/// use raft_net::{Local, NetTransport, Options};
/// # fn member(local: &Local) -> Member {
/// #     let Local { node_id: id, name, peer_address, client_address, .. } = local.clone();
/// #     Member { id, role: MemberRole::Voter, newest_version: 1, name, peer_address, client_address }
/// # }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let network = MemoryNetwork::new();
/// let local = |id, name: &str| Local {
///     node_id: NodeId::new(id).expect("not zero"),
///     name: name.to_owned(),
///     peer_address: format!("{name}:7400"),
///     client_address: format!("{name}:7401"),
///     cluster_id: Some(ClusterId(1)),
///     join: Vec::new(),
/// };
/// let (ann, bob) = (local(1, "ann"), local(2, "bob"));
/// let configuration = Configuration::new(1, vec![member(&ann), member(&bob)]).expect("two voters");
///
/// let start = |local: &Local| {
///     let (sender, events) = tokio::sync::mpsc::channel(1024);
///     let listener = Box::new(network.listen(&local.peer_address));
///     let connector = Arc::new(network.clone());
///     (NetTransport::start(local.clone(), Options::default(), connector, listener, sender), events)
/// };
/// let (mut from_ann, _events) = start(&ann);
/// let (_at_bob, mut events) = start(&bob);
/// from_ann.set_configuration(&Arc::new(configuration));
///
/// let vote = RequestVoteResponse { term: Term(7), granted: true, pre: false };
/// let message = Message::RequestVoteResponse(vote);
/// from_ann.send(bob.node_id, message.clone()).expect("there is room in the queue");
/// let event = events.recv().await;
/// assert!(matches!(event, Some(TransportEvent::Message { from, message: got })
///     if from == ann.node_id && got == message));
/// # }
/// ```
pub struct NetTransport {
    shared: Arc<Shared>,
    _tasks: [CancelOnDrop; 4],
}

impl NetTransport {
    /// Starts accepting connections on `listener`, and serves [greetings](crate::greet) immediately. Connects to the
    /// members once the cluster id and a configuration are set.
    ///
    /// # Panics
    /// If it is called outside a tokio runtime.
    #[must_use]
    pub fn start(
        local: Local,
        options: Options,
        connector: Arc<dyn Connector>,
        listener: Box<dyn Listener>,
        events: mpsc::Sender<TransportEvent>,
    ) -> Self {
        Self::start_with(local, options, ExtraOptions::default(), connector, listener, events)
    }

    /// Like [`start`](Self::start), with additional options.
    ///
    /// # Panics
    /// If it is called outside a tokio runtime.
    #[must_use]
    pub fn start_with(
        local: Local,
        options: Options,
        extra: ExtraOptions,
        connector: Arc<dyn Connector>,
        listener: Box<dyn Listener>,
        events: mpsc::Sender<TransportEvent>,
    ) -> Self {
        let shared = Shared::new(local, options, extra, connector, events);
        let accepting = spawn_cancellable(&shared.runtime, accept_connections(Arc::clone(&shared), listener));
        let searching = spawn_cancellable(&shared.runtime, search(Arc::clone(&shared)));
        let watching = spawn_cancellable(&shared.runtime, watch_vacated_addresses(Arc::clone(&shared)));
        let announcing = spawn_cancellable(&shared.runtime, announce_while_fenced(Arc::clone(&shared)));
        Self { shared, _tasks: [accepting, searching, watching, announcing] }
    }

    /// Returns a handle that lets the application reach peers by node id.
    #[must_use]
    pub fn peers(&self) -> Peers {
        Peers::new(&self.shared)
    }

    /// This transport's counters.
    #[must_use]
    pub fn statistics(&self) -> Arc<Statistics> {
        Arc::clone(&self.shared.statistics)
    }

    /// This transport's per-peer counters.
    #[must_use]
    pub fn statistics_by_peer(&self) -> StatisticsByPeer {
        self.shared.peers.clone()
    }

    fn decide(&self, transfer: TransferId, decision: Option<Box<dyn ChunkSink>>) {
        let event = self.shared.state().transfers.decide(transfer, decision);
        if let Some(event) = event {
            self.shared.report_soon(event);
        }
    }
}

impl Transport for NetTransport {
    fn send(&mut self, to: NodeId, message: Message) -> Result<(), SendError> {
        let sent = self.shared.state().send(to, message);
        if sent.is_err() {
            self.shared.statistics.messages_dropped.add(1);
        }
        sent
    }

    fn set_configuration(&mut self, configuration: &Arc<Configuration>) {
        self.shared.set_configuration(configuration);
    }

    fn set_cluster(&mut self, cluster_id: ClusterId) {
        self.shared.set_cluster(cluster_id);
    }

    fn send_snapshot(&mut self, to: NodeId, offer: SnapshotOffer, source: Box<dyn ChunkSource>) {
        let mut state = self.shared.state();
        let started = state.knows(to).then(|| state.transfers.begin_sending(to)).flatten();
        drop(state);
        match started {
            Some(transfer) => {
                let sending = send_snapshot(Arc::clone(&self.shared), transfer, to, offer, source);
                self.shared.runtime.spawn(sending);
            }
            None => {
                let event = TransportEvent::SnapshotSent { to, info: offer.info, complete: false };
                self.shared.report_soon(event);
            }
        }
    }

    fn accept_snapshot(&mut self, transfer: TransferId, sink: Box<dyn ChunkSink>) {
        self.decide(transfer, Some(sink));
    }

    fn refuse_snapshot(&mut self, transfer: TransferId) {
        self.decide(transfer, None);
    }
}

impl Drop for NetTransport {
    fn drop(&mut self) {
        self.shared.shut_down();
    }
}

impl fmt::Debug for NetTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NetTransport").field("statistics", &self.shared.statistics).finish_non_exhaustive()
    }
}
