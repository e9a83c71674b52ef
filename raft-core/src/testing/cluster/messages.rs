//! Classifies, hashes and formats Raft messages for the simulator's traces and replays.

use crate::fingerprint::{IdentityMapping, Mixer};
use crate::raft::message::{AppendOutcome, Message};
use crate::time::Time;

/// The kind of a message.
#[must_use]
pub const fn kind(message: &Message) -> &'static str {
    match message {
        Message::RequestVote(request) if request.pre => "PreVote",
        Message::RequestVote(_) => "RequestVote",
        Message::RequestVoteResponse(response) if response.pre => "PreVoteResponse",
        Message::RequestVoteResponse(_) => "RequestVoteResponse",
        Message::AppendEntries(_) => "AppendEntries",
        Message::AppendEntriesResponse(_) => "AppendEntriesResponse",
        Message::Heartbeat(_) => "Heartbeat",
        Message::HeartbeatResponse(_) => "HeartbeatResponse",
        Message::Committed(_) => "Committed",
        Message::TimeoutNow(_) => "TimeoutNow",
        Message::ReadIndex(_) => "ReadIndex",
        Message::ReadIndexResponse(_) => "ReadIndexResponse",
        Message::Repair(_) => "Repair",
        Message::RepairResponse(_) => "RepairResponse",
    }
}

/// A hash of `message` without its timestamps and its `read_seq`. These fields can change when the shrinker
/// removes earlier actions from a recording, and a replay must still find the message.
pub(super) fn content_hash(message: &Message) -> u64 {
    crc32fast::hash(stable_summary(message).as_bytes()).into()
}

/// A hash of the whole `message`. Messages with equal hashes between the same nodes are interchangeable.
pub(super) fn digest(message: &Message) -> u64 {
    let mut mixer = Mixer::new(&IdentityMapping);
    message.mix(&mut mixer);
    let clocks = match message {
        Message::AppendEntries(request) => [request.sent_at, Time::ZERO],
        Message::AppendEntriesResponse(response) => [response.sent_at, Time::ZERO],
        Message::Heartbeat(heartbeat) => [heartbeat.sent_at, Time::ZERO],
        Message::HeartbeatResponse(response) => [response.sent_at, response.clock],
        Message::TimeoutNow(request) => [request.expires_at, Time::ZERO],
        _ => [Time::ZERO; 2],
    };
    clocks.into_iter().for_each(|clock| mixer.add(clock.as_nanos()));
    mixer.finish() as u64
}

/// A short description of `message`.
#[must_use]
pub fn summary(message: &Message) -> String {
    let round = match message {
        Message::Heartbeat(heartbeat) => format!(", round {}", heartbeat.read_seq),
        Message::HeartbeatResponse(response) => format!(", round {}", response.read_seq),
        _ => String::new(),
    };
    stable_summary(message) + &round
}

/// The description of `message` without its timestamps and its `read_seq`.
fn stable_summary(message: &Message) -> String {
    let rest = match message {
        Message::RequestVote(request) if request.forced => {
            format!(", log ends at {}, forced", request.last_entry)
        }
        Message::RequestVote(request) => format!(", log ends at {}", request.last_entry),
        Message::RequestVoteResponse(response) if response.granted => ", granted".to_owned(),
        Message::RequestVoteResponse(_) => ", refused".to_owned(),
        Message::AppendEntries(request) => {
            let entries = match (request.blocks.first(), request.blocks.last()) {
                (Some(first), Some(last)) => format!("entries {} to {}", first.first_index(), last.last_id()),
                _ => "no entries".to_owned(),
            };
            format!(", {entries} after {}, commit {}", request.prev_entry, request.leader_commit)
        }
        Message::AppendEntriesResponse(response) => match response.outcome {
            AppendOutcome::Matched { match_index } => format!(", match {match_index}"),
            AppendOutcome::Conflict { prev_index, hint } => {
                format!(", conflict at {prev_index}, hint {hint}")
            }
            AppendOutcome::SnapshotLost { base } => format!(", snapshot lost through {base}"),
        },
        Message::Heartbeat(heartbeat) => format!(", commit {}", heartbeat.leader_commit),
        Message::HeartbeatResponse(response) if !response.can_lead => ", cannot lead".to_owned(),
        Message::HeartbeatResponse(_) | Message::TimeoutNow(_) => String::new(),
        Message::Committed(message) => format!(", commit {}", message.leader_commit),
        Message::ReadIndex(request) => format!(", by {:?}", request.proof),
        Message::ReadIndexResponse(response) => match response.index {
            Some(index) => format!(", read at {index}"),
            None => ", refused".to_owned(),
        },
        Message::Repair(request) => format!(", entry {}", request.entry),
        Message::RepairResponse(response) => {
            response.blocks.last().map(|block| format!(", through {}", block.last_id())).unwrap_or_default()
        }
    };
    format!("term {}{rest}", message.term())
}
