//! Keeps the newest entries in memory, so that the node can send and apply them without reading the disk.
//!
//! Invariant (cache): the blocks are contiguous, and the last one ends at the last entry of the log. The
//! cache never removes an entry that is not durable.

#[cfg(feature = "testing")]
mod fingerprint;

use std::collections::VecDeque;

use crate::block::{Block, Blocks};
use crate::types::LogIndex;

/// The newest entries of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cache {
    blocks: VecDeque<Block>,
    bytes: usize,
}

impl Cache {
    pub(crate) fn push(&mut self, block: Block) {
        self.bytes += block.encoded_bytes();
        self.blocks.push_back(block);
    }

    /// Removes the entry at `from` and all entries after it.
    pub(crate) fn truncate(&mut self, from: LogIndex) {
        while let Some(last) = self.blocks.pop_back() {
            self.bytes -= last.encoded_bytes();
            if last.last_index() < from {
                self.push(last);
                return;
            }
            if last.first_index() < from {
                self.push(last.slice(last.first_index(), from.prev()));
                return;
            }
        }
    }

    /// Removes the oldest blocks until at most `limit` bytes remain. Never removes an entry after `through`. All
    /// entries up to `through` must be durable.
    pub(crate) fn evict(&mut self, limit: usize, through: LogIndex) {
        // Enforces invariant `cache`: a block is evicted only after its last entry is durable.
        while self.bytes > limit
            && let Some(oldest) = self.blocks.pop_front_if(|block| block.last_index() <= through)
        {
            self.bytes -= oldest.encoded_bytes();
        }
    }

    /// Returns the entries `from..=through`. The result ends before the block that would exceed `max_bytes`,
    /// but has at least one block. `None` if the cache no longer contains `from`.
    pub(crate) fn get(&self, from: LogIndex, through: LogIndex, max_bytes: usize) -> Option<Blocks> {
        if self.blocks.front().is_none_or(|block| block.first_index() > from) {
            return None;
        }
        let mut at = self.find_block(from);
        let mut bytes = 0;
        let mut blocks = Blocks::new();
        while let Some(block) = self.blocks.get(at).filter(|block| block.first_index() <= through) {
            let block = block.slice(block.first_index().max(from), block.last_index().min(through));
            bytes += block.encoded_bytes();
            if bytes > max_bytes && !blocks.is_empty() {
                break;
            }
            blocks.push(block);
            at += 1;
        }
        Some(blocks)
    }

    /// The position of the first block that ends at `index` or later. The search tries the newest blocks
    /// first: they usually contain `index`, and are in the CPU cache. A binary search would cause cache
    /// misses on older blocks.
    fn find_block(&self, index: LogIndex) -> usize {
        let end = self.blocks.len();
        for at in (end.saturating_sub(4)..end).rev() {
            let block = &self.blocks[at];
            if block.first_index() <= index {
                return if block.last_index() < index { end } else { at };
            }
        }
        self.blocks.partition_point(|block| block.last_index() < index)
    }

    /// The last index and the encoded size in bytes of each block that ends after `after`.
    pub(crate) fn sizes_after(&self, after: LogIndex) -> impl Iterator<Item = (LogIndex, usize)> {
        let start = self.blocks.partition_point(|block| block.last_index() <= after);
        self.blocks.range(start..).map(|block| (block.last_index(), block.encoded_bytes()))
    }
}
