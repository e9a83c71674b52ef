//! Determines the kind, the hashes and the description of a message.

use std::hash::Hasher as _;

use crate::fingerprint::{AsNamed, Mixer};
use crate::raft::message::{AppendOutcome, Message};
use crate::testing::hash::TraceHash;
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
    }
}

/// A hash of `message` without its timestamps and its `read_seq`. These fields can change when the shrinker
/// removes earlier actions from a recording, and a replay must still find the message.
pub(super) fn content(message: &Message) -> u64 {
    let mut hash = TraceHash::default();
    hash.write(facts(message).as_bytes());
    hash.value()
}

/// A hash of the whole `message`. Messages with equal hashes between the same nodes are interchangeable.
pub(super) fn digest(message: &Message) -> u64 {
    let mut mixer = Mixer::new(&AsNamed);
    message.mix(&mut mixer);
    let clocks = match message {
        Message::AppendEntries(request) => [request.sent_at, Time::ZERO],
        Message::AppendEntriesResponse(response) => [response.sent_at, Time::ZERO],
        Message::Heartbeat(heartbeat) => [heartbeat.sent_at, Time::ZERO],
        Message::HeartbeatResponse(response) => [response.sent_at, response.clock],
        Message::TimeoutNow(request) => [request.lapses_at, Time::ZERO],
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
    facts(message) + &round
}

/// The description of `message` without its timestamps and its `read_seq`.
fn facts(message: &Message) -> String {
    match message {
        Message::RequestVote(request) => {
            let forced = if request.forced { ", forced" } else { "" };
            format!("term {}, log ends at {}{forced}", request.term, request.last_entry)
        }
        Message::RequestVoteResponse(response) => {
            let answer = if response.granted { "granted" } else { "refused" };
            format!("term {}, {answer}", response.term)
        }
        Message::AppendEntries(request) => {
            let entries = match (request.blocks.first(), request.blocks.last()) {
                (Some(first), Some(last)) => format!("entries {} to {}", first.first_index(), last.last_id()),
                _ => "no entries".to_owned(),
            };
            let (prev, commit) = (request.prev_entry, request.leader_commit);
            format!("term {}, {entries} after {prev}, commit {commit}", request.term)
        }
        Message::AppendEntriesResponse(response) => match response.outcome {
            AppendOutcome::Matched { match_index } => format!("term {}, match {match_index}", response.term),
            AppendOutcome::Conflict { prev_index, hint } => {
                format!("term {}, conflict at {prev_index}, hint {hint}", response.term)
            }
        },
        Message::Heartbeat(heartbeat) => {
            format!("term {}, commit {}", heartbeat.term, heartbeat.leader_commit)
        }
        Message::HeartbeatResponse(response) => {
            let ability = if response.can_lead { "" } else { ", cannot lead" };
            format!("term {}{ability}", response.term)
        }
        Message::Committed(message) => format!("term {}, commit {}", message.term, message.leader_commit),
        Message::TimeoutNow(request) => format!("term {}", request.term),
        Message::ReadIndex(request) => format!("term {}, by {:?}", request.term, request.proof),
        Message::ReadIndexResponse(response) => match response.index {
            Some(index) => format!("term {}, read at {index}", response.term),
            None => format!("term {}, refused", response.term),
        },
    }
}
