//! A queue whose clones share their memory.

use std::collections::VecDeque;
use std::{array, mem};

use arrayvec::ArrayVec;
use triomphe::Arc;

use super::prefetch::{self, AT_ONCE};

/// The number of items in a chunk.
const CHUNK: usize = 256;

/// A queue in which each item keeps its position number when earlier items are removed. Cloning the
/// queue and accessing an item take constant time. The first change after a clone copies one chunk,
/// and one pointer for each other chunk.
///
/// Invariant (chunks): the first chunk is the one for the position `start`. All slots outside of
/// `start..end` contain the default value.
#[derive(Clone, Debug)]
pub(super) struct Queue<T> {
    chunks: Arc<VecDeque<Arc<[T; CHUNK]>>>,
    start: u64,
    end: u64,
}

impl<T: Clone + Default> Queue<T> {
    /// Creates an empty queue whose first item gets the position `start`.
    pub(super) fn new(start: u64) -> Self {
        Self { chunks: Arc::default(), start, end: start }
    }

    /// The position of the first item.
    pub(super) const fn start(&self) -> u64 {
        self.start
    }

    /// The position after the last item.
    pub(super) const fn end(&self) -> u64 {
        self.end
    }

    pub(super) fn get(&self, position: u64) -> Option<&T> {
        (self.start..self.end).contains(&position).then(|| {
            let (chunk, slot) = self.locate(position);
            &self.chunks[chunk][slot]
        })
    }

    /// Loads at most [`AT_ONCE`] items into the processor's cache. `field` reads a field of an item.
    pub(super) fn prefetch(&self, positions: impl Iterator<Item = u64>, field: impl Fn(&T) -> u64) {
        // The addresses are computed first, so that the loop with the cache misses is as short as possible.
        let items: ArrayVec<_, AT_ONCE> =
            positions.filter_map(|position| self.get(position)).take(AT_ONCE).collect();
        prefetch::load(items.into_iter().map(field));
    }

    pub(super) fn get_mut(&mut self, position: u64) -> Option<&mut T> {
        (self.start..self.end).contains(&position).then(|| {
            let (chunk, slot) = self.locate(position);
            &mut Arc::make_mut(&mut Arc::make_mut(&mut self.chunks)[chunk])[slot]
        })
    }

    pub(super) fn push(&mut self, item: T) {
        let (chunk, slot) = self.locate(self.end);
        let chunks = Arc::make_mut(&mut self.chunks);
        if chunk == chunks.len() {
            chunks.push_back(Arc::new(array::from_fn(|_| T::default())));
        }
        Arc::make_mut(&mut chunks[chunk])[slot] = item;
        self.end += 1;
    }

    /// Removes the first item. The queue must not be empty.
    pub(super) fn pop(&mut self) -> T {
        assert!(self.start < self.end, "the queue is not empty");
        let (_, slot) = self.locate(self.start);
        let chunks = Arc::make_mut(&mut self.chunks);
        let item = mem::take(&mut Arc::make_mut(&mut chunks[0])[slot]);
        if slot == CHUNK - 1 {
            chunks.pop_front();
        }
        self.start += 1;
        item
    }

    /// Returns the chunk of a position, and the slot in this chunk.
    const fn locate(&self, position: u64) -> (usize, usize) {
        let chunk = CHUNK as u64;
        ((position / chunk - self.start / chunk) as usize, (position % chunk) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_keep_their_positions_in_a_queue_and_in_its_clones() {
        for first in [0, 1, CHUNK as u64 - 1, 1 << 40] {
            let (mut queue, mut clones) = (Queue::new(first), Vec::new());
            for (pushed, popped) in [(1, 1), (700, 255), (1, 446), (600, 3)] {
                (0..pushed).for_each(|_| queue.push(queue.end()));
                clones.push(queue.clone());
                (0..popped).for_each(|_| assert_eq!(queue.start(), queue.pop()));
            }
            assert!(queue.chunks.len() <= 4);
            for clone in clones {
                assert!((clone.start()..clone.end()).all(|position| clone.get(position) == Some(&position)));
                assert_eq!([clone.start().wrapping_sub(1), clone.end()].map(|at| clone.get(at)), [None; 2]);
            }
        }
    }
}
