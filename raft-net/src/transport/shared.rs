//! The state that the tasks of one transport share: known nodes, connections in both directions, and the
//! channel to the node.
//!
//! Each task holds an [`Arc`] of this state, and the state holds the [`CancelOnDrop`] of each task.
//! [`Shared::shut_down`] breaks this reference cycle.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use raft_core::configuration::Configuration;
use raft_core::message::Message;
use raft_core::rng::Rng;
use raft_core::transport::{SendError, TransportEvent};
use raft_core::types::{ClusterId, NodeId};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

use crate::connector::Connector;
use crate::transport::cancellation::{CancelOnDrop, CancelToken, cancellation};
use crate::transport::clone_detection::PlaceRegistry;
use crate::transport::clone_probe::Responder;
use crate::transport::dialing::Attempt;
use crate::transport::directory::Directory;
use crate::transport::error::ConnectionError;
use crate::transport::handshake::exchange::{
    Dialed, HandshakeRequest, Incarnation, Process, Purpose, Timeouts, Welcome,
};
use crate::transport::handshake::{Hello, Lane, Local, Opening, Refusal};
use crate::transport::lane_queue::Rejected;
use crate::transport::lineage::Lineage;
use crate::transport::link::Link;
use crate::transport::log_once::LogOnce;
use crate::transport::options::{ExtraOptions, Options};
use crate::transport::snapshot_transfer::Transfers;
use crate::transport::statistics::{Statistics, StatisticsByPeer};

/// Maximum number of open greeting connections, on which nodes only exchange identities. At the limit, a new
/// connection replaces the oldest one.
const MAX_GREETINGS: usize = 64;

pub(crate) struct Shared {
    pub options: Options,
    pub extra: ExtraOptions,
    pub dial_timeouts: Timeouts,
    /// Separate from `dial_timeouts`, so that a silent stranger cannot delay this node's reconnects.
    pub accept_timeouts: Timeouts,
    pub connector: Arc<dyn Connector>,
    pub statistics: Arc<Statistics>,
    pub peers: StatisticsByPeer,
    /// Signals that some peer has a new address.
    new_address: Notify,
    /// Signals that an incoming connection has ended.
    incoming_closed: Notify,
    pub runtime: Handle,
    pub started_at: Instant,
    incarnation: Incarnation,
    events: mpsc::Sender<TransportEvent>,
    state: Mutex<State>,
}

/// The part of [`Shared`] that its lock protects. Tasks hold the lock only for a few map operations, and
/// never across an `await`.
pub(crate) struct State {
    pub directory: Directory,
    pub transfers: Transfers,
    links: BTreeMap<NodeId, PeerLinks>,
    incoming: BTreeMap<(NodeId, Lane), IncomingEntry>,
    last_connection_number: u64,
    log_once: LogOnce,
    rng: Rng,
    shut_down: bool,
}

/// The outgoing connections to one peer.
struct PeerLinks {
    /// The peer's addresses as last read from the directory, used to detect new ones.
    addresses: Vec<String>,
    control: Link,
    append: Link,
}

/// The record of an incoming connection. There is one per remote node and `Lane`.
struct IncomingEntry {
    number: u64,
    cluster_id: Option<ClusterId>,
    incarnation: Option<Incarnation>,
    _cancel_on_drop: CancelOnDrop,
}

/// An accepted incoming connection. Dropping it removes its [`IncomingEntry`].
pub(crate) struct IncomingConnection {
    shared: Arc<Shared>,
    key: (NodeId, Lane),
    number: u64,
    /// The remote node's cluster id, if this node has no cluster yet. The transport must report this cluster
    /// to the node before it delivers any message.
    pub greeted: Option<ClusterId>,
    /// Cancelled when a newer connection replaces this one, or when the remote node leaves the configuration.
    pub cancel: CancelToken,
}

fn publish<T: PartialEq>(channel: &watch::Sender<T>, value: T) {
    if *channel.borrow() != value {
        channel.send_replace(value);
    }
}

