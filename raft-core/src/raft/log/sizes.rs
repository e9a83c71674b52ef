//! Estimates the size of the log after a given index, to within [`SAMPLE_BYTES`] plus one block. The estimate
//! tells how far a peer is behind, and limits the entries that compaction retains.
//!
//! The result does not include entries that were appended before the node's last start.

use std::collections::VecDeque;

use crate::types::LogIndex;

/// The minimum number of appended bytes between two samples in `LogSizes::samples`.
const SAMPLE_BYTES: u64 = 64 << 10;

/// What [`LogSizes::earliest_within`] adds to its limit.
const TOLERANCE_BYTES: u64 = 1 << 20;

/// The sizes of the entries in a log.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogSizes {
    /// Total bytes appended, excluding entries that were later truncated.
    total: u64,
    /// Samples of the running total, oldest first: an index, and `total` just after that entry was appended.
    samples: VecDeque<(LogIndex, u64)>,
}

impl LogSizes {
    pub(crate) fn append(&mut self, last: LogIndex, bytes: usize) {
        self.total += bytes as u64;
        if self.samples.back().is_none_or(|(_, total)| self.total >= total + SAMPLE_BYTES) {
            self.samples.push_back((last, self.total));
        }
    }

    /// Records that the entries at or after `from` were removed. This resets `total` to the last remaining sample. The
    /// result is slightly too low, because it omits the entries between that sample and `from`.
    pub(crate) fn truncate(&mut self, from: LogIndex) {
        while self.samples.pop_back_if(|(index, _)| *index >= from).is_some() {}
        self.total = self.samples.back().map_or(0, |(_, total)| *total);
    }

    /// Records that the log has removed the entries up to and including `through`. Keeps the last sample at or before
    /// `through`, because `bytes_after` measures the oldest remaining entries from that sample.
    pub(crate) fn compact(&mut self, through: LogIndex) {
        while self.samples.get(1).is_some_and(|(index, _)| *index <= through) {
            self.samples.pop_front();
        }
    }

    /// The approximate size in bytes of the entries after `index`.
    pub(crate) fn bytes_after(&self, index: LogIndex) -> u64 {
        let after = self.samples.partition_point(|(sampled, _)| *sampled <= index);
        let before = after.checked_sub(1).map_or(0, |at| self.samples[at].1);
        self.total - before
    }

    /// The earliest index `i` such that the entries in `(i, through]` fit in about `bytes`, or up to
    /// [`TOLERANCE_BYTES`] more. Entries from before the node's last start count as empty.
    pub(crate) fn earliest_within(&self, through: LogIndex, bytes: u64) -> LogIndex {
        let end = self.total - self.bytes_after(through);
        match end.checked_sub(bytes.saturating_add(TOLERANCE_BYTES)) {
            Some(start) => self.samples[self.samples.partition_point(|(_, total)| *total < start)].0,
            None => LogIndex::ZERO,
        }
    }

    /// The earliest index `i` such that the entries in `(i, through]` are known to fit in `bytes`. That range excludes
    /// all entries from before the node's last start, and the first block since then.
    pub(crate) fn earliest_surely_within(&self, through: LogIndex, bytes: u64) -> LogIndex {
        let last = self.samples.partition_point(|(index, _)| *index < through);
        let end = self.samples.get(last).map_or(self.total, |(_, total)| *total);
        let first = self.samples.partition_point(|(_, total)| total.saturating_add(bytes) < end);
        self.samples.get(first).map_or(through, |(index, _)| through.min(*index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HALF: u64 = SAMPLE_BYTES / 2;

    #[test]
    fn bytes_are_counted_from_the_sample_before_the_index() {
        let mut sizes = LogSizes::default();
        for index in 1..=10 {
            sizes.append(LogIndex(index), HALF as usize);
        }
        assert_eq!(sizes.bytes_after(LogIndex(0)), 10 * HALF);
        assert_eq!(sizes.bytes_after(LogIndex(7)), 3 * HALF);
        assert_eq!(sizes.bytes_after(LogIndex(10)), HALF);
        sizes.truncate(LogIndex(9));
        sizes.compact(LogIndex(5));
        assert_eq!(sizes.bytes_after(LogIndex(5)), 2 * HALF);
        sizes.append(LogIndex(9), 2 * HALF as usize);
        assert_eq!(sizes.bytes_after(LogIndex(7)), 2 * HALF);
    }

    #[test]
    fn a_sure_limit_is_never_exceeded_and_excludes_entries_of_unknown_size() {
        let mut sizes = LogSizes::default();
        assert_eq!(sizes.earliest_surely_within(LogIndex(100), u64::MAX), LogIndex(100));
        for index in 101..=120 {
            sizes.append(LogIndex(index), HALF as usize);
        }
        for through in 101..=120 {
            assert_eq!(sizes.earliest_surely_within(LogIndex(through), u64::MAX), LogIndex(101));
            for entries in 0..through - 101 {
                let kept = through - sizes.earliest_surely_within(LogIndex(through), entries * HALF).0;
                assert!(kept <= entries && entries <= kept + 2, "{kept} of {entries} through {through}");
            }
        }
    }
}
