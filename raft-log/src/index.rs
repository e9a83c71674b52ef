//! Maps the log index of an entry to the [`Position`] of the batch that contains the entry.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use raft_core::LogIndex;

use crate::batch::BatchKind;

/// The location of a batch on disk, and the range of its entries that are still in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) first: LogIndex,
    /// Last entry (inclusive) that is in the log. The batch may contain later entries that were truncated.
    pub(crate) last: LogIndex,
    /// Sequence number of the segment.
    pub(crate) segment: u64,
    /// Start of the batch in the segment, in bytes.
    pub(crate) offset: u64,
    /// Length of the table section of the batch, in bytes.
    pub(crate) table_bytes: u64,
}

/// How a durable batch changes the index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change {
    pub(crate) kind: BatchKind,
    /// The entry before the first one of the batch.
    pub(crate) base: LogIndex,
    /// Where the batch is, if it has entries.
    pub(crate) position: Option<Position>,
}

impl Change {
    /// Number of entries in the batch, or `None` if it has none.
    pub(crate) fn entries(&self) -> Option<u64> {
        self.position.map(|position| position.last.since(position.first) + 1)
    }
}

/// The positions of all batches with entries in the log.
///
/// Invariant (index): the positions cover the entries after `base` without a gap. The positions are sorted by
/// segment, then by offset.
///
/// Invariant (original place): a fill (a batch that repairs entries) does not change the positions. The
/// position of an entry is the batch that first contained the entry, even after a fill has replaced the
/// entry. So the positions stay sorted. The log keeps a segment until all entries originally written to that
/// segment are compacted.
#[derive(Debug)]
pub(crate) struct Index {
    base: LogIndex,
    positions: VecDeque<Position>,
    /// Batches that replace corrupt entries, oldest first. They are rare, so a linear search is enough.
    fills: Vec<Position>,
    /// Set if recovery has skipped the oldest segments. They have no positions, but may hold entries up to this one.
    skipped_through: Option<LogIndex>,
}

impl Index {
    pub(crate) const fn new(base: LogIndex) -> Self {
        Self { base, positions: VecDeque::new(), fills: Vec::new(), skipped_through: None }
    }

    /// Keeps the segments that recovery has skipped until the log is compacted through its base, or reset.
    pub(crate) const fn keep_skipped_segments(&mut self) {
        self.skipped_through = Some(self.base);
    }

    /// The index before the first entry in the log.
    pub(crate) const fn base(&self) -> LogIndex {
        self.base
    }

    pub(crate) fn apply(&mut self, change: Change) {
        match change.kind {
            BatchKind::Reset => self.reset(change.base),
            BatchKind::Truncate if change.base < self.base => self.reset(change.base),
            BatchKind::Truncate => self.truncate_after(change.base),
            BatchKind::Fill => {
                self.fills.extend(change.position.filter(|fill| fill.last > self.base));
                return;
            }
            BatchKind::Append | BatchKind::Mark => {}
        }
        self.positions.extend(change.position);
    }

    fn reset(&mut self, base: LogIndex) {
        self.positions.clear();
        self.fills.clear();
        self.skipped_through = None;
        self.base = base;
    }

    fn truncate_after(&mut self, base: LogIndex) {
        self.positions.truncate(self.positions.partition_point(|position| position.first <= base));
        if let Some(last) = self.positions.back_mut() {
            last.last = last.last.min(base);
        }
        self.fills.retain(|fill| fill.first <= base);
        self.fills.iter_mut().for_each(|fill| fill.last = fill.last.min(base));
    }

    /// Finds the batch that first contained entry `index`, even if a fill has replaced the entry since.
    pub(crate) fn original_position(&self, index: LogIndex) -> Option<&Position> {
        let at = self.positions.partition_point(|position| position.last < index);
        self.positions.get(at).filter(|position| position.first <= index)
    }

    /// Finds the newest batch that contains entry `index`, or returns `None` if the entry is not in the log.
    ///
    /// In the returned position, `last` is the last entry to read from this batch. If a fill has replaced later entries
    /// of the batch, `last` stops just before them, so that the caller reads them from the fill.
    pub(crate) fn find(&self, index: LogIndex) -> Option<Position> {
        let original_position = self.original_position(index)?;
        let fill = self.fills.iter().rev().find(|fill| (fill.first..=fill.last).contains(&index));
        let found = fill.unwrap_or(original_position);
        let next_fill = self.fills.iter().map(|fill| fill.first).filter(|first| *first > index).min();
        Some(Position { last: next_fill.map_or(found.last, |next| found.last.min(next.prev())), ..*found })
    }

    /// The first and last live entries in `segment`, if any.
    pub(crate) fn entries_in(&self, segment: u64) -> Option<(LogIndex, LogIndex)> {
        let start = self.positions.partition_point(|position| position.segment < segment);
        let end = self.positions.partition_point(|position| position.segment <= segment);
        (start < end).then(|| (self.positions[start].first, self.positions[end - 1].last))
    }

    /// The last live entry, if any, in `segment`, which must be the oldest segment. For a skipped segment, returns an
    /// upper bound.
    pub(crate) fn last_in_oldest(&self, segment: u64) -> Option<LogIndex> {
        let end = self.positions.partition_point(|position| position.segment <= segment);
        end.checked_sub(1).map(|at| self.positions[at].last).or(self.skipped_through)
    }

    /// Removes the entries of the oldest segment, whose number is `segment`. Returns the new base, the index
    /// before the first remaining entry.
    pub(crate) fn remove_oldest(&mut self, segment: u64) -> LogIndex {
        let end = self.positions.partition_point(|position| position.segment <= segment);
        if let Some(last) = self.positions.drain(..end).next_back() {
            self.base = last.last;
        }
        self.fills.retain(|fill| fill.last > self.base);
        self.base
    }
}