impl Drop for IncomingConnection {
    fn drop(&mut self) {
        self.shared.remove_incoming(self.key, self.number);
    }
}

impl Shared {
    pub(crate) fn new(
        local: Local,
        options: Options,
        extra: ExtraOptions,
        connector: Arc<dyn Connector>,
        events: mpsc::Sender<TransportEvent>,
    ) -> Arc<Self> {
        let rng = Rng::new(options.jitter_seed ^ local.node_id.get());
        let places = extra.places.as_ref().map(|places| places.borrow().clone());
        let mut lineage = Lineage::default();
        if let Some(channel) = &extra.lineage {
            lineage = channel.borrow().clone();
            lineage.start_at(&local.peer_address);
            publish(channel, lineage.clone());
        }
        let state = State {
            directory: Directory::new(local, PlaceRegistry::new(places.unwrap_or_default(), lineage)),
            transfers: Transfers::default(),
            links: BTreeMap::new(),
            incoming: BTreeMap::new(),
            last_connection_number: 0,
            log_once: LogOnce::default(),
            rng,
            shut_down: false,
        };
        let (statistics, peers, runtime) = (Arc::default(), StatisticsByPeer::default(), Handle::current());
        Arc::new(Self {
            dial_timeouts: options.timeouts(),
            accept_timeouts: options.timeouts(),
            options,
            extra,
            connector,
            statistics,
            peers,
            new_address: Notify::new(),
            incoming_closed: Notify::new(),
            runtime,
            started_at: Instant::now(),
            incarnation: Incarnation::random(),
            events,
            state: Mutex::new(state),
        })
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn hello(&self, lane: Lane, receiver: Option<NodeId>) -> Hello {
        let hello = self.state().directory.hello(lane, receiver);
        Hello { opening: self.opening(), ..hello }
    }

    /// Connects to a peer at any of its addresses, and also returns the address used. Starts over if a new address is
    /// learned, because the DNS lookup for an old one can hang.
    pub(crate) async fn dial(
        self: &Arc<Self>,
        peer: NodeId,
        lane: Lane,
        purpose: Purpose,
    ) -> Result<(String, Dialed), ConnectionError> {
        let hello = self.hello(lane, Some(peer));
        let mut clone_addresses = Vec::new();
        let on_error = |address: &str, error: &ConnectionError| self.fence_if_caught(peer, address, error);
        loop {
            let known = self.state().directory.addresses(peer);
            let addresses: Vec<_> =
                known.iter().filter(|address| !clone_addresses.contains(*address)).cloned().collect();
            let connector = self.connector_for(peer);
            let process = self.process(&self.state());
            let attempt =
                Attempt::new(&*connector, &hello, purpose, self.dial_timeouts.clone()).with_process(process);
            let (address, dialed) = tokio::select! {
                biased;
                dialed = attempt.dial_any(&addresses, &on_error) => dialed?,
                () = self.await_new_address(peer, &known) => continue,
            };
            let responder = Responder::from_dialed(&dialed);
            match self.record_reached(address, &responder).await {
                Ok(()) => {
                    self.lift_fence(peer);
                    return Ok((address.to_owned(), dialed));
                }
                Err(error) if addresses.len() == 1 => return Err(error),
                Err(_copy) => clone_addresses.push(address.to_owned()),
            }
        }
    }

    pub(super) fn connector_for(&self, peer: NodeId) -> Arc<dyn Connector> {
        match self.extra.connectors.clone() {
            Some(connectors) => connectors.connector(peer),
            None => Arc::clone(&self.connector),
        }
    }

    /// Publishes the clone detection state, so that the application can persist it.
    pub(super) fn publish_places(&self, state: &State) {
        let registry = &state.directory.registry;
        if let Some(channel) = &self.extra.lineage {
            publish(channel, registry.lineage());
        }
        if let Some(channel) = &self.extra.places {
            publish(channel, registry.places());
        }
    }

    pub(super) const fn process(&self, state: &State) -> Process {
        Process { incarnation: self.incarnation, descent: Some(state.directory.registry.local_descent()) }
    }

    async fn await_new_address(&self, peer: NodeId, known: &[String]) {
        loop {
            let signal = self.new_address.notified();
            if self.state().directory.addresses(peer).iter().any(|address| !known.contains(address)) {
                return;
            }
            signal.await;
        }
    }

    /// Waits until `peer` has no control connection to this node.
    pub(super) async fn await_incoming_closed(&self, peer: NodeId) {
        loop {
            let signal = self.incoming_closed.notified();
            if !self.state().incoming.contains_key(&(peer, Lane::Control)) {
                return;
            }
            signal.await;
        }
    }

    /// Records the address of a disconnected peer that responded to a greeting.
    pub(crate) async fn record_discovered(self: &Arc<Self>, responder: &Responder, address: &str) {
        let Hello { opening, body } = &responder.hello;
        let is_disconnected_peer = {
            let state = self.state();
            let local_cluster = state.directory.local().cluster_id;
            !state.is_connected(opening.node.id) && body.cluster_id.is_none_or(|id| Some(id) == local_cluster)
        };
        if is_disconnected_peer && self.record_reached(address, responder).await.is_ok() {
            self.connect_peers(&mut self.state());
        }
    }

    /// The identity of this node, with the protocol versions that it accepts.
    pub(crate) fn opening(&self) -> Opening {
        self.state().directory.local().opening()
    }

    /// Sends an event to the node. Waits while the channel is full.
    pub(crate) async fn report(&self, event: TransportEvent) -> Result<(), ConnectionError> {
        self.events.send(event).await.map_err(|_receiver_gone| ConnectionError::NodeStopped)
    }

    /// Sends an event to the node from a new task, so that the calling function does not wait.
    pub(crate) fn report_soon(self: &Arc<Self>, event: TransportEvent) {
        let shared = Arc::clone(self);
        self.runtime.spawn(async move {
            if let Err(error) = shared.report(event).await {
                tracing::debug!(%error, "event dropped");
            }
        });
    }

    /// Whether `message` differs from the last message about `subject`, so that it should be logged.
    pub(crate) fn should_log(&self, subject: &str, message: String) -> bool {
        self.state().log_once.is_new(subject, message)
    }

    /// Decides whether to accept an incoming connection. An accepted connection replaces the older one from
    /// the same node for the same lane.
    ///
    /// An application stream gets no `IncomingConnection`, because the transport does not keep it.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        call: HandshakeRequest,
        has_certificate: bool,
    ) -> Result<Welcome<Option<IncomingConnection>>, Refusal> {
        let body = &call.hello.body;
        // Skip the identity checks for greetings, and for streams that do not name a receiver.
        if body.lane == Lane::Greeting && (call.purpose == Purpose::Lane || body.receiver.is_none()) {
            return Ok(self.welcome(&mut self.state(), &call, has_certificate));
        }
        self.state().check_ids(&call.hello)?;
        self.check_caller(&call).await?;
        // Check the ids again, because this node may have joined a cluster during the clone check.
        let mut state = self.state();
        state.check_ids(&call.hello)?;
        state.check_fence(&call)?;
        Ok(self.welcome(&mut state, &call, has_certificate))
    }

