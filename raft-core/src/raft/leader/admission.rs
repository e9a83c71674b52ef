//! Counts the bytes of a leader's uncommitted entries, to enforce `Options::max_uncommitted_bytes`.

#[cfg(feature = "testing")]
mod fingerprint;

use std::collections::VecDeque;

use crate::types::LogIndex;

/// The uncommitted blocks of a leader, oldest first.
#[derive(Clone, Debug, Default)]
pub(in crate::raft) struct Admission {
    /// The last index and the encoded size in bytes of each block.
    blocks: VecDeque<(LogIndex, usize)>,
    bytes: usize,
}

impl Admission {
    /// Adds a block that ends at `last`.
    pub(in crate::raft) fn push(&mut self, last: LogIndex, bytes: usize) {
        self.blocks.push_back((last, bytes));
        self.bytes += bytes;
    }

    /// Stops counting the blocks that end at or before `commit_index`.
    pub(super) fn release_through(&mut self, commit_index: LogIndex) {
        while let Some((_, bytes)) = self.blocks.pop_front_if(|(last, _)| *last <= commit_index) {
            self.bytes -= bytes;
        }
    }

    pub(in crate::raft) const fn bytes(&self) -> usize {
        self.bytes
    }
}
