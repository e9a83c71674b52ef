//! A transport in memory that queues everything until the test delivers it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use raft_core::snapshot::{ChunkSink, ChunkSource, SnapshotInfo, SnapshotOffer};
use raft_core::transport::{SendError, TransferId, Transport, TransportEvent};
use raft_core::types::ClusterId;
use raft_core::{Configuration, Message, NodeId};

use super::id;

/// The maximum number of messages in a queue. Each peer has one queue for AppendEntries and one for all other
/// messages.
const QUEUE_CAPACITY: usize = 4096;

/// The messages, snapshots and settings that a node has passed to its transport.
#[derive(Default)]
struct Queued {
    messages: Vec<(u64, Message)>,
    snapshots: Vec<(u64, SnapshotOffer, Box<dyn ChunkSource>)>,
    accepted: Vec<(TransferId, Box<dyn ChunkSink>)>,
    refused: Vec<TransferId>,
    cluster: Option<ClusterId>,
    configuration: Option<Arc<Configuration>>,
    /// Peers that have connected to this node. The node can answer them even if they are not members of its
    /// configuration.
    inbound_peers: BTreeSet<u64>,
    /// Peers whose queues are full.
    unavailable: BTreeSet<u64>,
    /// The size of the entries and snapshots that were delivered to this node.
    received_bytes: u64,
}

/// A transport that queues everything until the test delivers it.
#[derive(Clone, Default)]
pub(crate) struct Wire(Arc<Mutex<Queued>>);

impl Wire {
    fn queued(&self) -> MutexGuard<'_, Queued> {
        self.0.lock().unwrap()
    }

    /// From now on, refuses messages to these peers because their queues are full. Accepts messages to all
    /// other peers.
    pub(crate) fn set_full_queues(&self, peers: impl IntoIterator<Item = u64>) {
        self.queued().unavailable = peers.into_iter().collect();
    }

    /// The messages that the node has sent since the last call.
    pub(crate) fn take_messages(&self) -> Vec<(u64, Message)> {
        std::mem::take(&mut self.queued().messages)
    }

    pub(crate) fn received_bytes(&self) -> u64 {
        self.queued().received_bytes
    }

    /// The cluster and the configuration that the node has passed to the transport.
    pub(crate) fn settings(&self) -> (Option<ClusterId>, Option<Arc<Configuration>>) {
        let queued = self.queued();
        (queued.cluster, queued.configuration.clone())
    }
}

impl Queued {
    fn knows(&self, peer: u64) -> bool {
        let member = |members: &Arc<Configuration>| members.member(id(peer)).is_some();
        self.configuration.as_ref().is_some_and(member)
            || (self.cluster.is_some() && self.inbound_peers.contains(&peer))
    }
}

/// Whether the message uses the queue for AppendEntries.
const fn is_bulk(message: &Message) -> bool {
    matches!(message, Message::AppendEntries(_))
}

impl Transport for Wire {
    fn send(&mut self, to: NodeId, message: Message) -> Result<(), SendError> {
        let mut queued = self.queued();
        let in_same_queue =
            |(peer, queued): &&(u64, Message)| *peer == to.get() && is_bulk(queued) == is_bulk(&message);
        if !queued.knows(to.get()) {
            return Err(SendError::UnknownPeer { to });
        }
        if queued.unavailable.contains(&to.get())
            || queued.messages.iter().filter(in_same_queue).count() >= QUEUE_CAPACITY
        {
            return Err(SendError::Unavailable { to });
        }
        queued.messages.push((to.get(), message));
        Ok(())
    }

    fn set_configuration(&mut self, configuration: &Arc<Configuration>) {
        self.queued().configuration = Some(Arc::clone(configuration));
    }

    fn set_cluster(&mut self, cluster_id: ClusterId) {
        self.queued().cluster = Some(cluster_id);
    }

    fn send_snapshot(&mut self, to: NodeId, offer: SnapshotOffer, source: Box<dyn ChunkSource>) {
        self.queued().snapshots.push((to.get(), offer, source));
    }

    fn accept_snapshot(&mut self, transfer: TransferId, sink: Box<dyn ChunkSink>) {
        self.queued().accepted.push((transfer, sink));
    }

    fn refuse_snapshot(&mut self, transfer: TransferId) {
        self.queued().refused.push(transfer);
    }
}

struct Transfer {
    from: u64,
    to: u64,
    offer: SnapshotOffer,
    source: Box<dyn ChunkSource>,
}

/// Connects the transports of the nodes. Only [`deliver_all`](Self::deliver_all) delivers messages.
#[derive(Default)]
pub(crate) struct Connections {
    wires: BTreeMap<u64, Wire>,
    cut: BTreeSet<(u64, u64)>,
    /// Cut links on which a message was lost. The sender got one `Unreachable` event for each of these links.
    reported: BTreeSet<(u64, u64)>,
    transfers: BTreeMap<TransferId, Transfer>,
    last_transfer: u64,
    events: Vec<(u64, TransportEvent)>,
}

