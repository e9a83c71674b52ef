//! Counters for the operator.

use std::sync::atomic::{AtomicBool, Ordering};

use raft_core::metrics::{Counter, Histogram};

/// What the log has done since it was opened. Each counter is exact, but reading several counters is not
/// atomic.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct LogStats {
    /// The duration of each fsync of a segment, including the write before it. The log syncs once per group
    /// commit, once per mark (see `marks`), and up to twice more when a segment becomes full.
    pub syncs: Histogram,
    /// Syncs of the metadata file: two for each new term or vote.
    pub metadata_syncs: Counter,
    /// Writes that the log has reported as durable.
    pub writes: Counter,
    /// Batches that have become durable.
    pub batches: Counter,
    /// Entries that have become durable. Divide by the count of `syncs` to get the average number of entries per fsync.
    pub entries: Counter,
    /// Bytes written to segments in batches, padding included.
    pub bytes_written: Counter,
    /// Size in bytes of the entries after the newest snapshot, measured when the log was opened. Includes
    /// padding.
    pub bytes_recovered: Counter,
    /// Marks (batches that only record earlier batches as durable) that the log has written: at most one for
    /// each idle period, and one at closing.
    pub marks: Counter,
    /// Segment files that the log has started to use.
    pub segments_created: Counter,
    /// How often a write had to wait because the file for the next segment was not ready.
    pub unprepared_segments: Counter,
    /// Failed attempts to create a segment in advance. Failures due to a full disk are not counted. If this
    /// is not 0, check the disk. If the segment still cannot be created when the log needs it, the log stops.
    pub failed_preparations: Counter,
    /// Segment files removed by compaction.
    pub segments_removed: Counter,
    /// Compacted segment files that the log has kept for reuse instead of deleting them.
    pub segments_recycled: Counter,
    /// Reads answered.
    pub reads: Counter,
    /// Reads that found corrupt entries. If this is not 0, check the disk.
    pub damaged_reads: Counter,
    is_waiting_for_space: AtomicBool,
}

impl LogStats {
    /// Whether a write is waiting for disk space now. The log reports a full disk earlier, while it still stores entries.
    #[must_use]
    pub fn is_waiting_for_space(&self) -> bool {
        self.is_waiting_for_space.load(Ordering::Relaxed)
    }

    pub(crate) fn set_waiting_for_space(&self, is_waiting: bool) {
        self.is_waiting_for_space.store(is_waiting, Ordering::Relaxed);
    }

    /// Implements [`LogStore::written_bytes`](raft_core::storage::LogStore::written_bytes).
    pub(crate) fn total_bytes(&self) -> u64 {
        self.bytes_recovered.get() + self.bytes_written.get()
    }
}
