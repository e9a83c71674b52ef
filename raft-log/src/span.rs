//! Tracks the index and term of every entry in the log. The writer uses them to validate new entries, and
//! recovery passes them to the Raft node at startup.

#[cfg(test)]
mod tests;

use raft_core::block::TermRun;
use raft_core::{EntryId, LogIndex};

/// The entries after `base`, up to and including `last`.
///
/// Invariant (span): each *run* is a range of entries with the same term. The runs start right after `base`,
/// increase strictly in index and term, and end at `last`. Without entries, there are no runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    base: EntryId,
    last: EntryId,
    runs: Vec<TermRun>,
}

impl Span {
    /// A span without entries.
    pub(crate) const fn new(base: EntryId) -> Self {
        Self { base, last: base, runs: Vec::new() }
    }

    pub(crate) const fn base(&self) -> EntryId {
        self.base
    }

    pub(crate) const fn last(&self) -> EntryId {
        self.last
    }

    pub(crate) fn runs(&self) -> &[TermRun] {
        &self.runs
    }

    /// The entry at `index`. `None` if it is neither the base nor in the span.
    pub(crate) fn entry(&self, index: LogIndex) -> Option<EntryId> {
        if index == self.base.index {
            return Some(self.base);
        }
        if index < self.base.index || index > self.last.index {
            return None;
        }
        let started = self.runs.partition_point(|run| run.first <= index);
        Some(EntryId::new(self.runs[started - 1].term, index))
    }

    /// The last entry whose term is lower than `entry.term`, or `None` if no such entry exists at or after
    /// `base`.
    pub(crate) fn prev_term_end(&self, entry: EntryId) -> Option<EntryId> {
        let run = self.runs.partition_point(|run| run.first <= entry.index).checked_sub(1)?;
        self.entry(self.runs[run].first.prev()).filter(|before| before.term < entry.term)
    }

    /// Checks that the span contains every entry of a block. Returns an entry that the span lacks, or `None` if all
    /// match. `runs` lists where each term of the block starts, and `last` is the block's last entry. Checking only
    /// those entries is enough, because two logs that share an entry are identical up to that entry. `[Raft §5.3, Log
    /// Matching]`
    pub(crate) fn first_mismatch(&self, runs: &[TermRun], last: EntryId) -> Option<EntryId> {
        let starts = runs.iter().map(|run| EntryId::new(run.term, run.first));
        starts.chain([last]).find(|&id| id.index <= self.base.index || self.entry(id.index) != Some(id))
    }

    /// Whether a block that starts with `first` may follow the last entry of the span.
    pub(crate) fn is_followed_by(&self, first: EntryId) -> bool {
        first.index == self.last.index.next() && first.term >= self.last.term
    }

    /// Adds entries that [follow](Self::is_followed_by) the last one. `runs` lists where each term starts
    /// among the new entries, and `last` is the last new entry.
    pub(crate) fn append(&mut self, runs: &[TermRun], last: EntryId) {
        for run in runs {
            if self.runs.last().is_none_or(|newest| newest.term < run.term) {
                self.runs.push(*run);
            }
        }
        self.last = last;
    }

    /// Removes all entries after `entry`, which must be the base or in the span.
    pub(crate) fn truncate_after(&mut self, entry: EntryId) {
        self.runs.truncate(self.runs.partition_point(|run| run.first <= entry.index));
        self.last = entry;
    }

    /// Removes all entries through the new `base`, which must be the current base or in the span.
    pub(crate) fn remove_through(&mut self, base: EntryId) {
        let started = self.runs.partition_point(|run| run.first <= base.index.next());
        if let Some(first_kept) = started.checked_sub(1) {
            self.runs.drain(..first_kept);
            self.runs[0].first = base.index.next();
        }
        if base == self.last {
            self.runs.clear();
        }
        self.base = base;
    }
}
