//! Estimates the size of the log after a given index, to within about 1 MiB. A leader uses the estimate to
//! measure how far a peer is behind.
//!
//! The result does not include entries that were appended before the node's last start.

use std::collections::VecDeque;

use crate::types::LogIndex;

/// The minimum number of appended bytes between two samples in `LogSizes::samples`.
const SAMPLE_BYTES: u64 = 1 << 20;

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

    /// The earliest index `i` such that the entries in `(i, through]` fit in `bytes`. Their actual size may exceed
    /// `bytes` by up to twice [`SAMPLE_BYTES`].
    pub(crate) fn earliest_within(&self, through: LogIndex, bytes: u64) -> LogIndex {
        let end = self.total - self.bytes_after(through);
        match end.checked_sub(bytes.saturating_add(SAMPLE_BYTES)) {
            Some(start) => self.samples[self.samples.partition_point(|(_, total)| *total < start)].0,
            None => LogIndex::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_counted_from_the_sample_before_the_index() {
        let mut sizes = LogSizes::default();
        for index in 1..=10 {
            sizes.append(LogIndex(index), 1 << 19);
        }
        assert_eq!(sizes.bytes_after(LogIndex(0)), 5 << 20);
        assert_eq!(sizes.bytes_after(LogIndex(7)), 3 << 19);
        assert_eq!(sizes.bytes_after(LogIndex(10)), 1 << 19);
        sizes.truncate(LogIndex(9));
        sizes.compact(LogIndex(5));
        assert_eq!(sizes.bytes_after(LogIndex(5)), 1 << 20);
        sizes.append(LogIndex(9), 1 << 20);
        assert_eq!(sizes.bytes_after(LogIndex(7)), 1 << 20);
    }
}
