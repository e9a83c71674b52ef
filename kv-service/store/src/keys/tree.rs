//! A B+ tree that holds one [`Version`] (a key with its value and metadata) for each key, sorted by key.
//!
//! A clone takes constant time, and shares all nodes with the original. A change copies the shared
//! nodes on the path to its key. Each branch counts the keys and bytes under its children, so the tree counts
//! those of any range in O(log n).

mod bulk;
mod slots;
#[cfg(test)]
mod tests;

use std::ops::{Bound, Range};
use std::{iter, mem};

use arrayvec::ArrayVec;
use triomphe::Arc;

use super::prefetch::{self, PREFETCH_BATCH};
use super::version::Version;
pub(super) use slots::Keyed;
use slots::{Slots, WIDTH};

/// A node is *small* if it has at most this number of items.
const SMALL_WIDTH: usize = WIDTH * 3 / 4;

/// Target size of a small node when it takes items from a full neighbour. Less than [`WIDTH`], so that the next insertion
/// does not split it.
const TARGET_WIDTH: usize = WIDTH - 2;

/// The lower and the upper bound of a range of keys.
pub(super) type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Holds one item per key. The items are versions, except in the lease index.
///
/// Invariant (shape): all leaves have the same depth. No node is full. Only the root can be empty,
/// and then it is a leaf.
#[derive(Clone, Debug)]
pub(super) struct Tree<T = Version> {
    root: Node<T>,
    len: usize,
}

#[derive(Clone, Debug)]
enum Node<T = Version> {
    Leaf(Arc<Slots<T>>),
    Branch(Arc<Slots<Child<T>>>),
}

/// Invariant (bound): `bound` is a lower bound on all keys and bounds in `node`, and is greater than all keys to the left
/// of `node` in the tree.
#[derive(Clone, Debug)]
struct Child<T> {
    bound: Arc<[u8]>,
    /// The number of keys under `node`.
    len: usize,
    /// The size of the items under `node`.
    bytes: u64,
    node: Node<T>,
}

impl<T: Keyed> Default for Tree<T> {
    fn default() -> Self {
        Self { root: Node::Leaf(Arc::new(Slots::new([]))), len: 0 }
    }
}

impl<T: Keyed> Tree<T> {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&T> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(versions) => return versions.search(key).ok().map(|at| &versions[at]),
                Node::Branch(children) => node = &children[children.child_index(key)?].node,
            }
        }
    }

    /// Loads the paths to at most [`PREFETCH_BATCH`] keys into the CPU cache, one level of the
    /// tree after the other. Returns a guess of each key's version. A guess can be wrong, because
    /// the search compares only a few bytes of each key.
    pub(super) fn prefetch(&self, keys: &[&[u8]]) -> ArrayVec<&T, PREFETCH_BATCH> {
        let mut nodes: ArrayVec<_, PREFETCH_BATCH> = keys.iter().map(|_| &self.root).collect();
        // All leaves have the same depth, so all paths reach a leaf in the same iteration.
        while let Some(Node::Branch(_)) = nodes.first() {
            for (node, key) in nodes.iter_mut().zip(keys) {
                if let Node::Branch(children) = *node {
                    *node = &children[children.child_index(key).unwrap_or(0)].node;
                }
            }
            // The first call loads the pointers to the nodes, and the second call loads the nodes.
            prefetch::load(nodes.iter().map(|node| matches!(node, Node::Leaf(_)).into()));
            prefetch::load(nodes.iter().map(|node| node.touch() as u64));
        }
        let guesses = nodes.iter().zip(keys).filter_map(|(node, key)| match node {
            Node::Leaf(versions) => versions.guess(key),
            Node::Branch(_) => None,
        });
        guesses.collect()
    }

    /// Calls `create` with the current version of `key`, and stores the result as the new version.
    /// Returns the old and the new version.
    pub(super) fn set(&mut self, key: &[u8], create: impl FnOnce(Option<&T>) -> T) -> (Option<T>, T) {
        let (old, new) = self.root.set(key, create);
        self.len += usize::from(old.is_none());
        if self.root.is_full() {
            let right = self.root.split_off(WIDTH / 2);
            self.root = Node::Branch(Arc::new(Slots::new([Child::new(self.root.clone()), right])));
        }
        (old, new)
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<T> {
        let removed = self.root.remove(key)?;
        self.len -= 1;
        self.shrink_root();
        Some(removed)
    }

    fn shrink_root(&mut self) {
        while let Node::Branch(children) = &self.root
            && let [only] = &children[..]
        {
            self.root = only.node.clone();
        }
    }

    /// Returns at most `max` versions that are evenly spread over a range.
    pub(super) fn sample<'a>(
        &'a self,
        bounds: Bounds<'_>,
        max: usize,
    ) -> impl Iterator<Item = &'a T> + use<'a, T> {
        let ranks = self.ranks(bounds);
        let step = ranks.len().div_ceil(max).max(1);
        ranks.step_by(step).map(|rank| &self.root.leaf_from(rank)[0])
    }

    /// Returns the number of keys in a range.
    pub(super) fn count(&self, bounds: Bounds<'_>) -> usize {
        self.ranks(bounds).len()
    }

    /// Returns the size of the items in a range.
    pub(super) fn bytes(&self, bounds: Bounds<'_>) -> u64 {
        let ranks = self.ranks(bounds);
        self.root.bytes_before(ranks.end).saturating_sub(self.root.bytes_before(ranks.start))
    }

    /// Returns the versions in a range, in ascending order. If the range ends before it starts, the
    /// result is empty.
    pub(super) fn range<'a>(&'a self, bounds: Bounds<'_>) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.leaves(bounds).flatten()
    }

    /// Like [`range`](Self::range), but returns the versions of each leaf together.
    pub(super) fn leaves<'a>(&'a self, bounds: Bounds<'_>) -> impl Iterator<Item = &'a [T]> + use<'a, T> {
        let mut ranks = self.ranks(bounds);
        iter::from_fn(move || {
            let rest = (!ranks.is_empty()).then(|| self.root.leaf_from(ranks.start))?;
            let versions = &rest[..rest.len().min(ranks.len())];
            ranks.start += versions.len();
            Some(versions)
        })
    }

    /// Like [`range`](Self::range), but in descending order. Each version takes O(log n).
    pub(super) fn descending<'a>(&'a self, bounds: Bounds<'_>) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.ranks(bounds).rev().map(|rank| &self.root.leaf_from(rank)[0])
    }

    /// Returns the ranks of the keys in a range. The *rank* of a key is the number of smaller keys.
    fn ranks(&self, (start, end): Bounds<'_>) -> Range<usize> {
        let before = |key| self.root.rank(key).unwrap_or_else(|rank| rank);
        let after = |key| self.root.rank(key).map_or_else(|rank| rank, |rank| rank + 1);
        let start = match start {
            Bound::Included(key) => before(key),
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => 0,
        };
        match end {
            Bound::Included(key) => start..after(key),
            Bound::Excluded(key) => start..before(key),
            Bound::Unbounded => start..self.len,
        }
    }
}

