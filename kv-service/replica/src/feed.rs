//! Passes applied blocks to the [`Events`](super::Events) streams, without ever waiting for them.
//!
//! Invariant (bounded backlog): the blocks that some stream has yet to read take at most [`MAX_BYTES`] together. Beyond that,
//! the oldest are dropped, and a stream that finds the gap sends the state instead.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use raft_core::block::Block;
use tokio::sync::broadcast;

const MAX_BLOCKS: usize = 1024;
const MAX_BYTES: usize = 64 << 20;

/// A block in the channel, which frees it once all streams have read it. It is empty if the feed has dropped the block.
pub(super) type Slot = Mutex<Option<Block>>;

pub(super) struct Feed {
    sender: broadcast::Sender<Arc<Slot>>,
    backlog: Mutex<Backlog>,
}

#[derive(Default)]
struct Backlog {
    /// The slots, oldest first, each with its size.
    slots: VecDeque<(Weak<Slot>, usize)>,
    bytes: usize,
}

impl Feed {
    pub(super) fn new() -> Self {
        Self { sender: broadcast::Sender::new(MAX_BLOCKS), backlog: Mutex::default() }
    }

    pub(super) fn subscribe(&self) -> broadcast::Receiver<Arc<Slot>> {
        self.sender.subscribe()
    }

    pub(super) fn publish(&self, block: &Block) {
        if self.sender.receiver_count() == 0 {
            return;
        }
        // A block is a slice of a larger buffer, all of which it would keep alive.
        let table = Bytes::copy_from_slice(block.table());
        let payload = Bytes::copy_from_slice(block.payload());
        let slot = Arc::new(Mutex::new(Block::from_parts(block.header(), table, payload).ok()));
        self.backlog.lock().push(&slot, block.encoded_bytes());
        // The send fails only if the last stream has just been dropped.
        drop(self.sender.send(slot));
    }
}

impl Backlog {
    fn push(&mut self, slot: &Arc<Slot>, bytes: usize) {
        self.slots.push_back((Arc::downgrade(slot), bytes));
        self.bytes += bytes;
        while let Some((oldest, bytes)) =
            self.slots.pop_front_if(|(oldest, _)| self.bytes > MAX_BYTES || oldest.strong_count() == 0)
        {
            self.bytes -= bytes;
            if let Some(unread) = oldest.upgrade() {
                *unread.lock() = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_core::block::{BlockBuilder, EntryKind};
    use raft_core::types::{LogIndex, Term};

    use super::*;

    #[test]
    fn a_stalled_stream_keeps_only_the_newest_bytes_and_a_prompt_one_misses_nothing() {
        let feed = Feed::new();
        let mut stalled = feed.subscribe();
        let mut prompt = feed.subscribe();
        for index in 1..=20 {
            let mut block = BlockBuilder::new();
            block.push(EntryKind::Normal, &[&vec![0; MAX_BYTES / 8]]);
            feed.publish(&block.finish(LogIndex(index), Term(1)).unwrap());
            assert!(prompt.try_recv().unwrap().lock().is_some());
        }
        let slots = std::iter::from_fn(|| stalled.try_recv().ok());
        let kept: Vec<_> = slots.filter_map(|slot| Some(slot.lock().as_ref()?.first_index().0)).collect();
        assert_eq!(kept, [14, 15, 16, 17, 18, 19, 20]);
    }
}