    fn welcome(
        self: &Arc<Self>,
        state: &mut State,
        call: &HandshakeRequest,
        has_certificate: bool,
    ) -> Welcome<Option<IncomingConnection>> {
        let caller = &call.hello;
        let (id, lane) = (caller.opening.node.id, caller.body.lane);
        let mut hello = state.directory.local().hello(lane, Some(id)).body;
        let process = Some(self.process(state));
        if call.purpose == Purpose::Stream {
            return Welcome { admitted: None, hello, process, objection: None };
        }
        let fence = state.fenced_refusal(call).filter(|_| lane == Lane::Greeting);
        let objection = state.directory.receiver().objection(caller).or(fence);
        match lane {
            Lane::Greeting => {
                state.evict_greeting_if_full();
                hello.join.extend(self.extra.greetings.iter().flat_map(|observer| observer.greeted(caller)));
            }
            Lane::Control | Lane::Append | Lane::Snapshot => {
                state.close_other_processes(id, call.incarnation());
                state.log_once.forget(&id.to_string());
                state.log_once.forget(&greeting_log_key(id));
            }
        }
        let greeted =
            state.directory.record_caller(caller, has_certificate || !self.extra.addresses_need_certificate);
        let (owner, cancel) = cancellation();
        state.last_connection_number += 1;
        let (key, number) = ((id, lane), state.last_connection_number);
        let entry = IncomingEntry {
            number,
            cluster_id: caller.body.cluster_id,
            incarnation: call.incarnation(),
            _cancel_on_drop: owner,
        };
        state.incoming.insert(key, entry);
        self.connect_peers(state);
        if let Some(links) = state.links.get(&id).filter(|_| lane == Lane::Control) {
            links.control.retry_soon();
            links.append.retry_soon();
        }
        let admitted = IncomingConnection { shared: Arc::clone(self), key, number, greeted, cancel };
        Welcome { admitted: Some(admitted), hello, process, objection }
    }

