//! A copy-on-write queue with constant-time clones and random access. It holds the history and the journal of lease
//! changes.

use std::collections::VecDeque;
use std::{array, mem};

use arrayvec::ArrayVec;
use triomphe::Arc;

use super::prefetch::{self, PREFETCH_BATCH};

/// The number of slots in a node.
const WIDTH: usize = 64;

const ITEMS_PER_ROOT: u64 = (WIDTH * WIDTH * WIDTH) as u64;

type Node<T> = Option<Arc<[T; WIDTH]>>;
type Root<T> = Node<Node<Node<T>>>;

/// A queue in which each item keeps its position number when earlier items are removed. Cloning the queue and accessing
/// an item take constant time. The items are stored in three-level radix trees, each of which holds up to
/// [`ITEMS_PER_ROOT`] items. The first change after a clone copies the list of root pointers and one node at each
/// level.
///
/// Invariant (roots): the first root covers position `start`. All slots outside `start..end` hold the default value.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue<T> {
    roots: Arc<VecDeque<Root<T>>>,
    start: u64,
    end: u64,
}

impl<T: Clone + Default> Queue<T> {
    /// Creates an empty queue whose first item gets the position `start`.
    pub(super) fn new(start: u64) -> Self {
        Self { roots: Arc::default(), start, end: start }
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
        let [root, branch, leaf, slot] =
            (self.start..self.end).contains(&position).then(|| self.locate(position))?;
        Some(&self.roots[root].as_ref()?[branch].as_ref()?[leaf].as_ref()?[slot])
    }

    /// Loads at most [`PREFETCH_BATCH`] items into the CPU cache. `field` reads a field of an item.
    pub(super) fn prefetch(&self, positions: impl Iterator<Item = u64>, field: impl Fn(&T) -> u64) {
        // The addresses are computed first, so that the loop with the cache misses is as short as possible.
        let items: ArrayVec<_, PREFETCH_BATCH> =
            positions.filter_map(|position| self.get(position)).take(PREFETCH_BATCH).collect();
        prefetch::load(items.into_iter().map(field));
    }

    pub(super) fn get_mut(&mut self, position: u64) -> Option<&mut T> {
        (self.start..self.end).contains(&position).then(|| self.slot_mut(position))
    }

    pub(super) fn push(&mut self, item: T) {
        *self.slot_mut(self.end) = item;
        self.end += 1;
    }

    /// Removes the first item. The queue must not be empty.
    pub(super) fn pop(&mut self) -> T {
        assert!(self.start < self.end, "cannot pop from an empty queue");
        const LAST: usize = WIDTH - 1;
        let (item, path) = (mem::take(self.slot_mut(self.start)), self.locate(self.start));
        let roots = Arc::make_mut(&mut self.roots);
        match path {
            [_, LAST, LAST, LAST] => drop(roots.pop_front()),
            [root, branch, LAST, LAST] => slots_mut(&mut roots[root])[branch] = None,
            [root, branch, leaf, LAST] => slots_mut(&mut slots_mut(&mut roots[root])[branch])[leaf] = None,
            _ => {}
        }
        self.start += 1;
        item
    }

    /// Removes and returns the items at or after position `from`.
    pub(super) fn split_off(&mut self, from: u64) -> Vec<T> {
        (from..mem::replace(&mut self.end, from)).map(|position| mem::take(self.slot_mut(position))).collect()
    }

    fn slot_mut(&mut self, position: u64) -> &mut T {
        let [root, branch, leaf, slot] = self.locate(position);
        let roots = Arc::make_mut(&mut self.roots);
        if root == roots.len() {
            roots.push_back(None);
        }
        &mut slots_mut(&mut slots_mut(&mut slots_mut(&mut roots[root])[branch])[leaf])[slot]
    }

    /// Returns the path to a position: the index in `roots`, followed by the slot index at each level.
    const fn locate(&self, position: u64) -> [usize; 4] {
        let (root, rest) =
            (position / ITEMS_PER_ROOT - self.start / ITEMS_PER_ROOT, (position % ITEMS_PER_ROOT) as usize);
        [root as usize, rest / WIDTH / WIDTH, rest / WIDTH % WIDTH, rest % WIDTH]
    }
}

/// Returns a node's slots for writing. Creates the node if it is missing, and copies it if it is shared.
#[inline]
fn slots_mut<T: Clone + Default>(node: &mut Node<T>) -> &mut [T; WIDTH] {
    #[cold]
    fn make_unique<T: Clone + Default>(node: &mut Node<T>) {
        Arc::make_mut(node.get_or_insert_with(|| Arc::new(array::from_fn(|_| T::default()))));
    }
    if !node.as_ref().is_some_and(Arc::is_unique) {
        make_unique(node);
    }
    node.as_mut().and_then(Arc::get_mut).expect("the node exists and is not shared")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaves(queue: &Queue<u64>) -> impl Iterator<Item = &Arc<[u64; WIDTH]>> {
        let branches = queue.roots.iter().flatten().flat_map(|root| root.iter().flatten());
        branches.flat_map(|branch| branch.iter().flatten())
    }

    #[test]
    fn the_first_change_after_a_clone_copies_few_pointers() {
        let mut queue = Queue::new(0);
        (0..100_000).for_each(|item| queue.push(item));
        let clone = queue.clone();
        queue.push(0);
        assert!(leaves(&clone).filter(|leaf| !leaf.is_unique()).count() < WIDTH);
    }

    #[test]
    fn items_keep_their_positions_in_a_queue_and_in_its_clones() {
        for first in [0, 1, WIDTH as u64 - 1, 4000, ITEMS_PER_ROOT - 300, 1 << 40] {
            let (mut queue, mut clones) = (Queue::new(first), Vec::new());
            for (pushed, popped) in [(1, 1), (700, 255), (1, 446), (600, 3)] {
                (0..pushed).for_each(|_| queue.push(queue.end()));
                clones.push(queue.clone());
                (0..popped).for_each(|_| assert_eq!(queue.start(), queue.pop()));
            }
            assert!(leaves(&queue).count() <= 11);
            for clone in clones {
                assert!((clone.start()..clone.end()).all(|position| clone.get(position) == Some(&position)));
                assert_eq!([clone.start().wrapping_sub(1), clone.end()].map(|at| clone.get(at)), [None; 2]);
            }
        }
    }
}
