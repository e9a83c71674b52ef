//! Deduplicates retries, so that each command is applied at most once. Every command carries a unique *tag*, which lets
//! the proposing process recognise the command in the log.
//!
//! ```text
//! tag   process u64 | sequence u64
//! ```
//! The tag occupies the last bytes of an entry (see `encoding`).
//!
//! Invariant (once in a term): each attempt is bound to a term, and only that term's leader may append it. The leader
//! tracks attempts in [`Admissions`], so it appends each command at most once. This state need not be persisted, because
//! a restarted node never leads the same term again. `[Raft §5.2]`
//!
//! Invariant (settled term): before retrying a command in a new term, a replica must have applied an entry whose term
//! is higher than that of its last attempt, and scanned the preceding entries without finding the tag. Terms never
//! decrease along the log, so the earlier attempts can no longer be applied. `[Raft §5.3]`

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use raft_core::block::Block;
use raft_core::types::{EntryId, LogIndex, Term};
use serde::{Deserialize, Serialize};

use super::lock;

pub(super) const TAG_BYTES: usize = 16;

/// Issues tags, and tracks this process's pending commands.
pub(super) struct Tags {
    /// A random id, regenerated each time the replica starts.
    process: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_sequence: u64,
    /// Maps each pending command's sequence number to its entry id, or to `None` until it is applied.
    pending: BTreeMap<u64, Option<EntryId>>,
    /// All entries in `(gap_end, last]` have been scanned. Installing a snapshot skips entries, and advances `gap_end`.
    gap_end: LogIndex,
    last: LogIndex,
}

/// One command's tag. The command is tracked as pending until this is dropped.
pub(super) struct Tag<'a> {
    tags: &'a Tags,
    sequence: u64,
}

/// One attempt to append a command. The order of the fields is part of the protocol.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Attempt {
    pub(super) term: Term,
    process: u64,
    sequence: u64,
    /// The process's lowest pending sequence number. The leader can forget anything below it.
    floor: u64,
}

impl Tags {
    pub(super) fn new(process: u64) -> Self {
        Self { process, state: Mutex::default() }
    }

    pub(super) fn next(&self) -> Tag<'_> {
        let mut state = lock(&self.state);
        state.last_sequence += 1;
        let sequence = state.last_sequence;
        state.pending.insert(sequence, None);
        Tag { tags: self, sequence }
    }

    /// Starts tracking after `applied`, the last index restored at startup.
    pub(super) fn start_after(&self, applied: LogIndex) {
        let mut state = lock(&self.state);
        if state.last == LogIndex::ZERO {
            (state.gap_end, state.last) = (applied, applied);
        }
    }

    /// Scans an applied block for the tags of pending commands.
    pub(super) fn observe(&self, block: &Block) {
        let mut state = lock(&self.state);
        if block.first_index() != state.last.next() {
            state.gap_end = block.first_index().prev();
        }
        state.last = block.last_index();
        if state.pending.is_empty() {
            return;
        }
        for entry in block.entries() {
            if let Some((rest, sequence)) = entry.payload.split_last_chunk()
                && rest.ends_with(&self.process.to_le_bytes())
                && let Some(entry_id) = state.pending.get_mut(&u64::from_le_bytes(*sequence))
            {
                *entry_id = Some(entry.id);
            }
        }
    }

    pub(super) fn last_seen(&self) -> LogIndex {
        lock(&self.state).last
    }

    /// Whether every entry in `(after, through]` has been scanned.
    pub(super) fn has_seen(&self, after: LogIndex, through: LogIndex) -> bool {
        let state = lock(&self.state);
        state.gap_end <= after && through <= state.last
    }
}

impl Tag<'_> {
    pub(super) fn bytes(&self) -> [u8; TAG_BYTES] {
        (u128::from(self.sequence) << 64 | u128::from(self.tags.process)).to_le_bytes()
    }

    /// The entry of the command, if this replica has applied it.
    pub(super) fn entry(&self) -> Option<EntryId> {
        lock(&self.tags.state).pending.get(&self.sequence).copied().flatten()
    }

    pub(super) fn attempt(&self, term: Term) -> Attempt {
        let floor = lock(&self.tags.state).pending.keys().next().copied().unwrap_or(self.sequence);
        Attempt { term, process: self.tags.process, sequence: self.sequence, floor }
    }
}