    fn remove_incoming(self: &Arc<Self>, key: (NodeId, Lane), number: u64) {
        let mut state = self.state();
        if state.incoming.get(&key).is_some_and(|entry| entry.number == number) {
            state.incoming.remove(&key);
        }
        self.incoming_closed.notify_waiters();
        let (id, _) = key;
        let connected = |&(caller, lane): &(NodeId, Lane)| caller == id && lane != Lane::Greeting;
        if !state.incoming.keys().any(connected) {
            state.directory.forget(id);
            self.connect_peers(&mut state);
        }
    }

    pub(crate) fn set_configuration(self: &Arc<Self>, configuration: &Arc<Configuration>) {
        if let Some(connectors) = &self.extra.connectors {
            connectors.follow(configuration);
        }
        let ids = configuration.members().iter().map(|member| member.id);
        let extra_addresses = ids.map(|id| (id, (self.extra.other_addresses)(configuration, id))).collect();
        let mut state = self.state();
        let removed = state.directory.set_configuration(configuration, extra_addresses);
        self.publish_places(&state);
        state.incoming.retain(|(id, _), _| !removed.contains(id));
        for id in removed {
            state.transfers.cancel(id);
        }
        self.connect_peers(&mut state);
    }

    /// Sets the cluster of this node. If the id has changed, closes all `Lane::Greeting` connections, so that
    /// the remote nodes reconnect and get the new cluster id. Also closes the connections from nodes of other
    /// clusters.
    pub(crate) fn set_cluster(self: &Arc<Self>, cluster_id: ClusterId) {
        let mut state = self.state();
        let has_changed = state.directory.local().cluster_id != Some(cluster_id);
        state.directory.set_cluster(cluster_id);
        state.incoming.retain(|(_, lane), entry| match lane {
            Lane::Greeting => !has_changed,
            Lane::Control | Lane::Append | Lane::Snapshot => {
                entry.cluster_id.is_none_or(|other| other == cluster_id)
            }
        });
        self.connect_peers(&mut state);
    }

    /// Opens and closes outgoing connections, so that there is one for each known peer and lane. A working connection is
    /// kept even if the peer's configured address changes.
    pub(super) fn connect_peers(self: &Arc<Self>, state: &mut State) {
        if state.shut_down {
            return;
        }
        let State { directory, links, rng, .. } = state;
        let peers = directory.peers();
        self.peers.lock().retain(|peer, _| peers.contains_key(peer));
        links.retain(|&peer, links| {
            let keep = peers.contains_key(&peer);
            if !keep && links.control.close() + links.append.close() > 0 {
                self.report_soon(TransportEvent::Unreachable { peer });
            }
            keep
        });
        for (peer, addresses) in peers {
            let links = links.entry(peer).or_insert_with(|| {
                let mut link = |lane| Link::spawn(self, peer, lane, Rng::new(rng.next_u64()));
                PeerLinks {
                    control: link(Lane::Control),
                    append: link(Lane::Append),
                    addresses: addresses.clone(),
                }
            });
            if addresses.iter().any(|address| !links.addresses.contains(address)) {
                self.new_address.notify_waiters();
                links.control.retry_soon();
                links.append.retry_soon();
            }
            links.addresses = addresses;
        }
    }

