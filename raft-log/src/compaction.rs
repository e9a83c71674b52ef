//! Compaction: removes whole segments from the start of the log. The files are removed in the background.

use raft_core::LogIndex;
use raft_core::fs::Fs;

use crate::error::IoFailure;
use crate::writer::Writer;

impl<F: Fs> Writer<F> {
    /// Removes the segments that have no entry after `through`. The log always keeps the segment that it
    /// currently writes to.
    pub(crate) fn compact(&mut self, through: LogIndex) -> Result<(), IoFailure> {
        while let Some(segment) = self.durable.oldest_without_entries_after(through) {
            // First write a mark (an empty batch that records all earlier batches as durable). The newest batch may
            // have replaced uncommitted entries in this segment. Without the mark, recovery would mistake corruption in
            // that batch for a torn write and discard the batch. The log would then start after one of the replaced
            // entries.
            //
            // If the disk is too full for the mark, remove the segment anyway to free space.
            self.tail.commit_mark()?;
            let base = self.durable.remove_oldest();
            self.remove_through(base);
            self.tail.background().discard(segment);
        }
        Ok(())
    }
}
