//! Checks that a node persists the required state before it sends a message or applies an entry. `[Raft Figure 2]`

use super::{Rule, Violation, name};
use crate::raft::message::{AppendOutcome, Message};
use crate::time::Time;
use crate::types::{EntryId, HardState, LogIndex, NodeId};

/// What must be on the sender's disk before a message is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::testing) enum MustPersist {
    Nothing,
    /// The term of the message.
    Term,
    /// A vote for this candidate in the term of the message.
    Vote(NodeId),
    /// The term of the message, and the log through this index.
    Log(LogIndex),
}

/// A node whose disk the durability checks can inspect.
pub(in crate::testing) trait Sender {
    fn id(&self) -> NodeId;
    fn disk_hard_state(&self) -> HardState;
    /// Whether the log on disk equals the log in memory through `index`.
    fn has_on_disk(&self, index: LogIndex) -> bool;
    /// Whether `entry` is on disk, in the log or in a (possibly corrupt) snapshot.
    fn disk_holds(&self, entry: EntryId) -> bool;
    fn describe_disk(&self) -> String;
}

impl MustPersist {
    pub(in crate::testing) fn for_message(from: NodeId, to: NodeId, message: &Message) -> Self {
        match message {
            Message::RequestVote(request) if !request.pre => Self::Vote(from),
            Message::RequestVoteResponse(response) if response.granted && !response.pre => Self::Vote(to),
            Message::AppendEntriesResponse(response) => match response.outcome {
                AppendOutcome::Matched { match_index } => Self::Log(match_index),
                AppendOutcome::Conflict { .. } if response.sent_at == Time::ZERO => Self::Nothing,
                AppendOutcome::Conflict { .. } | AppendOutcome::SnapshotLost { .. } => Self::Term,
            },
            // A response that echoes the heartbeat's send time extends the leader's lease. The lease relies
            // on the follower staying in this term or a later one, even after a crash.
            Message::HeartbeatResponse(response) if response.sent_at > Time::ZERO => Self::Term,
            // Only a leader sends these messages, and it persisted its term when it campaigned.
            Message::AppendEntries(_) | Message::Heartbeat(_) | Message::Committed(_) => Self::Term,
            Message::RequestVote(_)
            | Message::RequestVoteResponse(_)
            | Message::HeartbeatResponse(_)
            | Message::TimeoutNow(_)
            | Message::ReadIndex(_)
            | Message::ReadIndexResponse(_)
            | Message::Repair(_)
            | Message::RepairResponse(_) => Self::Nothing,
        }
    }

    /// Checks that the required data is on the disk of `sender`.
    pub(in crate::testing) fn check(self, sender: &impl Sender, message: &Message) -> Result<(), Violation> {
        let HardState { current_term, voted_for, .. } = sender.disk_hard_state();
        let is_in_term = current_term == message.term();
        let is_durable = match self {
            Self::Nothing => true,
            Self::Term => is_in_term,
            Self::Vote(candidate) => is_in_term && voted_for == Some(candidate),
            Self::Log(index) => is_in_term && sender.has_on_disk(index),
        };
        if is_durable { Ok(()) } else { Err(not_durable(sender, &format!("sends {message:?}"))) }
    }
}

/// Checks that an applied entry is on disk. It may end up in a snapshot, so it must survive a power failure.
pub(in crate::testing) fn check_applied(node: &impl Sender, entry: EntryId) -> Result<(), Violation> {
    if node.disk_holds(entry) { Ok(()) } else { Err(not_durable(node, &format!("applies entry {entry}"))) }
}

/// The violation for a node that acted on non-durable data. `action` is a phrase such as "applies entry 5".
pub(in crate::testing) fn not_durable(node: &impl Sender, action: &str) -> Violation {
    let message = format!("{} {action}, but its disk holds {}", name(node.id()), node.describe_disk());
    Violation::new(Rule::Durability, message)
}

pub(in crate::testing) fn describe_disk(hard_state: HardState, last: EntryId) -> String {
    let vote =
        hard_state.voted_for.map_or_else(|| "no vote".to_owned(), |id| format!("vote for {}", name(id)));
    format!("term {}, {vote}, log up to entry {last}", hard_state.current_term)
}
