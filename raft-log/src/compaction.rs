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
            // The segment may be obsolete only because the newest batch has replaced its entries. Without a mark,
            // corruption in that batch would undo the replacement, and the log would start after an uncommitted entry.
            // The removal does not wait for a mark that the disk has no space for, because it frees that space.
            self.tail.commit_mark()?;
            let base = self.durable.forget_oldest();
            self.forget_through(base);
            self.tail.background().discard(segment);
        }
        Ok(())
    }
}
