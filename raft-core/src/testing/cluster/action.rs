//! The actions of a simulated cluster. An action is anything that can happen to a node.
//!
//! An action contains all its random choices. A list of actions with their times therefore determines a run.
//! The simulator can record, replay, shrink and visualize such a list.
//!
//! Actions identify nodes by their index in the cluster, counted from 0. Actions identify messages by their
//! content, so that an action keeps its meaning when other actions are removed from the list.

use std::time::Duration;

use super::Sent;
use super::messages::{content_hash, kind};
use crate::membership::configuration::MemberChange;
use crate::raft::message::ReadProof;
use crate::testing::sim_log::Survivors;

/// An action on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// A message arrives.
    Deliver(Delivery),
    /// The timer fires.
    Tick,
    /// The log makes this many of its oldest pending writes durable.
    Sync(usize),
    /// The log answers all pending reads.
    AnswerReads,
    /// The log disk fails, so the node must stop. [`Loss`] determines which data survives.
    FailDisk(Loss),
    /// The snapshot store completes its oldest job.
    CompleteSnapshot,
    /// The oldest job of the snapshot store fails.
    FailSnapshot,
    /// The state machine completes its background job: loading a snapshot, or applying expensive entries.
    Restore,
    /// The node receives the next step of a snapshot transfer. The number is the index of the sender.
    Transfer(usize, TransferStep),
    /// The node learns whether its snapshot transfer has succeeded. The number is the index of the receiver.
    EndTransfer(usize),
    /// The transport reports that messages to a peer may have been lost. The number is the peer's index.
    Unreachable(usize),
    /// The transport reports that the process of a peer has ended. The number is the peer's index.
    Gone(usize),
    /// An operator creates the cluster.
    Initialize,
    /// A client proposes a command.
    Propose(Command),
    /// A client requests a linearizable read.
    Read(ReadProof),
    /// An operator requests a membership change.
    ChangeMembers(Vec<MemberChange>),
    /// An operator transfers leadership. The number is the index of the successor. With `None`, the leader
    /// chooses its successor.
    TransferLeadership(Option<usize>),
    /// An operator requests a snapshot.
    TriggerSnapshot,
    /// The power fails.
    Crash(Loss),
    /// Schedules a power failure after this many more calls from the node to its stores and its transport.
    CrashAfter(u32, Loss),
    /// The node starts with the data on its disks. The number is the random seed of its election timeouts.
    Restart(u64),
    /// The node and its disks are permanently lost.
    Wipe,
    /// A new node with empty disks starts. The number is the random seed of its election timeouts.
    Join(u64),
    /// An entry on disk becomes corrupt. The number is its distance from the end of the log: 0 is the last entry.
    Damage(u64),
    /// The power fails, and durable entries at the end of the log are lost.
    LoseTail {
        /// The number of lost entries.
        count: u64,
        /// Whether the log still records the index and the term of the last lost entry.
        known: bool,
    },
    /// Corrupts this many snapshots, newest first. The node must be down.
    DamageSnapshots(usize),
    /// Sets whether the disk is full.
    DiskFull(bool),
    /// The process is paused. Inputs for the node wait until the process continues.
    Pause,
    /// The process continues, and handles all waiting inputs at once.
    Resume,
    /// Sets the speed of the node's clock in thousandths: 1000 is normal speed.
    ClockRate(u32),
    /// The clock jumps forward.
    ClockJump(Duration),
}

/// Identifies the message that [`Action::Deliver`] delivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The index of the sending node.
    pub from: usize,
    /// The kind of the message.
    pub kind: &'static str,
    /// A hash of the message without its timestamps and its `read_seq`, which can differ in a replay.
    pub content: u64,
    /// A hash of the whole message.
    pub digest: u64,
}

/// The next step of a snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferStep {
    /// The sender's offer, which describes the snapshot, arrives at the receiver.
    Offer,
    /// Up to this many missing chunks arrive.
    Chunks(u64),
    /// The connection breaks.
    Break,
}

/// Selects which unfinished disk writes survive a power failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// The pending writes of the log that survive.
    pub log: Survivors,
    /// Whether the oldest job of the snapshot store takes effect before the power fails.
    pub snapshot: bool,
}

/// A client's command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Command {
    /// The client id, or 0 for a client without a session.
    pub client: u16,
    /// The sequence number of the command in the client's session. A retry has the same number.
    pub seq: u32,
    /// The number of padding bytes in the command.
    pub padding: u16,
    /// The number of extra copies of the command that the client proposes in the same step.
    pub more: u8,
}

impl Delivery {
    pub(in crate::testing) fn from_sent(sent: &Sent) -> Self {
        let Sent { from, digest, ref message, .. } = *sent;
        Self { from, kind: kind(message), content: content_hash(message), digest }
    }
}
