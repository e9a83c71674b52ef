//! Tests an implementation of [`Transport`] against each requirement of its contract.
//!
//! To test a transport, write a [`TransportHarness`] that starts nodes, cuts links and collects events, then call
//! [`check_transport`]. The suite sends messages and snapshots between up to three nodes and checks what arrives.

mod files;
mod messages;
mod snapshots;

use std::sync::Arc;

use super::suite::{Check, SuiteFailure};
use crate::membership::configuration::{Configuration, Member, MemberRole};
use crate::raft::message::{AppendEntries, Heartbeat, Message};
use crate::time::Time;
use crate::transport::{SendError, Transport, TransportEvent};
use crate::types::{ClusterId, EntryId, LogIndex, NodeId, Term};
use crate::{BlockBuilder, EntryKind};

/// The network under test. The suite creates a new harness, initially without nodes, for each check.
pub trait TransportHarness {
    /// The transport under test.
    type Transport: Transport;

    /// Starts node `number` (1 to 3) in the cluster `cluster_id`. With `None`, the node belongs to no
    /// cluster. The new node has no configuration yet.
    fn start(&mut self, number: u64, cluster_id: Option<ClusterId>);

    /// The name, the peer address and the client address of node `number`.
    fn addresses(&self, number: u64) -> [String; 3];

    /// The transport of node `number`. The suite calls this only for nodes that it has started.
    fn transport(&mut self, number: u64) -> &mut Self::Transport;

    /// Runs the network until nothing more happens: connections are open, queues are empty, transfers have
    /// ended, and all messages that can arrive have arrived.
    fn run(&mut self);

    /// The events of node `number` since the last call, in order.
    fn events(&mut self, number: u64) -> Vec<TransportEvent>;

    /// Brings the link between two nodes up if `whole` is `true`, and down otherwise.
    fn set_link(&mut self, one: u64, other: u64, whole: bool);
}

rules! {
    /// A requirement of the [`Transport`] contract.
    TransportRule {
        Unaltered: "a message is never altered",
        Sender: "each message is delivered with the id of its sender",
        OtherCluster: "a message is never delivered from another cluster",
        Arrives: "messages between connected members arrive",
        Bounded: "queues are bounded",
        Told: "a message that cannot be delivered or does not fit in the queue is reported with SendError or \
             Unreachable",
        Lanes: "votes, heartbeats and responses are not queued behind entries",
        UnknownPeer: "a message to a peer without a known address is refused with UnknownPeer",
        Greeted: "a node without a cluster receives a Greeted event before its first message",
        FileArrives: "an accepted transfer sends the missing chunks and finishes the sink",
        EndsOnce: "each `send_snapshot` call produces exactly one SnapshotSent event, and each `accept_snapshot` call \
             produces exactly one SnapshotReceived event",
        TruthfulEnd: "a transfer is reported as complete only if the sink has the whole file and has finished",
        OneAtATime: "at most one snapshot transfer to a peer runs at a time, and a second `send_snapshot` call fails \
             immediately",
    }
}

type CheckResult<T = ()> = Result<T, SuiteFailure<TransportRule>>;

/// Runs the whole suite. `new_harness` creates a harness with an empty network.
///
/// # Errors
/// The first violation that the suite finds.
pub fn check_transport<H: TransportHarness>(mut new_harness: impl FnMut() -> H) -> CheckResult {
    messages::check(&mut new_harness)?;
    snapshots::check(&mut new_harness)
}

const CLUSTER: ClusterId = ClusterId(0x5eed);
const OTHER_CLUSTER: ClusterId = ClusterId(0xe15e);

fn id(number: u64) -> NodeId {
    NodeId::new(number).expect("nodes are numbered from 1")
}

/// A running check and its network.
struct Session<H> {
    check: Check,
    harness: H,
}

impl<H: TransportHarness> Session<H> {
    /// Starts the nodes `1..=count` in one cluster, and connects them.
    fn cluster(name: &'static str, harness: H, count: usize) -> Self {
        Self::in_clusters(name, harness, &vec![CLUSTER; count])
    }

