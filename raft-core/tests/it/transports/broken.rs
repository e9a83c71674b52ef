//! Transports that each have one deliberate bug.

use std::io;
use std::sync::Arc;

use raft_core::snapshot::{ChunkSet, ChunkSink, ChunkSource, SnapshotOffer};
use raft_core::testing::transport_suite::TransportHarness;
use raft_core::transport::{SendError, TransferId, Transport, TransportEvent};
use raft_core::types::ClusterId;
use raft_core::{Configuration, Message, NodeId};

use super::WireHarness;
use crate::support::id;
use crate::support::wire::Wire;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    WrongSender,
    DropsBlocks,
    LosesAppends,
    AcceptsAnyCluster,
    GreetsLate,
    AcceptsUnknownPeers,
    NeverFull,
    SingleQueue,
    HidesLostMessages,
    ReportsTransferTwice,
    HidesFailedTransfers,
    AlwaysComplete,
    ResendsChunks,
    DelaysSecondTransfer,
}

/// A wrapper around [`Wire`] that adds a bug.
pub(super) struct BrokenTransport {
    wire: Wire,
    bug: Bug,
    /// Whether any queue has been full. `Bug::SingleQueue` then refuses all messages.
    full: bool,
    /// Whether a snapshot transfer is running. Only `Bug::DelaysSecondTransfer` uses this flag.
    busy: bool,
}

impl Transport for BrokenTransport {
    fn send(&mut self, to: NodeId, message: Message) -> Result<(), SendError> {
        let bulk = matches!(message, Message::AppendEntries(_));
        match self.bug {
            Bug::LosesAppends if bulk => return Ok(()),
            Bug::SingleQueue if self.full => return Err(SendError::Unavailable { to }),
            _ => {}
        }
        let sent = self.wire.send(to, message);
        self.full |= matches!(sent, Err(SendError::Unavailable { .. }));
        match sent {
            Err(SendError::Unavailable { .. }) if self.bug == Bug::NeverFull => Ok(()),
            Err(SendError::UnknownPeer { .. }) if self.bug == Bug::AcceptsUnknownPeers => Ok(()),
            sent => sent,
        }
    }

    fn set_configuration(&mut self, configuration: &Arc<Configuration>) {
        self.wire.set_configuration(configuration);
    }

    fn set_cluster(&mut self, cluster_id: ClusterId) {
        self.wire.set_cluster(cluster_id);
    }

    fn send_snapshot(&mut self, to: NodeId, offer: SnapshotOffer, source: Box<dyn ChunkSource>) {
        if self.bug == Bug::DelaysSecondTransfer && std::mem::replace(&mut self.busy, true) {
            return;
        }
        self.wire.send_snapshot(to, offer, source);
    }

    fn accept_snapshot(&mut self, transfer: TransferId, sink: Box<dyn ChunkSink>) {
        match self.bug {
            Bug::ResendsChunks => self.wire.accept_snapshot(transfer, Box::new(NonResumingSink(sink))),
            _ => self.wire.accept_snapshot(transfer, sink),
        }
    }

    fn refuse_snapshot(&mut self, transfer: TransferId) {
        self.wire.refuse_snapshot(transfer);
    }
}

/// A snapshot sink that always reports that it has no chunks yet, so that the sender sends all chunks again.
struct NonResumingSink(Box<dyn ChunkSink>);

impl ChunkSink for NonResumingSink {
    fn have(&mut self) -> io::Result<ChunkSet> {
        self.0.have().map(|_| ChunkSet::default())
    }

    fn write_chunk(&mut self, number: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_chunk(number, bytes)
    }

    fn finish(&mut self) -> io::Result<()> {
        self.0.finish()
    }
}

pub(super) struct BrokenHarness {
    inner: WireHarness,
    bug: Bug,
    transports: Vec<(u64, BrokenTransport)>,
}

impl BrokenHarness {
    pub(super) fn new(bug: Bug) -> Self {
        Self { inner: WireHarness::default(), bug, transports: Vec::new() }
    }

    /// The events that the node gets instead of `event`.
    fn apply_bug(&self, event: TransportEvent) -> Vec<TransportEvent> {
        vec![match (self.bug, event) {
            (Bug::WrongSender, TransportEvent::Message { from, message }) => {
                TransportEvent::Message { from: id(1 + from.get() % 3), message }
            }
            (
                Bug::DropsBlocks,
                TransportEvent::Message { from, message: Message::AppendEntries(mut append) },
            ) => {
                append.blocks.pop();
                TransportEvent::Message { from, message: Message::AppendEntries(append) }
            }
            (Bug::ReportsTransferTwice, event @ TransportEvent::SnapshotSent { .. }) => {
                return vec![event.clone(), event];
            }
            (Bug::HidesFailedTransfers, TransportEvent::SnapshotSent { complete: false, .. })
            | (Bug::HidesLostMessages, TransportEvent::Unreachable { .. }) => return Vec::new(),
            (Bug::AlwaysComplete, TransportEvent::SnapshotReceived { from, offer, .. }) => {
                TransportEvent::SnapshotReceived { from, offer, complete: true }
            }
            (_, event) => event,
        }]
    }
}

impl TransportHarness for BrokenHarness {
    type Transport = BrokenTransport;

    fn start(&mut self, number: u64, cluster_id: Option<ClusterId>) {
        let cluster_id =
            if self.bug == Bug::AcceptsAnyCluster { cluster_id.and(Some(ClusterId(1))) } else { cluster_id };
        self.inner.start(number, cluster_id);
        let wire = self.inner.transport(number).clone();
        self.transports.push((number, BrokenTransport { wire, bug: self.bug, full: false, busy: false }));
    }

    fn addresses(&self, number: u64) -> [String; 3] {
        self.inner.addresses(number)
    }

    fn transport(&mut self, number: u64) -> &mut BrokenTransport {
        let entry = self.transports.iter_mut().find(|(started, _)| *started == number);
        &mut entry.expect("it was started").1
    }

    fn run(&mut self) {
        self.inner.run();
    }

    fn events(&mut self, number: u64) -> Vec<TransportEvent> {
        let mut events: Vec<_> =
            self.inner.events(number).into_iter().flat_map(|event| self.apply_bug(event)).collect();
        if self.bug == Bug::GreetsLate {
            events.sort_by_key(|event| matches!(event, TransportEvent::Greeted { .. }));
        }
        if events.iter().any(|event| matches!(event, TransportEvent::SnapshotSent { .. })) {
            self.transports.iter_mut().for_each(|(_, transport)| transport.busy = false);
        }
        events
    }

    fn set_link(&mut self, one: u64, other: u64, connected: bool) {
        self.inner.set_link(one, other, connected);
    }
}
