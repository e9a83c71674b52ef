//! Creates nodes, networks and messages for the tests of [`Raft`](raft_core::Raft) and
//! [`Driver`](raft_core::Driver).
//!
//! Nodes are numbered from 1. A log is written as the terms of its entries: `&[1, 1, 2]` has two entries of
//! term 1 and one of term 2. The first entry of each log sets the configuration. Clocks advance, timers fire
//! and messages arrive only when a test calls the method for it.
//!
//! [`Network`] connects nodes of one of two kinds. A [`Peer`] is a bare `Raft` value: a test sees every effect,
//! and can clone the whole cluster. A [`DriverNode`] is a driver with its stores, for tests of what the
//! driver adds to `Raft`.

mod disk;
mod driver_node;
pub(crate) mod immediate_stores;
pub(crate) mod ledger;
mod network;
mod peer;
pub(crate) mod wire;

pub(crate) use disk::Disk;
pub(crate) use driver_node::{DriverNode, Settings};
pub(crate) use network::Network;
pub(crate) use peer::Peer;

use std::time::Duration;

use raft_core::configuration::{Member, MemberChange, MemberRole};
use raft_core::message::{
    AppendEntries, AppendEntriesResponse, AppendOutcome, Heartbeat, HeartbeatResponse, RequestVote,
    RequestVoteResponse, TimeoutNow,
};
use raft_core::snapshot::{SnapshotInfo, SnapshotMeta, SnapshotOffer};
use raft_core::{
    Block, BlockBuilder, Configuration, EntryId, EntryKind, LogIndex, Message, NodeId, Options, Term, Time,
};

/// The shortest election timeout. After each message of its leader, a follower refuses to vote for other
/// nodes for this duration.
pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// The time between two heartbeats.
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(100);

/// The options of the nodes in most tests.
pub(crate) fn options() -> Options {
    Options {
        election_timeout: ELECTION_TIMEOUT,
        heartbeat_interval: HEARTBEAT,
        // With `retained_entries` and `max_lag_bytes` at 0, a node removes all entries that its newest
        // snapshot covers.
        retained_entries: 0,
        max_lag_bytes: 0,
        ..Options::default()
    }
}

/// The id of node `number`.
pub(crate) fn id(number: u64) -> NodeId {
    NodeId::new(number).expect("nodes are numbered from 1")
}

/// The id of the entry of `term` at `index`.
pub(crate) const fn entry(term: u64, index: u64) -> EntryId {
    EntryId::new(Term(term), LogIndex(index))
}

/// Node `number` as a member with this role.
pub(crate) fn member(number: u64, role: MemberRole) -> Member {
    Member {
        id: id(number),
        role,
        newest_version: 1,
        name: format!("n{number}"),
        peer_address: String::new(),
        client_address: String::new(),
    }
}

pub(crate) fn members(roles: &[(u64, MemberRole)]) -> Configuration {
    let members = roles.iter().map(|&(number, role)| member(number, role)).collect();
    Configuration::new(1, members).expect("a valid configuration")
}

/// A configuration in which all members are voters.
pub(crate) fn voters(numbers: impl IntoIterator<Item = u64>) -> Configuration {
    let members = numbers.into_iter().map(|number| member(number, MemberRole::Voter)).collect();
    Configuration::new(1, members).expect("a valid configuration")
}

/// A change that adds node `number`, or sets its role.
pub(crate) fn put(number: u64, role: MemberRole) -> MemberChange {
    MemberChange::Put(member(number, role))
}

/// A change that removes node `number`.
pub(crate) fn remove(number: u64) -> MemberChange {
    MemberChange::Remove(id(number))
}

/// Creates blocks of commands. The first command has index `first`, and `terms` has the term of each command.
/// Each run of equal terms becomes one block.
pub(crate) fn blocks(first: u64, terms: &[u64]) -> Vec<Block> {
    let mut next = first;
    let runs = terms.chunk_by(|one, other| one == other).map(|run| {
        let mut builder = BlockBuilder::new();
        for index in next..next + run.len() as u64 {
            builder.push(EntryKind::Normal, &[format!("{index}@{}", run[0]).as_bytes()]);
        }
        let block = builder.finish(LogIndex(next), Term(run[0])).expect("a run is not empty");
        next += run.len() as u64;
        block
    });
    runs.collect()
}

/// The commands in these blocks, as text.
pub(crate) fn commands(blocks: &[Block]) -> Vec<String> {
    let entries = blocks.iter().flat_map(Block::entries);
    entries.map(|entry| String::from_utf8_lossy(entry.payload).into_owned()).collect()
}

/// A block with one entry, which sets a configuration.
pub(crate) fn configuration_block(at: EntryId, configuration: &Configuration) -> Block {
    let mut payload = Vec::new();
    configuration.encode(&mut payload);
    let mut builder = BlockBuilder::new();
    builder.push(EntryKind::Configuration, &[&payload]);
    builder.finish(at.index, at.term).expect("one entry")
}

/// The vote request of a candidate of `term` whose log ends with `last_entry`.
pub(crate) const fn request_vote(term: u64, last_entry: EntryId) -> Message {
    Message::RequestVote(RequestVote { term: Term(term), last_entry, pre: false, forced: false })
}

/// Like [`request_vote`], from a candidate that campaigns because it has received TimeoutNow.
pub(crate) const fn forced_request_vote(term: u64, last_entry: EntryId) -> Message {
    Message::RequestVote(RequestVote { term: Term(term), last_entry, pre: false, forced: true })
}

