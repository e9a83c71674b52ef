//! Uses raft-core alone: three drivers replicate a text, with a log and a transport that this file implements.
//! The example needs no runtime, and it simulates the time. The feature `testing` supplies the snapshot store.
//! Run it with `cargo run -p raft-core --features testing --example own_log`

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::driver::{Event, Outcome, Parts, SnapshotPolicy};
use raft_core::snapshot::{ChunkSink, ChunkSource, SnapshotOffer, SnapshotView};
use raft_core::state_machine::{ApplyError, StateMachine};
use raft_core::storage::{LogEvent, LogStore, ReadFailure, ReadRequest, Recovered, Write};
use raft_core::testing::sim_snapshots::{SimSnapshots, SnapshotImage};
use raft_core::transport::{SendError, TransferId, Transport, TransportEvent};
use raft_core::{Block, ClusterId, Driver, EntryKind, LogIndex, Message, NodeId, Options, Ticket, Time};

/// The events of all nodes, each with its receiver.
type Queue = Sender<(NodeId, Event<Text>)>;

/// A log in memory, with one block for each entry. A real log also stores `Write::hard_state`, syncs on its own
/// thread before it reports `Durable`, and returns its contents as `Recovered` after a restart.
struct MemoryLog {
    id: NodeId,
    queue: Queue,
    entries: BTreeMap<LogIndex, Block>,
    first: LogIndex,
}

impl LogStore for MemoryLog {
    fn submit(&mut self, write: Write) {
        if let Some(base) = write.reset {
            (self.entries, self.first) = (BTreeMap::new(), LogIndex(base.index.0 + 1));
        }
        if let Some(from) = write.truncate_from {
            self.entries.split_off(&from);
        }
        for block in &write.append {
            let indexes = block.entries().map(|entry| entry.id.index);
            self.entries.extend(indexes.map(|index| (index, block.slice(index, index))));
        }
        drop(self.queue.send((self.id, Event::Log(LogEvent::Durable(write.id)))));
    }

    fn read(&mut self, ReadRequest { id, from, through, max_bytes }: ReadRequest) {
        let mut bytes = 0;
        let fitting = self.entries.range(from..=through).take_while(|(index, block)| {
            bytes += block.encoded_bytes();
            **index == from || bytes <= max_bytes
        });
        let answer = match from < self.first {
            true => Err(ReadFailure::Compacted { first: self.first }),
            false => Ok(fitting.map(|(_, block)| block.clone()).collect()),
        };
        drop(self.queue.send((self.id, Event::Log(LogEvent::Read { id, answer }))));
    }

    fn compact(&mut self, through: LogIndex) {
        self.first = self.first.max(LogIndex(through.0 + 1));
        self.entries = self.entries.split_off(&self.first);
    }
}

/// A transport inside one process. It sends no snapshots, because the logs of this example stay short.
struct Wire {
    id: NodeId,
    queue: Queue,
    peers: Vec<NodeId>,
}

impl Wire {
    fn report(&self, to: NodeId, event: TransportEvent) {
        drop(self.queue.send((to, Event::Transport(event))));
    }
}

impl Transport for Wire {
    fn send(&mut self, to: NodeId, message: Message) -> Result<(), SendError> {
        self.report(to, TransportEvent::Message { from: self.id, message });
        Ok(())
    }

    /// A new node joins the cluster of the first member that greets it.
    fn set_cluster(&mut self, cluster_id: ClusterId) {
        self.peers.iter().for_each(|peer| self.report(*peer, TransportEvent::Greeted { cluster_id }));
    }

    fn send_snapshot(&mut self, to: NodeId, offer: SnapshotOffer, _: Box<dyn ChunkSource>) {
        self.report(self.id, TransportEvent::SnapshotSent { to, info: offer.info, complete: false });
    }

    fn set_configuration(&mut self, _: &Arc<Configuration>) {}
    fn accept_snapshot(&mut self, _: TransferId, _: Box<dyn ChunkSink>) {}
    fn refuse_snapshot(&mut self, _: TransferId) {}
}

/// The state machine. Each command appends to the text.
#[derive(Clone, Default)]
struct Text(String);

impl StateMachine for Text {
    type Reply = ();

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<()>) -> Result<(), ApplyError> {
        for entry in batch.iter().flat_map(Block::entries) {
            if entry.kind == EntryKind::Normal {
                self.0 += str::from_utf8(entry.payload)?;
            }
            replies.push(());
        }
        Ok(())
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        Box::new(self.clone())
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), ApplyError> {
        self.0 = io::read_to_string(reader)?;
        Ok(())
    }
}

impl SnapshotView for Text {
    fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
        out.write_all(self.0.as_bytes())
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let ids = [1, 2, 3].map(|id| NodeId::new(id).expect("not zero"));
    let ((queue, events), mut now) = (channel(), Time::ZERO);
    let (mut nodes, mut members) = (BTreeMap::new(), Vec::new());
    for (seed, id) in (1..).zip(ids) {
        let peers = ids.into_iter().filter(|peer| *peer != id).collect();
        let parts = Parts {
            id,
            options: Options::default(),
            policy: SnapshotPolicy::default(),
            seed, // A real node needs a new random number at each start.
            recovered: Recovered::default(),
            log: MemoryLog { id, queue: queue.clone(), entries: BTreeMap::new(), first: LogIndex(1) },
            transport: Wire { id, queue: queue.clone(), peers },
            snapshots: SimSnapshots::open(SnapshotImage::default(), Arc::new(drop)).0,
            state_machine: Text::default(),
        };
        nodes.insert(id, Driver::new(now, parts)?);
        let (role, name) = (MemberRole::Voter, format!("n{seed}"));
        let (peer_address, client_address) = (String::new(), String::new());
        members.push(Member { id, role, newest_version: 1, name, peer_address, client_address });
    }
    let first = nodes.get_mut(&ids[0]).expect("it is a node");
    first.initialize(now, Ticket(0), Configuration::new(1, members)?);

    let (mut commands, mut outcomes) = ((1..).zip(["one", " two", " three"]), Vec::new());
    while now < Time::ZERO + Duration::from_secs(10) {
        now = now + Duration::from_millis(1);
        for (to, event) in events.try_iter() {
            nodes.get_mut(&to).expect("it is a node").handle(now, event);
        }
        for node in nodes.values_mut() {
            if node.next_deadline() <= now {
                node.handle(now, Event::Tick);
            }
            node.flush(now);
            node.drain_outcomes(&mut outcomes);
            // The leader proposes the next command when the previous request is applied.
            if let Some(Outcome::Proposal { result, .. }) = outcomes.pop() {
                result?;
                if let Some((number, command)) = commands.next() {
                    node.propose(now, Ticket(number), &[command.as_bytes()]);
                }
            }
        }
    }
    for (number, node) in (1..).zip(nodes.values()) {
        let Text(text) = node.state().ok_or("the state is busy")?;
        assert_eq!(text, "one two three");
        println!("node {number} has applied {text:?}");
    }
    Ok(())
}
