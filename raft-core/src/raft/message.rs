//! The messages between nodes. Each RPC has a request struct and a response struct. `[Raft Figure 2]`
//!
//! A message does not contain its sender, because the transport identifies the peer in the handshake. Do not
//! add fields to a message, because the wire format (the crate postcard) encodes fields by position. Add a
//! variant to [`Message`] instead, and send it only on connections whose protocol version supports it.

use std::time::Duration;

use crate::block::{Block, Blocks};
use crate::time::Time;
use crate::types::{EntryId, LogIndex, Term};

/// A message from one node to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// A candidate asks for a vote, or a pre-candidate for a pre-vote.
    RequestVote(RequestVote),
    /// Answers [`RequestVote`].
    RequestVoteResponse(RequestVoteResponse),
    /// A leader sends entries, or asks whether the follower has an entry.
    AppendEntries(AppendEntries),
    /// Answers [`AppendEntries`].
    AppendEntriesResponse(AppendEntriesResponse),
    /// A leader shows that it is alive.
    Heartbeat(Heartbeat),
    /// Answers [`Heartbeat`].
    HeartbeatResponse(HeartbeatResponse),
    /// A leader sends its commit index when there is no `AppendEntries` to piggyback it on. The follower responds only
    /// if its term is later than the leader's: it then reports that term in a [`HeartbeatResponse`].
    Committed(Committed),
    /// In a leadership transfer, the leader asks its successor to campaign at once. The successor sends no
    /// response. `[Ongaro §3.10]`
    TimeoutNow(TimeoutNow),
    /// A follower asks its leader for a read index. `[Ongaro §6.4]`
    ReadIndex(ReadIndex),
    /// Answers [`ReadIndex`].
    ReadIndexResponse(ReadIndexResponse),
    /// A node with no known leader requests an intact copy of a corrupt entry.
    Repair(Repair),
    /// Answers [`Repair`].
    RepairResponse(RepairResponse),
}

impl Message {
    /// The term of the sender. A pre-vote request, and a response that grants it, contain the term of the
    /// planned election instead.
    #[must_use]
    pub const fn term(&self) -> Term {
        match self {
            Self::RequestVote(message) => message.term,
            Self::RequestVoteResponse(message) => message.term,
            Self::AppendEntries(message) => message.term,
            Self::AppendEntriesResponse(message) => message.term,
            Self::Heartbeat(message) => message.term,
            Self::HeartbeatResponse(message) => message.term,
            Self::Committed(message) => message.term,
            Self::TimeoutNow(message) => message.term,
            Self::ReadIndex(message) => message.term,
            Self::ReadIndexResponse(message) => message.term,
            Self::Repair(message) => message.term,
            Self::RepairResponse(message) => message.term,
        }
    }

    /// The entries in this message. Empty for most kinds of messages.
    #[must_use]
    pub fn blocks(&self) -> &[Block] {
        match self {
            Self::AppendEntries(message) => &message.blocks,
            Self::RepairResponse(message) => &message.blocks,
            _ => &[],
        }
    }
}

/// The RequestVote RPC of `[Raft Figure 2]`. If `pre` is true, the Pre-Vote RPC of `[Ongaro §9.6]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RequestVote {
    /// The term of the candidate. For a pre-vote, the term after the sender's current one. The sender has not
    /// entered this term yet.
    pub term: Term,
    /// The last entry of the candidate's log (`lastLogTerm` and `lastLogIndex`).
    pub last_entry: EntryId,
    /// Whether this is a request for a pre-vote. The receiver of such a request only answers whether it would
    /// vote for the sender, and changes neither its term nor its vote.
    pub pre: bool,
    /// Whether the candidate campaigns because the leader has sent it [`TimeoutNow`]. If so, voters can vote
    /// for the candidate even if they have heard from the leader recently. `[Ongaro §4.2.3]`
    pub forced: bool,
}

/// Answers [`RequestVote`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RequestVoteResponse {
    /// The current term of the voter. A granted pre-vote contains the term of the request instead. A refused
    /// pre-vote contains the term on the voter's disk, which can be earlier than its current term.
    pub term: Term,
    /// Whether the voter grants the vote or the pre-vote.
    pub granted: bool,
    /// Whether this answers a pre-vote.
    pub pre: bool,
}

