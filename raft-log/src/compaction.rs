//! Compaction: removes whole segments from the start of the log. The files are removed in the background.

use raft_core::LogIndex;
use raft_core::fs::Fs;

use crate::writer::Writer;

impl<F: Fs> Writer<F> {
    /// Removes the segments that have no entry after `through`. The log always keeps the segment that it
    /// currently writes to.
    pub(crate) fn compact(&mut self, through: LogIndex) {
        while let Some(segment) = self.durable.oldest_without_entries_after(through) {
            let base = self.durable.forget_oldest();
            self.forget_through(base);
            self.tail.background().discard(segment);
        }
    }
}