    /// Starts one node in each of `clusters`. The configuration of each node lists all nodes.
    fn in_clusters(name: &'static str, harness: H, clusters: &[ClusterId]) -> Self {
        let (mut session, count) = (Self { check: Check(name.into()), harness }, clusters.len() as u64);
        for (number, cluster) in (1..).zip(clusters) {
            session.harness.start(number, Some(*cluster));
        }
        for number in 1..=count {
            session.configure(number, 1..=count);
        }
        session.run_and_discard_events();
        session
    }

    /// Gives node `number` a configuration with `members` as voters.
    fn configure(&mut self, number: u64, members: impl IntoIterator<Item = u64>) {
        let members = members.into_iter().map(|number| {
            let [name, peer_address, client_address] = self.harness.addresses(number);
            let (id, role, newest_version) = (id(number), MemberRole::Voter, 1);
            Member { id, role, newest_version, name, peer_address, client_address }
        });
        let configuration = Configuration::new(1, members.collect()).expect("distinct voters");
        self.harness.transport(number).set_configuration(&Arc::new(configuration));
    }

    fn send(&mut self, from: u64, to: u64, message: Message) -> Result<(), SendError> {
        self.harness.transport(from).send(id(to), message)
    }

    fn must_send(&mut self, from: u64, to: u64, message: Message) -> CheckResult {
        self.send(from, to, message).map_err(|error| {
            let found = format!("node {from} cannot send to node {to} over an idle connection: {error}");
            self.check.failure(TransportRule::Arrives, found)
        })
    }

    fn run_and_discard_events(&mut self) {
        self.harness.run();
        for number in 1..=3 {
            self.harness.events(number);
        }
    }

    /// Checks that a heartbeat, tagged with `number`, gets from node `from` to node `to`.
    fn expect_delivery(&mut self, from: u64, to: u64, number: u64) -> CheckResult {
        self.must_send(from, to, heartbeat(number))?;
        let got = messages(&self.run_and_take_events(to));
        let found = format!("node {to} got {got:?}, but not heartbeat {number} from node {from}");
        self.check.require(got.contains(&(from, heartbeat(number))), TransportRule::Arrives, found)
    }

    /// Runs the network. Returns the events of node `number` since the last call.
    fn run_and_take_events(&mut self, number: u64) -> Vec<TransportEvent> {
        self.harness.run();
        self.harness.events(number)
    }
}

/// A heartbeat that contains `number`, so that the suite can tell heartbeats apart.
const fn heartbeat(number: u64) -> Message {
    let (term, leader_commit, sent_at) = (Term(7), LogIndex(number), Time::ZERO);
    Message::Heartbeat(Heartbeat { term, leader_commit, read_seq: number, sent_at })
}

/// An append message with two blocks of different terms. Each block has a no-op and a command of `bytes` + 8
/// bytes.
fn append(number: u64, bytes: usize) -> Message {
    let payload: Vec<u8> = (0..bytes).map(|at| (at as u64 * 31 + number) as u8).collect();
    let block = |first: u64, term: u64| {
        let mut builder = BlockBuilder::new();
        builder.push(EntryKind::NoOp, &[]);
        builder.push(EntryKind::Normal, &[&payload, &number.to_le_bytes()]);
        builder.finish(LogIndex(first), Term(term)).expect("two entries")
    };
    Message::AppendEntries(AppendEntries {
        term: Term(7),
        prev_entry: EntryId::new(Term(3), LogIndex(10)),
        blocks: vec![block(11, 4), block(13, 6)].into(),
        leader_commit: LogIndex(9),
        read_seq: number,
        sent_at: Time::ZERO,
    })
}

fn messages(events: &[TransportEvent]) -> Vec<(u64, Message)> {
    let messages = events.iter().filter_map(|event| match event {
        TransportEvent::Message { from, message } => Some((from.get(), message.clone())),
        _ => None,
    });
    messages.collect()
}
