//! The sorted items of one node of the tree.
//!
//! The key of an item is behind a pointer, so each comparison with it can miss the CPU cache.
//! The node therefore stores the prefix that all its keys share, and the next four bytes of each key:
//! its *head*. A search reads only those keys whose heads equal the head of the target key.

use std::ops::{Deref, DerefMut};

use arrayvec::ArrayVec;
use smallvec::SmallVec;

use crate::keys::prefetch;

/// The maximum number of items in a node.
pub(super) const WIDTH: usize = 32;

/// An item of a node.
pub(in crate::keys) trait Keyed: Clone {
    fn key(&self) -> &[u8];

    /// The size that the tree sums over ranges.
    fn bytes(&self) -> u64 {
        0
    }
}

/// Items sorted by key. Mutating an item must not change its key.
///
/// Invariant (heads): all keys start with `prefix`, and `heads[i]` is the head of `items[i]`. The
/// remaining heads are `u32::MAX`.
#[derive(Clone, Debug)]
#[repr(C)]
pub(super) struct Slots<T> {
    prefix: SmallVec<u8, 32>,
    heads: [u32; WIDTH],
    items: ArrayVec<T, WIDTH>,
}

impl<T: Keyed> Slots<T> {
    /// Creates a node from sorted items.
    pub(super) fn new(items: impl IntoIterator<Item = T>) -> Self {
        let items = items.into_iter().collect();
        let mut slots = Self { prefix: SmallVec::new(), heads: [u32::MAX; WIDTH], items };
        slots.compute_heads();
        slots
    }

    /// Returns the position of `key`, or `Err` with the position at which to insert it.
    #[inline(always)]
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let Some(rest) = strip_prefix(key, &self.prefix) else {
            return Err(if key < &self.prefix[..] { 0 } else { self.len() });
        };
        let target = head(rest);
        let first = self.heads_before(target);
        if self.heads.get(first) == Some(&target) { self.search_equal_heads(key, first) } else { Err(first) }
    }

    /// Compares full keys among the items that share the head at position `first`.
    fn search_equal_heads(&self, key: &[u8], first: usize) -> Result<usize, usize> {
        let target = self.heads[first];
        let equal = self.heads[first..self.len()].iter().take_while(|head| **head == target).count();
        let found = self.items[first..first + equal].binary_search_by(|item| item.key().cmp(key));
        found.map(|at| first + at).map_err(|at| first + at)
    }

    /// Returns the item that probably has this key. Compares only the heads, to avoid cache misses.
    pub(super) fn guess(&self, key: &[u8]) -> Option<&T> {
        self.items.get(self.heads_before(head(key.get(self.prefix.len()..)?)))
    }

    /// Loads `prefix`, `heads` and the length into the CPU cache, because a search reads them first. The return value
    /// has no meaning.
    pub(super) fn touch(&self) -> usize {
        let heads = self.heads[0] | self.heads[WIDTH / 2] | self.heads[WIDTH - 1];
        self.prefix.len() | heads as usize | self.len()
    }

    fn heads_before(&self, target: u32) -> usize {
        // The CPU compares many heads at once, which is faster than a binary search.
        self.heads.iter().map(|head| u32::from(*head < target)).sum::<u32>() as usize
    }

    /// Inserts an item at the position `at`. The keys must stay sorted, and the node must not be full.
    pub(super) fn insert(&mut self, at: usize, item: T) {
        let head = strip_prefix(item.key(), &self.prefix).filter(|_| !self.is_empty()).map(head);
        self.items.insert(at, item);
        match head {
            Some(head) => {
                self.heads.copy_within(at..WIDTH - 1, at + 1);
                self.heads[at] = head;
            }
            None => self.compute_heads(),
        }
    }

    pub(super) fn remove(&mut self, at: usize) -> T {
        self.heads.copy_within(at + 1.., at);
        self.heads[WIDTH - 1] = u32::MAX;
        self.items.remove(at)
    }

    /// Removes and returns all items.
    pub(super) fn take(&mut self) -> ArrayVec<T, WIDTH> {
        self.heads = [u32::MAX; WIDTH];
        self.items.take()
    }

    /// Moves the items in `at..` to a new node.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let right = Self::new(self.items.drain(at..));
        self.compute_heads();
        right
    }

    /// Appends the items of the next node. Both nodes together must have at most [`WIDTH`] items.
    pub(super) fn append(&mut self, right: Self) {
        self.items.extend(right.items);
        self.compute_heads();
    }

    fn compute_heads(&mut self) {
        prefetch::load(self.items.iter().map(|item| item.key().first().copied().unwrap_or(0).into()));
        let [first, last] = [self.items.first(), self.items.last()].map(|item| item.map_or(&[][..], T::key));
        let prefix_len = first.iter().zip(last).take_while(|(first, last)| first == last).count();
        self.prefix = SmallVec::from(&first[..prefix_len]);
        self.heads = [u32::MAX; WIDTH];
        for (slot, item) in self.heads.iter_mut().zip(&self.items) {
            *slot = head(&item.key()[prefix_len..]);
        }
    }
}

/// Like [`slice::strip_prefix`], but avoids calling `memcmp` for short prefixes.
#[inline(always)]
fn strip_prefix<'a>(key: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    fn have_same_ends<const N: usize>(left: &[u8], right: &[u8]) -> bool {
        left.first_chunk::<N>() == right.first_chunk() && left.last_chunk::<N>() == right.last_chunk()
    }
    let (start, rest) = key.split_at_checked(prefix.len())?;
    let is_equal = match prefix.len() {
        4..8 => have_same_ends::<4>(start, prefix),
        8..16 => have_same_ends::<8>(start, prefix),
        16..=32 => have_same_ends::<16>(start, prefix),
        _ => start == prefix,
    };
    is_equal.then_some(rest)
}

/// Returns the first four bytes as a number, with zeros for missing bytes. If the heads of two keys
/// differ, comparing the heads gives the same result as comparing the keys.
fn head(bytes: &[u8]) -> u32 {
    u32::from_be_bytes(match *bytes {
        [a, b, c, d, ..] => [a, b, c, d],
        [a, b, c] => [a, b, c, 0],
        [a, b] => [a, b, 0, 0],
        [a] => [a, 0, 0, 0],
        [] => [0; 4],
    })
}

impl<T> Deref for Slots<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.items
    }
}

impl<T> DerefMut for Slots<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        &mut self.items
    }
}

#[cfg(test)]
mod tests {
    use super::strip_prefix;

    #[test]
    fn each_byte_of_a_prefix_is_compared() {
        let key: Vec<u8> = (1..=40).collect();
        for length in 0..=key.len() {
            let (prefix, rest) = key.split_at(length);
            assert_eq!(strip_prefix(&key, prefix), Some(rest));
            for at in 0..length {
                let other = [&key[..at], &[0], &key[at + 1..]].concat();
                assert_eq!([&other, &key[..at]].map(|key| strip_prefix(key, prefix)), [None; 2]);
            }
        }
    }
}