    /// Ends all tasks. No connection is opened afterwards.
    pub(crate) fn shut_down(&self) {
        let mut state = self.state();
        state.shut_down = true;
        state.links.clear();
        state.incoming.clear();
        state.transfers = Transfers::default();
    }
}

impl State {
    fn check_ids(&mut self, caller: &Hello) -> Result<(), Refusal> {
        self.directory
            .receiver()
            .admit(caller)
            .inspect_err(|_| self.directory.record_refusal(caller, Instant::now()))
    }

    /// Closes the oldest greeting connection if there are too many. Any program can open greeting
    /// connections, and they must not use up the connection slots that peers need.
    fn evict_greeting_if_full(&mut self) {
        let greetings = self.incoming.iter().filter(|((_, lane), _)| *lane == Lane::Greeting);
        if greetings.clone().count() >= MAX_GREETINGS
            && let Some((&oldest, _)) = greetings.min_by_key(|(_, entry)| entry.number)
        {
            self.incoming.remove(&oldest);
        }
    }

    /// Closes the incoming Raft connections from `peer`, except those opened by the process `kept`.
    fn close_other_processes(&mut self, peer: NodeId, kept: Option<Incarnation>) {
        self.incoming
            .retain(|(id, lane), entry| *id != peer || *lane == Lane::Greeting || entry.incarnation == kept);
    }

    /// Fences this node after it was detected as a clone. Keeps incoming Raft connections only from the members that
    /// detected it, so that it cannot form a second quorum with the others.
    pub(super) fn enforce_fence(&mut self) {
        let registry = &self.directory.registry;
        self.incoming.retain(|(id, lane), _| *lane == Lane::Greeting || registry.may_talk_to(*id));
    }

    /// Identifies the process that has a Raft connection to this node under the id `peer`. A restarted or cloned node
    /// has the same id but a different `Incarnation`.
    pub(super) fn connected_process(&self, peer: NodeId) -> Option<Incarnation> {
        let mut lanes = self.incoming.range((peer, Lane::Control)..(peer, Lane::Greeting));
        lanes.find_map(|(_, entry)| entry.incarnation)
    }

    /// Queues a message for a peer.
    pub(crate) fn send(&self, to: NodeId, message: Message) -> Result<(), SendError> {
        let links = self.links.get(&to).ok_or(SendError::UnknownPeer { to })?;
        let link = match message {
            Message::AppendEntries(_) | Message::RepairResponse(_) => &links.append,
            _ => &links.control,
        };
        link.push(message).map_err(|Rejected| SendError::Unavailable { to })
    }

    pub(crate) fn knows(&self, peer: NodeId) -> bool {
        self.links.contains_key(&peer)
    }

    pub(crate) fn is_connected(&self, peer: NodeId) -> bool {
        self.links.get(&peer).is_some_and(|links| links.control.is_connected())
    }

    /// Whether some peer is disconnected, and no connected peer uses this address.
    pub(crate) fn may_find_peer_at(&self, address: &str) -> bool {
        let (connected, missing): (Vec<_>, Vec<_>) =
            self.links.keys().partition(|peer| self.is_connected(**peer));
        let is_there = |peer: NodeId| self.directory.reached(peer).is_some_and(|reached| reached == address);
        !missing.is_empty() && !connected.into_iter().any(is_there)
    }
}

/// The key for suppressing duplicate log lines about a node's greetings.
pub(crate) fn greeting_log_key(id: NodeId) -> String {
    format!("greetings of {id}")
}
