//! The terms of all entries of the log. The terms are in memory, so votes and the comparison of logs never
//! wait for the disk.
//!
//! Entries with the same term form a *run*.
//! Invariant (runs): `base` is the entry before the first one. The first run starts at `base.index + 1`, and
//! the last run ends at `last`. Each run has a later first index and a later term than the previous run. No
//! run has an earlier term than `base`.

#[cfg(feature = "testing")]
mod fingerprint;

use std::collections::VecDeque;

use crate::block::{Block, TermRun};
use crate::types::{EntryId, LogIndex, Term};

/// The terms of the entries in a log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LogTerms {
    base: EntryId,
    runs: VecDeque<TermRun>,
    last: EntryId,
}

impl LogTerms {
    pub(crate) fn new(base: EntryId, runs: &[TermRun], last: LogIndex) -> Self {
        let term = runs.last().map_or(base.term, |run| run.term);
        Self { base, runs: runs.iter().copied().collect(), last: EntryId::new(term, last) }
    }

    /// The entry just before the first entry of the log: the last compacted entry, or `EntryId::ZERO`.
    pub(crate) const fn base(&self) -> EntryId {
        self.base
    }

    pub(crate) const fn last(&self) -> EntryId {
        self.last
    }

    /// The term of the entry at `index`. `None` if the index is before the base or after the last entry.
    pub(crate) fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index == self.last.index {
            return Some(self.last.term);
        }
        if index < self.base.index || index > self.last.index {
            return None;
        }
        let after = self.runs.partition_point(|run| run.first <= index);
        Some(after.checked_sub(1).map_or(self.base.term, |at| self.runs[at].term))
    }

    pub(crate) fn contains(&self, id: EntryId) -> bool {
        self.term_at(id.index) == Some(id.term)
    }

    /// Returns the last entry whose index and term are both at most those of `other`. If there is no such
    /// entry, returns `base`, the entry just before the log.
    ///
    /// The search skips the entries at or before `other.index` that have a later term than `other`. Terms
    /// never decrease along a log, so a log that contains `other` cannot contain the skipped entries. The
    /// leader and the follower both use this method to skip conflicting entries, as in the optimization at
    /// the end of `[Raft §5.3]`.
    pub(crate) fn last_not_after(&self, other: EntryId) -> EntryId {
        let mut index = other.index.min(self.last.index);
        let mut after = self.runs.partition_point(|run| run.first <= index);
        while after > 0 && self.runs[after - 1].term > other.term {
            after -= 1;
            index = self.runs[after].first.prev();
        }
        if index <= self.base.index {
            return self.base;
        }
        EntryId::new(self.runs[after - 1].term, index)
    }

    /// Whether the log contains all entries of `block`, with the same terms.
    pub(crate) fn matches(&self, block: &Block) -> bool {
        block.last_index() <= self.last.index && self.first_mismatch(block).is_none()
    }

    /// The first entry of `block` that this log does not contain. Compacted entries (before `base`) count as
    /// matching, because only committed entries are compacted.
    pub(crate) fn first_mismatch(&self, block: &Block) -> Option<LogIndex> {
        if block.first_index() > self.last.index {
            return Some(block.first_index());
        }
        let runs = block.runs();
        let ends = runs[1..].iter().map(|run| run.first.prev()).chain([block.last_index()]);
        for (run, through) in runs.iter().zip(ends) {
            let mut index = run.first.max(self.base.index);
            while index <= through {
                if self.term_at(index) != Some(run.term) {
                    return Some(index);
                }
                index = self.run_end(index).next();
            }
        }
        None
    }

    /// The last index of the run (consecutive entries of one term) that contains `index`.
    fn run_end(&self, index: LogIndex) -> LogIndex {
        let after = self.runs.partition_point(|run| run.first <= index);
        self.runs.get(after).map_or(self.last.index, |run| run.first.prev())
    }

    /// Adds the terms of a block that follows the last entry.
    ///
    /// # Panics
    /// Panics if the block does not start right after the last entry, or has an earlier term.
    pub(crate) fn append(&mut self, block: &Block) {
        assert_eq!(block.first_index(), self.last.index.next(), "blocks must be contiguous");
        for &run in block.runs() {
            let last = self.last.term;
            assert!(run.term >= last, "terms must not decrease: {} after {last}", run.term);
            if run.term > last || self.runs.is_empty() {
                self.runs.push_back(run);
            }
            self.last.term = run.term;
        }
        self.last = block.last_id();
    }

    /// Removes the entry at `from` and all entries after it.
    pub(crate) fn truncate(&mut self, from: LogIndex) {
        assert!(from > self.base.index, "cannot truncate at or before the log's base");
        while self.runs.back().is_some_and(|run| run.first >= from) {
            self.runs.pop_back();
        }
        let term = self.runs.back().map_or(self.base.term, |run| run.term);
        self.last = EntryId::new(term, self.last.index.min(from.prev()));
    }

    /// Removes all entries up to and including `through`, which becomes the new `base`.
    pub(crate) fn compact(&mut self, through: LogIndex) {
        let Some(term) = self.term_at(through) else { return };
        while self.runs.get(1).is_some_and(|next| next.first <= through.next()) {
            self.runs.pop_front();
        }
        if let Some(front) = self.runs.front_mut() {
            front.first = front.first.max(through.next());
        }
        if through == self.last.index {
            self.runs.clear();
        }
        self.base = EntryId::new(term, through);
    }

    /// Removes all entries. The log starts again after `base`.
    pub(crate) fn reset(&mut self, base: EntryId) {
        *self = Self { base, runs: VecDeque::new(), last: base };
    }
}

#[cfg(test)]
mod tests;
