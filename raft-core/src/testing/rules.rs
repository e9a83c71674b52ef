//! The rules that a cluster must satisfy, and the checks shared by the simulator and the model checker (`explore`).
//! `[Raft Figure 3]`
//!
//! Only the simulator checks `ElectionQuorum`, `OneVotePerTerm`, `TermNeverFalls`, `LeaderAppendOnly`,
//! `LogIsWritten`, `MatchIndex`, `ForcedVote`, `QuorumsOverlap`, `TruthfulAnswers`, `ExactlyOnce`,
//! `Application`, `StableLeadership`, `Recovery`, `BacklogDrains` and `BoundedTraffic`. Only the simulator compares
//! replies and snapshots.

pub(super) mod durability;
pub(super) mod history;
pub(super) mod quorum;

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::block::EntryKind;
use crate::raft::input::Ticket;
use crate::types::{EntryId, LogIndex, NodeId, Term};

rules! {
    /// A rule that every simulation must satisfy.
    Rule {
        ElectionSafety: "A term has at most one leader. [Raft §5.2]",
        ElectionQuorum: "A leader has the votes of a quorum, and of both quorums of a joint configuration. [Raft §5.2, §6]",
        OneVotePerTerm: "A node votes for at most one candidate in a term, even across restarts. [Raft §5.2]",
        TermNeverFalls: "A node's term never decreases, and its vote never changes within a term. [Raft Figure 2]",
        LogMatching: "Entries with the same index and term are equal, and so are all entries before them. [Raft §5.3]",
        LeaderAppendOnly: "A leader never removes entries from its log. [Raft Figure 3]",
        LogIsWritten: "The log in memory is the log that the node has written to its disk.",
        LeaderCompleteness: "A committed entry never changes, and every later leader has it. [Raft §5.4]",
        CommitQuorum: "When an entry is committed, it is durable on a quorum. [Raft §5.3]",
        CommitNeverFalls: "The commit index of a running node never decreases.",
        Durability: "A node acts only on durable terms, votes and entries. [Raft Figure 2]",
        MatchIndex: "A leader's match index for a peer covers only entries that the peer has on disk. [Raft §5.3]",
        ForcedVote: "A node campaigns despite a live leader only if that leader ordered it to. [Ongaro §3.10, §6.4.1]",
        QuorumsOverlap: "Each quorum of a configuration and each quorum of the next one have a voter in common. [Raft §6]",
        LinearizableReads: "A read sees every entry that was committed before the read began. [Ongaro §6.4]",
        TruthfulAnswers: "Each request gets exactly one answer, and the answer is correct.",
        StateMachineSafety: "All nodes apply the same entries in the same order, with the same results. [Raft Figure 3]",
        ExactlyOnce: "A command that a client sends several times is executed once. [Ongaro §6.3]",
        Application: "The application under test maintains its own invariants.",
        Halted: "A node halts only if its disk fails.",
        Restart: "After a power failure, a node can start with the data on its disk.",
        NoPanic: "The library never panics.",
        StableLeadership: "A healthy leader is not replaced without a reason. [Ongaro §4.2.3, §9.6]",
        Recovery: "A cluster with a healthy quorum serves requests within a bounded time.",
        BacklogDrains: "After a burst on a slow link, writes resume in a time proportional to the backlog.",
        BoundedTraffic: "The bytes that a leader sends stay within a small factor of the bytes that its peer needs.",
    }
}

impl Rule {
    /// Returns a violation of this rule if `holds` is `false`.
    pub(super) fn require(self, holds: bool, describe: impl FnOnce() -> String) -> Result<(), Violation> {
        if holds { Ok(()) } else { Err(Violation::new(self, describe())) }
    }

    /// Whether checking this rule needs the full simulator, rather than a replay. These rules apply only
    /// after fault injection has stopped, and a recording does not show when that happened.
    #[must_use]
    pub const fn needs_world(self) -> bool {
        matches!(self, Self::StableLeadership | Self::Recovery | Self::BacklogDrains | Self::BoundedTraffic)
    }
}

/// A broken rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{rule:?}: {what}")]
pub struct Violation {
    /// The rule.
    pub rule: Rule,
    /// A description of what happened.
    pub what: String,
}

impl Violation {
    pub(super) fn new(rule: Rule, what: impl Into<String>) -> Self {
        Self { rule, what: what.into() }
    }
}

/// Formats a node id for error messages.
pub(super) fn name(id: NodeId) -> String {
    format!("node {}", id.get())
}

/// Converts a panic in the code under test into a violation.
pub(super) fn catch_panic<T>(run: impl FnOnce() -> Result<T, Violation>) -> Result<T, Violation> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        Err(Violation::new(Rule::NoPanic, text.unwrap_or("no message")))
    })
}

pub(super) fn halted(node: NodeId, reason: impl std::fmt::Display) -> Violation {
    Violation::new(Rule::Halted, format!("{} halts: {reason}", name(node)))
}

pub(super) fn not_started(node: NodeId, reason: impl std::fmt::Display) -> Violation {
    Violation::new(Rule::Restart, format!("{} does not start: {reason}", name(node)))
}

pub(super) fn check_apply_order(last_applied: LogIndex, entry: EntryId) -> Result<(), Violation> {
    let describe =
        || format!("a node applies entry {entry} out of order: its last applied index is {last_applied}");
    Rule::StateMachineSafety.require(entry.index == last_applied.next(), describe)
}

/// Checks a read that `node` serves at log index `index`. `commit_at_start` is the highest index that any node had
/// committed when the read began.
///
/// Linearizability only requires a read to see the entries that were acknowledged before it began. This check
/// is stricter: the read must see all entries that were committed by then. Raft guarantees this, because a
/// deposed leader cannot confirm a read, and a new leader serves reads only after it has committed an entry
/// of its own term.
pub(super) fn check_read(node: NodeId, index: LogIndex, commit_at_start: LogIndex) -> Result<(), Violation> {
    let describe = || {
        format!(
            "{} serves a read at index {index}, but index {commit_at_start} was committed before the read began",
            name(node)
        )
    };
    Rule::LinearizableReads.require(index >= commit_at_start, describe)
}

/// The properties on which two logs must agree if they have an entry with the same index and term. Because these
/// include the previous entry's term, all earlier entries then agree too, by induction. `[Raft §5.3]`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Content {
    /// The term of the previous entry.
    pub(super) previous: Term,
    pub(super) kind: EntryKind,
    pub(super) crc: u32,
}

/// Compares `entry` in the log of `node` with the entry of the same index and term in another log.
pub(super) fn check_matching(
    node: NodeId,
    entry: EntryId,
    found: Content,
    expected: Content,
) -> Result<(), Violation> {
    let describe =
        || format!("on {}, entry {entry} is {found:?}, but another log has {expected:?}", name(node));
    Rule::LogMatching.require(found == expected, describe)
}

pub(super) fn wrong_response(node: NodeId, ticket: Ticket, response: &str, actual: &str) -> Violation {
    let message = format!("{} responds to request {} with {response}, but {actual}", name(node), ticket.0);
    Violation::new(Rule::TruthfulAnswers, message)
}