impl<T: Keyed> Node<T> {
    /// The number of items in this node.
    fn width(&self) -> usize {
        match self {
            Self::Leaf(versions) => versions.len(),
            Self::Branch(children) => children.len(),
        }
    }

    fn bytes(&self) -> u64 {
        self.bytes_before(usize::MAX)
    }

    /// The size of the first `rank` items under this node.
    fn bytes_before(&self, mut rank: usize) -> u64 {
        let children = match self {
            Self::Leaf(items) => return items.iter().take(rank).map(T::bytes).sum(),
            Self::Branch(children) => children,
        };
        let mut bytes = 0;
        for child in children.iter() {
            if rank < child.len {
                return bytes + child.node.bytes_before(rank);
            }
            rank -= child.len;
            bytes += child.bytes;
        }
        bytes
    }

    fn is_full(&self) -> bool {
        self.width() == WIDTH
    }

    /// Loads the node's reference count and search fields into the CPU cache. See [`Slots::touch`].
    fn touch(&self) -> usize {
        match self {
            Self::Leaf(versions) => versions.touch() | Arc::count(versions),
            Self::Branch(children) => children.touch() | Arc::count(children),
        }
    }

    /// Returns the rank of `key` under this node. For a missing key, `Err` holds the rank it would have.
    fn rank(&self, key: &[u8]) -> Result<usize, usize> {
        match self {
            Self::Leaf(versions) => versions.search(key),
            Self::Branch(children) => {
                let at = children.child_index(key).ok_or(0_usize)?;
                let before: usize = children[..at].iter().map(|child| child.len).sum();
                children[at].node.rank(key).map(|rank| before + rank).map_err(|rank| before + rank)
            }
        }
    }

    /// Finds the leaf that holds the item with this rank, and returns that item and the rest of the leaf.
    fn leaf_from(&self, mut rank: usize) -> &[T] {
        match self {
            Self::Leaf(versions) => &versions[rank..],
            Self::Branch(children) => {
                let mut at = 0;
                while rank >= children[at].len {
                    rank -= children[at].len;
                    at += 1;
                }
                children[at].node.leaf_from(rank)
            }
        }
    }