/// The AppendEntries RPC of `[Raft Figure 2]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendEntries {
    /// The term of the leader.
    pub term: Term,
    /// The entry before the first one in `blocks` (`prevLogTerm` and `prevLogIndex`).
    pub prev_entry: EntryId,
    /// Contiguous entries that follow `prev_entry`. Empty if the leader only asks whether the follower has
    /// `prev_entry`.
    pub blocks: Blocks,
    /// The `commitIndex` of the leader. This index can be after the last entry in `blocks`.
    pub leader_commit: LogIndex,
    /// The number of the leader's newest *read round*: a round of heartbeats that confirms its leadership
    /// before it serves linearizable reads. A round succeeds when a quorum echoes its number. The numbers
    /// start at 1 in each term, and 0 means that no round has begun.
    pub read_seq: u64,
    /// The send time on the leader's clock. Followers echo this time to extend the leader's lease.
    pub sent_at: Time,
}

impl AppendEntries {
    /// Whether `blocks` follow `prev_entry` without a gap, and have valid terms. The terms must not decrease,
    /// and must not be later than the message's term. A correct leader sends only well-formed messages, and a
    /// follower ignores all others.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        let mut previous = self.prev_entry;
        for block in &self.blocks {
            if block.first_index() != previous.index.next() || block.runs()[0].term < previous.term {
                return false;
            }
            previous = block.last_id();
        }
        previous.term <= self.term
    }

    /// The index of the last entry in `blocks`, or of `prev_entry` if `blocks` is empty.
    #[must_use]
    pub fn last_index(&self) -> LogIndex {
        self.blocks.last().map_or(self.prev_entry.index, Block::last_index)
    }
}

/// Answers [`AppendEntries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct AppendEntriesResponse {
    /// The current term of the follower.
    pub term: Term,
    /// Whether the logs of the follower and the leader match, and through which entry.
    pub outcome: AppendOutcome,
    /// The follower's first corrupt or possibly lost entry. The leader resends entries from this index.
    pub hole: Option<LogIndex>,
    /// The `read_seq` of the newest request that this response answers, or 0 if the response is unsolicited.
    pub read_seq: u64,
    /// The `sent_at` of the newest request, or 0. By echoing the time, the follower promises to vote for no
    /// other candidate for one election timeout. See [`HeartbeatResponse::sent_at`].
    pub sent_at: Time,
}

/// The follower's result for an [`AppendEntries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum AppendOutcome {
    /// The logs of the follower and the leader are equal through `match_index`.
    Matched {
        /// The last entry that the follower acknowledges. All entries through it are durable and intact.
        match_index: LogIndex,
    },
    /// The follower's log does not contain `prev_entry`.
    Conflict {
        /// The index of `prev_entry` in the refused request.
        prev_index: LogIndex,
        /// The last entry at which the logs may match. It is the follower's last entry that has neither a
        /// later index nor a later term than `prev_entry`. The leader searches its own log in the same way,
        /// starting from `hint`, to find the next `prev_entry`. So one round trip skips all conflicting
        /// entries of a term. `[Raft §5.3]`
        hint: EntryId,
    },
    /// The follower has lost the snapshot that precedes its log. It accepts no entries until it has received
    /// a snapshot that covers `base`.
    SnapshotLost {
        /// The entry before the first one of the follower's log. This entry is committed.
        base: EntryId,
    },
}

/// An AppendEntries without entries and without `prev_entry`. A heartbeat shows that the leader is alive, and
/// carries the commit index. When a quorum answers, the leader knows that it still leads, and can serve
/// waiting reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Heartbeat {
    /// The term of the leader.
    pub term: Term,
    /// The `commitIndex` of the leader. A follower commits only entries that are known to match the log of
    /// this leader.
    pub leader_commit: LogIndex,
    /// See [`AppendEntries::read_seq`].
    pub read_seq: u64,
    /// See [`AppendEntries::sent_at`].
    pub sent_at: Time,
}