/// The pre-vote request for `term` of a node whose log ends with `last_entry`.
pub(crate) const fn pre_vote(term: u64, last_entry: EntryId) -> Message {
    Message::RequestVote(RequestVote { term: Term(term), last_entry, pre: true, forced: false })
}

/// The response to [`request_vote`].
pub(crate) const fn vote(term: u64, granted: bool) -> Message {
    Message::RequestVoteResponse(RequestVoteResponse { term: Term(term), granted, pre: false })
}

pub(crate) const fn pre_vote_response(term: u64, granted: bool) -> Message {
    Message::RequestVoteResponse(RequestVoteResponse { term: Term(term), granted, pre: true })
}

/// The AppendEntries of a leader of `term`. The message contains one command for each of `terms`, after
/// `prev_entry`. The leader's commit index is `commit`.
pub(crate) fn append(term: u64, prev_entry: EntryId, terms: &[u64], commit: u64) -> Message {
    append_blocks(term, prev_entry, blocks(prev_entry.index.0 + 1, terms), commit)
}

/// Like [`append`], with blocks that can contain entries of any kind.
pub(crate) fn append_blocks(term: u64, prev_entry: EntryId, blocks: Vec<Block>, commit: u64) -> Message {
    Message::AppendEntries(AppendEntries {
        term: Term(term),
        prev_entry,
        blocks: blocks.into(),
        leader_commit: LogIndex(commit),
        read_seq: 0,
        sent_at: Time::ZERO,
    })
}

/// A follower's response to AppendEntries: its log equals the leader's log through `match_index` (inclusive).
pub(crate) const fn matched(term: u64, match_index: u64) -> Message {
    append_response(term, AppendOutcome::Matched { match_index: LogIndex(match_index) })
}

/// A follower's response to AppendEntries: the follower does not have the leader's entry at `prev_index`.
/// `hint` is the last entry that both logs may have in common.
pub(crate) const fn conflict(term: u64, prev_index: u64, hint: EntryId) -> Message {
    append_response(term, AppendOutcome::Conflict { prev_index: LogIndex(prev_index), hint })
}

pub(crate) const fn append_response(term: u64, outcome: AppendOutcome) -> Message {
    Message::AppendEntriesResponse(AppendEntriesResponse {
        term: Term(term),
        outcome,
        hole: None,
        read_seq: 0,
        sent_at: Time::ZERO,
    })
}

/// Finds the last acknowledgement in `messages`. Returns its match index, and the index of the follower's
/// first corrupt entry, if any.
pub(crate) fn last_ack(messages: &[Message]) -> Option<(u64, Option<u64>)> {
    messages.iter().rev().find_map(|message| match message {
        Message::AppendEntriesResponse(AppendEntriesResponse {
            outcome: AppendOutcome::Matched { match_index },
            hole,
            ..
        }) => Some((match_index.0, hole.map(|hole| hole.0))),
        _ => None,
    })
}

/// The heartbeat of a leader of `term` whose commit index is `commit`.
pub(crate) const fn heartbeat(term: u64, commit: u64) -> Message {
    Message::Heartbeat(Heartbeat {
        term: Term(term),
        leader_commit: LogIndex(commit),
        read_seq: 0,
        sent_at: Time::ZERO,
    })
}

/// The response to a heartbeat with the sequence number `read_seq`, from a node that can campaign.
pub(crate) const fn heartbeat_response(term: u64, read_seq: u64) -> Message {
    let (sent_at, clock) = (Time::ZERO, Time::ZERO);
    Message::HeartbeatResponse(HeartbeatResponse {
        term: Term(term),
        read_seq,
        sent_at,
        answers: sent_at,
        clock,
        can_lead: true,
        disk_is_full: false,
        votes_from: Some(EntryId::ZERO),
    })
}

/// The heartbeat response of a node that can neither campaign nor vote.
pub(crate) const fn unavailable_response(term: u64) -> Message {
    let (sent_at, clock) = (Time::ZERO, Time::ZERO);
    Message::HeartbeatResponse(HeartbeatResponse {
        term: Term(term),
        read_seq: 0,
        sent_at,
        answers: sent_at,
        clock,
        can_lead: false,
        disk_is_full: false,
        votes_from: None,
    })
}

/// The heartbeat response of a node that cannot campaign, and votes only for candidates whose last entry is
/// `min_last_entry` or later.
pub(crate) const fn vote_only_response(term: u64, min_last_entry: EntryId) -> Message {
    let (sent_at, clock) = (Time::ZERO, Time::ZERO);
    Message::HeartbeatResponse(HeartbeatResponse {
        term: Term(term),
        read_seq: 0,
        sent_at,
        answers: sent_at,
        clock,
        can_lead: false,
        disk_is_full: false,
        votes_from: Some(min_last_entry),
    })
}

/// The TimeoutNow with which the leader of `term` orders a node to campaign at once. It never expires.
pub(crate) const fn timeout_now(term: u64) -> Message {
    Message::TimeoutNow(TimeoutNow { term: Term(term), expires_at: Time::MAX })
}

pub(crate) const fn is_timeout_now(message: &Message) -> bool {
    matches!(message, Message::TimeoutNow(_))
}

/// Describes a snapshot file of one byte.
pub(crate) fn snapshot_info(meta: SnapshotMeta) -> SnapshotInfo {
    let digest = [u8::try_from(meta.last.index.0 % 251).expect("below 251"); 32];
    SnapshotInfo { meta, length: 1, chunk_bytes: 1, digest }
}

/// The offer of a snapshot by the leader of `term`.
pub(crate) fn offer(term: u64, meta: SnapshotMeta) -> SnapshotOffer {
    SnapshotOffer { term: Term(term), info: snapshot_info(meta) }
}
