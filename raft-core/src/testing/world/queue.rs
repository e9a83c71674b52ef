//! The simulator's event queue, ordered by time.

use std::collections::BTreeMap;

use crate::raft::input::Ticket;
use crate::testing::cluster::{Action, Sent};
use crate::time::Time;

/// A future event. `incarnation` is the node's start count when the event was scheduled. The event has no
/// effect if the node has restarted since. `writes` is the number of writes that an fsync makes durable.
pub(super) enum Event {
    Transmitted(Box<Sent>),
    Deliver(Box<Sent>),
    Timer { node: usize, incarnation: u64 },
    Job { node: usize, incarnation: u64, job: Job, writes: usize },
    Transfer { from: usize, to: usize },
    Unreachable { node: usize, peer: usize },
    PeerExited { node: usize, peer: usize },
    Initialize,
    Client { client: usize },
    ClientTimeout(Ticket),
    Fault { fault: usize },
    Restart { node: usize, incarnation: u64 },
    EndFault { node: usize, incarnation: u64, action: Action },
    Join,
    ChangeMembers,
    Reconnect { partition: u32 },
}

/// A kind of disk job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Job {
    Sync,
    AnswerReads,
    Snapshot,
    Restore,
}

/// The future events. Events with the same time occur in the order in which they were scheduled.
#[derive(Default)]
pub(super) struct Queue {
    events: BTreeMap<(Time, u64), Event>,
    scheduled: u64,
}

impl Queue {
    pub(super) fn push(&mut self, at: Time, event: Event) {
        self.scheduled += 1;
        self.events.insert((at, self.scheduled), event);
    }

    /// Removes the next event, unless it occurs after `end`.
    pub(super) fn pop_through(&mut self, end: Time) -> Option<(Time, Event)> {
        let next = self.events.first_entry().filter(|next| next.key().0 <= end)?;
        Some((next.key().0, next.remove()))
    }

    /// Drops the first message queued on the bandwidth-limited link between two nodes.
    pub(super) fn drop_next_transmission(&mut self, from: usize, to: usize) {
        let is_on_link =
            |event: &Event| matches!(event, Event::Transmitted(sent) if sent.from == from && sent.to == to);
        self.events.extract_if(.., |_, event| is_on_link(event)).next();
    }

    /// Removes and returns the events that match `predicate`, in time order.
    pub(super) fn extract(&mut self, predicate: impl Fn(&Event) -> bool) -> Vec<Event> {
        self.events.extract_if(.., |_, event| predicate(event)).map(|(_, event)| event).collect()
    }
}