/// Answers [`Heartbeat`]. This response acknowledges no entries, so the follower sends it without waiting for the disk.
/// When its disk becomes full, a follower also sends an unsolicited response, in which all echoed values are 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HeartbeatResponse {
    /// The current term of the follower.
    pub term: Term,
    /// The `read_seq` of the heartbeat. 0 if the heartbeat was of an earlier term.
    pub read_seq: u64,
    /// The heartbeat's `sent_at`, slightly backdated. By echoing this time, the follower promises not to vote for
    /// another candidate for one election timeout. The leader's lease relies on this promise. 0 if the follower makes
    /// no promise.
    ///
    /// The follower backdates the time by 1/1000 of its election timeout. The `answers` field holds the original time,
    /// so the leader can calculate from the two how long the promise lasts.
    pub sent_at: Time,
    /// The send time of the heartbeat that this response answers. Unlike `sent_at`, this field implies no
    /// promise about votes, so the follower sets it even if leases are disabled. The leader calculates the
    /// round-trip time from this value.
    pub answers: Time,
    /// The send time on the follower's clock, from which the leader calculates [`TimeoutNow::expires_at`].
    pub clock: Time,
    /// Whether the follower would campaign if it received [`TimeoutNow`]. True only if the follower is a
    /// voter, its log has lost no entries, and its disk keeps up with the writes.
    pub can_lead: bool,
    /// Whether the follower's disk is full or nearly full.
    pub disk_is_full: bool,
    /// The follower votes only for a candidate whose last entry is at least as up-to-date as this entry. The
    /// leader uses this value to choose a successor that can win. `None` if the follower cannot vote now.
    /// `[Raft §5.4.1]`
    pub votes_from: Option<EntryId>,
}

impl HeartbeatResponse {
    /// The message has no field for the promise's duration, so the follower divides the duration by this number and
    /// backdates `sent_at` by the result. An earlier time is also safe for leaders that do not know this encoding.
    const BACKDATE_DIVISOR: u32 = 1000;

    /// Backdates `sent_at` to encode a promise of duration `length`.
    pub(crate) fn encode_promise(sent_at: Time, length: Duration) -> Time {
        sent_at - length / Self::BACKDATE_DIVISOR
    }

    /// Returns the start of the follower's promise, adjusted so that the leader can safely treat the promise as lasting
    /// `expected`. For example, if the promise is 100 ms shorter than `expected`, its start moves 100 ms earlier. Older
    /// releases encode no duration and require the same election timeout on all members.
    pub(crate) fn promised_at(&self, expected: Duration) -> Time {
        let length = self.answers.saturating_since(self.sent_at) * Self::BACKDATE_DIVISOR;
        if self.sent_at == Time::ZERO || length.is_zero() {
            return self.sent_at;
        }
        self.answers - expected.saturating_sub(length)
    }
}

/// Sends the commit index to a follower without waiting for the next heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Committed {
    /// The term of the leader.
    pub term: Term,
    /// See [`Heartbeat::leader_commit`].
    pub leader_commit: LogIndex,
}

/// Asks the target of a leadership transfer to campaign at once, without a pre-vote. `[Ongaro §3.10]`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct TimeoutNow {
    /// The term of the leader.
    pub term: Term,
    /// When this message expires, on the receiver's clock. The message has expired by the time the leader
    /// gives up the leadership transfer, so a delayed message cannot start an election afterwards.
    pub expires_at: Time,
}

/// How a leader proves that it still leads, before it serves a linearizable read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum ReadProof {
    /// The leader waits until a quorum has answered a new round of heartbeats. `[Ongaro §6.4]`
    #[default]
    Quorum,
    /// The leader relies on its lease, see [`Options::lease`](crate::Options::lease). If the leader holds no
    /// lease, it asks a quorum. `[Ongaro §6.4.1]`
    Lease,
}

/// Requests a read index for all reads that have arrived at a follower in one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ReadIndex {
    /// The term of the follower. Only the leader of this term returns a read index.
    pub term: Term,
    /// Identifies the request. A node never uses an id twice, not even after a restart.
    pub request: u64,
    /// How the leader proves that it still leads.
    pub proof: ReadProof,
}

/// Answers [`ReadIndex`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ReadIndexResponse {
    /// The current term of the sender.
    pub term: Term,
    /// The id of the request.
    pub request: u64,
    /// The read index: the follower serves the reads after applying all entries through this index. `None` if
    /// the receiver of the request does not lead, or cannot accept the reads now.
    pub index: Option<LogIndex>,
}

/// Asks a member for its copy of an entry. A member without an intact copy does not answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Repair {
    /// The current term of the sender. The receiver does not adopt it.
    pub term: Term,
    /// The sender's first corrupt entry.
    pub entry: EntryId,
}

/// Answers [`Repair`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairResponse {
    /// The current term of the sender. The receiver does not adopt it.
    pub term: Term,
    /// Contiguous entries of the sender's log, from the requested index on.
    pub blocks: Blocks,
}