impl Drop for Tag<'_> {
    fn drop(&mut self) {
        lock(&self.tags.state).pending.remove(&self.sequence);
    }
}

/// The leader's deduplication table: the forwarded commands accepted in its latest term, by process.
#[derive(Default)]
pub(super) struct Admissions(Mutex<(Term, BTreeMap<u64, Window>)>);

/// The sequence numbers accepted from one process, at or above its `floor`.
#[derive(Default)]
struct Window {
    floor: u64,
    admitted: BTreeSet<u64>,
}

impl Admissions {
    /// Records an attempt. Returns `false` if it may be a duplicate, which must not be appended.
    pub(super) fn admit(&self, attempt: Attempt) -> bool {
        let (term, windows) = &mut *lock(&self.0);
        if attempt.term > *term {
            *term = attempt.term;
            windows.clear();
        }
        if attempt.term < *term {
            return false;
        }
        let window = windows.entry(attempt.process).or_default();
        window.floor = window.floor.max(attempt.floor);
        while window.admitted.first().is_some_and(|first| *first < window.floor) {
            window.admitted.pop_first();
        }
        attempt.sequence >= window.floor && window.admitted.insert(attempt.sequence)
    }

    /// Forgets an attempt that the Raft node rejected, so that it can be retried.
    pub(super) fn withdraw(&self, attempt: Attempt) {
        let (term, windows) = &mut *lock(&self.0);
        if let Some(window) = windows.get_mut(&attempt.process).filter(|_| *term == attempt.term) {
            window.admitted.remove(&attempt.sequence);
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_core::block::{BlockBuilder, EntryKind};

    use super::*;

    fn block(index: u64, payload: &[u8]) -> Block {
        let mut builder = BlockBuilder::new();
        builder.push(EntryKind::Normal, &[payload]);
        builder.finish(LogIndex(index), Term(1)).unwrap()
    }

    #[test]
    fn a_tag_follows_the_command_and_is_found_only_by_its_process() {
        let (local, other) = (Tags::new(7), Tags::new(8));
        let (tag, foreign, mut command) = (local.next(), other.next(), vec![5]);
        command.extend(tag.bytes());
        assert_eq!(command, [5, 7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(postcard::from_bytes::<u8>(&command), Ok(5));
        local.observe(&block(1, &command));
        other.observe(&block(1, &command));
        assert_eq!((tag.entry().map(|id| id.index), foreign.entry()), (Some(LogIndex(1)), None));
    }

    #[test]
    fn entries_that_a_snapshot_covers_count_as_unseen() {
        let tags = Tags::new(7);
        tags.observe(&block(1, b""));
        tags.observe(&block(2, b""));
        assert!(tags.has_seen(LogIndex(1), LogIndex(2)) && !tags.has_seen(LogIndex(1), LogIndex(8)));
        tags.observe(&block(9, b""));
        assert!(!tags.has_seen(LogIndex(2), LogIndex(9)) && tags.has_seen(LogIndex(8), LogIndex(9)));
    }

    #[test]
    fn startup_snapshot_is_not_a_gap() {
        let tags = Tags::new(7);
        tags.start_after(LogIndex(8));
        let after = tags.last_seen();
        tags.observe(&block(9, b""));
        assert!(tags.has_seen(after, LogIndex(9)));
    }

    #[test]
    fn a_leader_admits_a_command_once_in_its_term() {
        let (tags, leader) = (Tags::new(7), Admissions::default());
        let (first, second) = (tags.next(), tags.next());
        let (early, late) = (first.attempt(Term(2)), second.attempt(Term(2)));
        assert!(leader.admit(early) && leader.admit(late) && !leader.admit(early));
        leader.withdraw(late);
        drop(first);
        assert!(leader.admit(second.attempt(Term(2))), "a withdrawn attempt can be retried");
        assert!(!leader.admit(early), "a command that is no longer pending is refused");
        assert!(leader.admit(second.attempt(Term(3))) && !leader.admit(late));
    }
}