    /// See [`Tree::set`]. If this node becomes full, the caller must split or rebalance it.
    fn set(&mut self, key: &[u8], create: impl FnOnce(Option<&T>) -> T) -> (Option<T>, T) {
        match self {
            Self::Leaf(versions) => {
                // `make_mut` copies a shared leaf, which increments the reference count of each
                // version. So the versions are prefetched first.
                if !versions.is_unique() {
                    prefetch::load(versions.iter().map(|version| version.key().len() as u64));
                }
                let versions = Arc::make_mut(versions);
                let found = versions.search(key);
                let new = create(found.ok().map(|at| &versions[at]));
                match found {
                    Ok(at) => (Some(mem::replace(&mut versions[at], new.clone())), new),
                    Err(at) => {
                        versions.insert(at, new.clone());
                        (None, new)
                    }
                }
            }
            Self::Branch(children) => {
                let children = Arc::make_mut(children);
                let at = children.child_index(key).unwrap_or_else(|| {
                    let first = children.remove(0);
                    children.insert(0, Child { bound: Arc::from(key), ..first });
                    0
                });
                let child = &mut children[at];
                let (old, new) = child.node.set(key, create);
                child.len += usize::from(old.is_none());
                child.bytes = child.bytes + new.bytes() - old.as_ref().map_or(0, T::bytes);
                if child.node.is_full() {
                    children.rebalance_or_split(at);
                }
                (old, new)
            }
        }
    }

    /// Removes a key. The caller removes this node if it is empty afterwards.
    fn remove(&mut self, key: &[u8]) -> Option<T> {
        match self {
            Self::Leaf(versions) => {
                let at = versions.search(key).ok()?;
                Some(Arc::make_mut(versions).remove(at))
            }
            Self::Branch(children) => {
                let at = children.child_index(key)?;
                let children = Arc::make_mut(children);
                let removed = children[at].node.remove(key)?;
                children[at].len -= 1;
                children[at].bytes -= removed.bytes();
                if children[at].len == 0 {
                    children.remove(at);
                } else {
                    children.merge_if_small(at + 1);
                }
                children.merge_if_small(at);
                Some(removed)
            }
        }
    }

    /// Moves the items in `at..` to a new node.
    fn split_off(&mut self, at: usize) -> Child<T> {
        Child::new(match self {
            Self::Leaf(versions) => Self::Leaf(Arc::new(Arc::make_mut(versions).split_off(at))),
            Self::Branch(children) => Self::Branch(Arc::new(Arc::make_mut(children).split_off(at))),
        })
    }
}

impl<T: Keyed> Slots<Child<T>> {
    /// Returns the position of the only child that can contain `key`.
    #[inline(always)]
    fn child_index(&self, key: &[u8]) -> Option<usize> {
        self.search(key).map_or_else(|next| next.checked_sub(1), Some)
    }

    /// Makes room in the full child at this position. Moves its first items to the previous child if that
    /// child is small, and otherwise splits it in half.
    ///
    /// With splits alone, keys that arrive in ascending order would leave all nodes half empty. A snapshot
    /// restores its keys in that order.
    fn rebalance_or_split(&mut self, at: usize) {
        let previous =
            self[..at].last().map(|child| child.node.width()).filter(|width| *width <= SMALL_WIDTH);
        let right = self[at].node.split_off(previous.map_or(WIDTH / 2, |width| TARGET_WIDTH - width));
        self[at].len -= right.len;
        self[at].bytes -= right.bytes;
        self.insert(at + 1, right);
        if previous.is_some() {
            self.merge_into_previous(at);
        }
    }

    /// Merges the child at this position into the previous child, if both exist and the result is small.
    fn merge_if_small(&mut self, at: usize) {
        if (1..self.len()).contains(&at) && self[at - 1].node.width() + self[at].node.width() <= SMALL_WIDTH {
            self.merge_into_previous(at);
        }
    }

    fn merge_into_previous(&mut self, at: usize) {
        let right = self.remove(at);
        let left = &mut self[at - 1];
        left.len += right.len;
        left.bytes += right.bytes;
        match (&mut left.node, right.node) {
            (Node::Leaf(left), Node::Leaf(right)) => Arc::make_mut(left).append(Arc::unwrap_or_clone(right)),
            (Node::Branch(left), Node::Branch(right)) => {
                Arc::make_mut(left).append(Arc::unwrap_or_clone(right));
            }
            _ => unreachable!("all leaves have the same depth"),
        }
    }
}

impl<T: Keyed> Child<T> {
    fn new(node: Node<T>) -> Self {
        let (bound, len) = match &node {
            Node::Leaf(versions) => (Arc::from(versions[0].key()), versions.len()),
            Node::Branch(children) => {
                (children[0].bound.clone(), children.iter().map(|child| child.len).sum())
            }
        };
        Self { bound, len, bytes: node.bytes(), node }
    }
}

impl<T: Clone> Keyed for Child<T> {
    fn key(&self) -> &[u8] {
        &self.bound
    }
}

impl Keyed for Version {
    fn key(&self) -> &[u8] {
        self.key()
    }

    fn bytes(&self) -> u64 {
        self.bytes()
    }
}
