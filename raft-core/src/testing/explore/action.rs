//! The model checker's actions: the transitions from one cluster state to the next.

use crate::types::LogIndex;

/// A state transition. `position` is an index into the in-flight messages, and `slot` is a node index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// A message arrives. If `duplicate`, a copy stays in flight.
    Deliver { position: u8, duplicate: bool },
    /// A message is lost.
    Lose { position: u8 },
    /// An event on a node, other than the arrival of a message.
    Node { slot: u8, event: Event },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Event {
    /// A message arrives. The number is its index in `Model::messages`.
    Deliver(u32),
    /// The election timeout has passed, and the timer fires.
    Timeout,
    /// The election timeout has passed, but the timer has not fired yet.
    Overdue,
    /// A heartbeat interval has passed, and the timer fires.
    Heartbeat,
    /// The oldest write becomes durable.
    Sync,
    /// The power fails. The first `kept_writes` pending writes survive. If `torn` is set, the term and the vote of
    /// the next write survive too.
    Crash { kept_writes: u8, torn: bool },
    /// The node restarts from the data on its disk.
    Restart,
    /// A client proposes a command.
    Propose,
    /// A client reads. The index is the highest commit index so far, which the read must see.
    Read(LogIndex),
    /// An operator requests a membership change. The number is its index in `Model::changes`.
    ChangeMembers(u8),
}