impl Connections {
    /// Connects node `number`. After a restart of the node, the new transport replaces the old one.
    pub(crate) fn join(&mut self, number: u64, wire: &Wire) {
        self.wires.insert(number, wire.clone());
    }

    /// Cuts the link between two nodes, or repairs it if `connected` is true.
    pub(crate) fn set_link(&mut self, one: u64, other: u64, connected: bool) {
        for link in [(one, other), (other, one)] {
            if connected {
                self.cut.remove(&link);
                self.reported.remove(&link);
            } else {
                self.cut.insert(link);
            }
        }
    }

    /// Delivers all messages and snapshots that the nodes have sent. Returns the resulting events, each with
    /// the node that must process it.
    pub(crate) fn deliver_all(&mut self) -> Vec<(u64, TransportEvent)> {
        for from in self.wires.keys().copied().collect::<Vec<_>>() {
            let mut queued = self.wires[&from].queued();
            let messages = std::mem::take(&mut queued.messages);
            let snapshots = std::mem::take(&mut queued.snapshots);
            let accepted = std::mem::take(&mut queued.accepted);
            let refused = std::mem::take(&mut queued.refused);
            drop(queued);
            messages.into_iter().for_each(|(to, message)| self.deliver(from, to, message));
            snapshots.into_iter().for_each(|(to, offer, source)| self.offer(from, to, offer, source));
            accepted.into_iter().for_each(|(transfer, sink)| self.accept(transfer, sink));
            refused.into_iter().for_each(|transfer| self.refuse(transfer));
        }
        std::mem::take(&mut self.events)
    }

    fn deliver(&mut self, from: u64, to: u64, message: Message) {
        if !self.connect(from, to) {
            if self.reported.insert((from, to)) {
                self.events.push((from, TransportEvent::Unreachable { peer: id(to) }));
            }
            return;
        }
        if let Message::AppendEntries(append) = &message {
            let bytes: usize =
                append.blocks.iter().map(|block| block.table().len() + block.payload().len()).sum();
            self.wires[&to].queued().received_bytes += bytes as u64;
        }
        self.events.push((to, TransportEvent::Message { from: id(from), message }));
    }

    /// Connects node `from` to node `to`. Returns false if the link is cut or the nodes belong to different
    /// clusters.
    fn connect(&mut self, from: u64, to: u64) -> bool {
        let (Some(sender), Some(receiver)) = (self.wires.get(&from), self.wires.get(&to)) else {
            return false;
        };
        if self.cut.contains(&(from, to)) {
            return false;
        }
        let cluster = sender.queued().cluster;
        let mut receiver = receiver.queued();
        match (cluster, receiver.cluster) {
            (Some(cluster_id), None) => {
                self.events.push((to, TransportEvent::Greeted { cluster_id }));
            }
            (sender, receiver) if sender != receiver => return false,
            _ => {}
        }
        receiver.inbound_peers.insert(from);
        true
    }

    fn offer(&mut self, from: u64, to: u64, offer: SnapshotOffer, source: Box<dyn ChunkSource>) {
        let busy = self.transfers.values().any(|other| (other.from, other.to) == (from, to));
        let known = self.wires[&from].queued().knows(to);
        if busy || !known || !self.connect(from, to) {
            return self.report_snapshot_sent(from, to, offer.info, false);
        }
        self.last_transfer += 1;
        let transfer = TransferId(self.last_transfer);
        let offered = TransportEvent::SnapshotOffered { from: id(from), transfer, offer: offer.clone() };
        self.transfers.insert(transfer, Transfer { from, to, offer, source });
        self.events.push((to, offered));
    }

    fn accept(&mut self, transfer: TransferId, mut sink: Box<dyn ChunkSink>) {
        let Transfer { from, to, offer, mut source } =
            self.transfers.remove(&transfer).expect("it was offered");
        let broken = self.cut.contains(&(from, to));
        let complete = !broken && copy_missing_chunks(&offer.info, &mut *source, &mut *sink).is_ok();
        drop(sink);
        self.wires[&to].queued().received_bytes += if complete { offer.info.length } else { 0 };
        let info = offer.info.clone();
        self.events.push((to, TransportEvent::SnapshotReceived { from: id(from), offer, complete }));
        self.report_snapshot_sent(from, to, info, complete);
    }

    fn refuse(&mut self, transfer: TransferId) {
        let Transfer { from, to, offer, .. } = self.transfers.remove(&transfer).expect("it was offered");
        self.report_snapshot_sent(from, to, offer.info, false);
    }

    fn report_snapshot_sent(&mut self, from: u64, to: u64, info: SnapshotInfo, complete: bool) {
        self.events.push((from, TransportEvent::SnapshotSent { to: id(to), info, complete }));
    }
}

fn copy_missing_chunks(
    info: &SnapshotInfo,
    source: &mut dyn ChunkSource,
    sink: &mut dyn ChunkSink,
) -> std::io::Result<()> {
    let have = sink.have()?;
    for number in (0..info.chunk_count()).filter(|number| !have.contains(*number)) {
        sink.write_chunk(number, &source.read_chunk(number)?)?;
    }
    sink.finish()
}
