//! In-memory implementations of the traits that raft-core's driver needs.

use std::io::Read;
use std::sync::Arc;

use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::driver::{Parts, SnapshotPolicy};
use raft_core::snapshot::{ChunkSink, ChunkSource, SnapshotInfo, SnapshotMeta, SnapshotOffer, SnapshotView};
use raft_core::state_machine::{ApplyError, StateMachine};
use raft_core::storage::{LogEvent, LogStore, ReadRequest, Recovered, SnapshotStore, Write};
use raft_core::transport::{SendError, TransferId, Transport, TransportEvent};
use raft_core::types::ClusterId;
use raft_core::{Block, EntryKind, LogIndex, Message, NodeId, Options};

use crate::workload::{ELECTION_TIMEOUT, HEARTBEAT_INTERVAL, LOG_CAPACITY, Tally};

pub(super) const LEADER: usize = 0;

/// A queue of events for one driver.
pub(super) trait Queue<E> {
    /// Returns whether the queue has accepted the event.
    fn push(&self, event: E) -> bool;
}

/// An in-memory log that reports writes as durable immediately.
pub(super) struct MemoryLog<Q> {
    blocks: Vec<Block>,
    events: Q,
}

impl<Q: Queue<LogEvent>> LogStore for MemoryLog<Q> {
    fn submit(&mut self, write: Write) {
        assert!(write.truncate_from.is_none() && write.reset.is_none(), "the benchmark has no failures");
        self.blocks.extend(write.append);
        self.events.push(LogEvent::Durable(write.id));
    }

    fn read(&mut self, ReadRequest { id, from, through, max_bytes }: ReadRequest) {
        let first = self.blocks.partition_point(|block| block.last_index() < from);
        let mut found = Vec::new();
        let mut bytes = 0;
        for block in self.blocks[first..].iter().take_while(|block| block.first_index() <= through) {
            let part = block.slice(from.max(block.first_index()), through.min(block.last_index()));
            bytes += part.encoded_bytes();
            if bytes > max_bytes && !found.is_empty() {
                break;
            }
            found.push(part);
        }
        self.events.push(LogEvent::Read { id, answer: Ok(found) });
    }

    fn compact(&mut self, _through: LogIndex) {}
}

/// The transport of one node.
pub(super) struct Network<Q> {
    from: NodeId,
    inboxes: [Q; 3],
}

impl<Q: Queue<TransportEvent>> Transport for Network<Q> {
    fn send(&mut self, to: NodeId, message: Message) -> Result<(), SendError> {
        let at = usize::try_from(to.get() - 1).expect("three nodes");
        if self.inboxes[at].push(TransportEvent::Message { from: self.from, message }) {
            Ok(())
        } else {
            Err(SendError::Unavailable { to })
        }
    }

    fn set_cluster(&mut self, _cluster_id: ClusterId) {}
    fn set_configuration(&mut self, _configuration: &Arc<Configuration>) {}
    fn send_snapshot(&mut self, _to: NodeId, _offer: SnapshotOffer, _source: Box<dyn ChunkSource>) {}
    fn accept_snapshot(&mut self, _transfer: TransferId, _sink: Box<dyn ChunkSink>) {}
    fn refuse_snapshot(&mut self, _transfer: TransferId) {}
}

pub(super) struct NoSnapshots;

impl SnapshotStore for NoSnapshots {
    fn latest(&self) -> Option<SnapshotInfo> {
        None
    }

    fn create(&mut self, meta: SnapshotMeta, _view: Box<dyn SnapshotView>) {
        unreachable!("snapshots are off: {meta:?}");
    }

    fn source(&self) -> Option<(SnapshotInfo, Box<dyn ChunkSource>)> {
        None
    }

    fn sink(&mut self, offer: &SnapshotOffer) -> Box<dyn ChunkSink> {
        unreachable!("no snapshot is offered: {offer:?}");
    }

    fn publish(&mut self, info: SnapshotInfo) {
        unreachable!("no snapshot is received: {info:?}");
    }

    fn reader(&self) -> Option<(SnapshotMeta, Box<dyn Read + Send>)> {
        None
    }
}

impl StateMachine for Tally {
    type Reply = usize;

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<usize>) -> Result<(), ApplyError> {
        for entry in batch.iter().flat_map(Block::entries) {
            if entry.kind == EntryKind::Normal {
                replies.push(Self::apply(self, entry.payload));
            } else {
                replies.push(0);
            }
        }
        Ok(())
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        unreachable!("snapshots are off")
    }

    fn restore(&mut self, _reader: &mut dyn Read) -> Result<(), ApplyError> {
        unreachable!("snapshots are off")
    }
}

fn id(at: usize) -> NodeId {
    NodeId::new(at as u64 + 1).expect("counted from 1")
}

pub(super) fn parts<L, T: Queue<TransportEvent>>(
    at: usize,
    log_events: L,
    inboxes: [T; 3],
) -> Parts<MemoryLog<L>, Network<T>, NoSnapshots, Tally> {
    // Send `Greeted` up front so that the first election succeeds: a node ignores a cluster until it receives this event.
    if at != LEADER {
        inboxes[at].push(TransportEvent::Greeted { cluster_id: configuration().cluster_id() });
    }
    Parts {
        id: id(at),
        options: Options {
            election_timeout: ELECTION_TIMEOUT,
            heartbeat_interval: HEARTBEAT_INTERVAL,
            ..Options::default()
        },
        policy: SnapshotPolicy { every_bytes: usize::MAX, alignment: 1 },
        seed: at as u64,
        recovered: Recovered::default(),
        log: MemoryLog { blocks: Vec::with_capacity(LOG_CAPACITY), events: log_events },
        transport: Network { from: id(at), inboxes },
        snapshots: NoSnapshots,
        state_machine: Tally::default(),
    }
}

pub(super) fn configuration() -> Configuration {
    let member = |at: usize| Member {
        id: id(at),
        role: MemberRole::Voter,
        newest_version: 1,
        name: format!("n{at}"),
        peer_address: String::new(),
        client_address: String::new(),
    };
    Configuration::new(1, (0..3).map(member).collect()).expect("a valid configuration")
}
