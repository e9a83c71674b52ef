//! Inserts and removes many keys at once. Each operation visits a node once, instead of once for each key.

use std::iter;
use std::ops::Range;
use std::vec::IntoIter;

use triomphe::Arc;

use super::{Bounds, Child, Keyed, Node, Slots, TARGET_WIDTH, Tree, WIDTH, prefetch};

impl<T: Keyed> Tree<T> {
    /// Inserts `items`, which must be sorted by key and not already in the tree.
    pub(in crate::keys) fn insert_sorted(&mut self, items: Vec<T>) {
        let count = items.len();
        self.len += count;
        let mut siblings = self.root.insert_sorted(&mut items.into_iter(), count);
        while !siblings.is_empty() {
            siblings.insert(0, Child::new(self.root.clone()));
            siblings = self.root.distribute(siblings, Node::Branch);
        }
    }

    /// Removes a range. Takes O(log n), plus the time to free the nodes that no clone shares.
    pub(in crate::keys) fn remove_range(&mut self, bounds: Bounds<'_>) {
        let ranks = self.ranks(bounds);
        if !ranks.is_empty() {
            self.root.remove_ranks(ranks.clone());
            self.finish_removal(ranks.len());
        }
    }

    /// Removes `keys`, which must be sorted, and returns their items. Ignores missing keys.
    pub(in crate::keys) fn remove_sorted(&mut self, keys: &[&[u8]]) -> Vec<T> {
        let mut removed = Vec::with_capacity(keys.len());
        self.root.remove_sorted(keys, &mut removed);
        self.finish_removal(removed.len());
        removed
    }

    fn finish_removal(&mut self, count: usize) {
        self.len -= count;
        if self.len == 0 {
            *self = Self::default();
        }
        self.shrink_root();
    }
}

impl<T: Keyed> Node<T> {
    /// Inserts the next `count` items. Returns any new right siblings created by splitting this node.
    fn insert_sorted(&mut self, items: &mut IntoIter<T>, mut count: usize) -> Vec<Child<T>> {
        let count_before = |items: &IntoIter<T>, count: usize, key: &[u8]| {
            items.as_slice()[..count].partition_point(|item| item.key() < key)
        };
        match self {
            Self::Leaf(leaf) => {
                let mut all = Vec::with_capacity(leaf.len() + count);
                for old in Arc::make_mut(leaf).take() {
                    let taken = count_before(items, count, old.key());
                    all.extend(items.take(taken).chain([old]));
                    count -= taken;
                }
                all.extend(items.take(count));
                self.distribute(all, Self::Leaf)
            }
            Self::Branch(children) => {
                let mut all = Vec::with_capacity(WIDTH);
                let mut children = Arc::make_mut(children).take().into_iter().peekable();
                while let Some(mut child) = children.next() {
                    let taken = children.peek().map_or(count, |next| count_before(items, count, next.key()));
                    count -= taken;
                    if taken == 0 {
                        all.push(child);
                    } else {
                        let siblings = child.node.insert_sorted(items, taken);
                        all.extend(iter::once(Child::new(child.node)).chain(siblings));
                    }
                }
                self.distribute(all, Self::Branch)
            }
        }
    }

    /// Spreads items evenly over new nodes. Replaces this node with the first one, and returns the others.
    fn distribute<I: Keyed>(&mut self, items: Vec<I>, node: fn(Arc<Slots<I>>) -> Self) -> Vec<Child<T>> {
        let (count, mut items) = (items.len().div_ceil(TARGET_WIDTH).max(1), items.into_iter());
        let mut nodes = (1..=count).rev().map(|nodes_left| {
            let width = items.len().div_ceil(nodes_left);
            node(Arc::new(Slots::new(items.by_ref().take(width))))
        });
        *self = nodes.next().expect("the count is at least 1");
        nodes.map(Child::new).collect()
    }

    /// Removes the items whose ranks are in `ranks`. An item's rank is the number of smaller keys under this node.
    fn remove_ranks(&mut self, mut ranks: Range<usize>) {
        match self {
            Self::Leaf(leaf) => {
                *leaf = Arc::new(Slots::new(leaf[..ranks.start].iter().chain(&leaf[ranks.end..]).cloned()));
            }
            Self::Branch(children) => {
                let children = Arc::make_mut(children);
                for child in children.iter_mut() {
                    let inside = ranks.start.min(child.len)..ranks.end.min(child.len);
                    ranks = ranks.start - inside.start..ranks.end - inside.end;
                    child.len -= inside.len();
                    if child.len > 0 && !inside.is_empty() {
                        child.node.remove_ranks(inside);
                        child.bytes = child.node.bytes();
                    }
                }
                children.prune();
            }
        }
    }

    fn remove_sorted(&mut self, mut keys: &[&[u8]], removed: &mut Vec<T>) {
        match self {
            Self::Leaf(leaf) => {
                prefetch::load(leaf.iter().map(|item| item.key().len() as u64));
                let leaf = Arc::make_mut(leaf);
                if leaf.len() == keys.len() && leaf.iter().zip(keys).all(|(item, key)| item.key() == *key) {
                    return removed.extend(leaf.take());
                }
                removed.extend(keys.iter().filter_map(|key| leaf.search(key).ok().map(|at| leaf.remove(at))));
            }
            Self::Branch(children) => {
                let children = Arc::make_mut(children);
                while let Some(first) = keys.first() {
                    let (at, before) = (children.child_index(first).unwrap_or(0), removed.len());
                    let next = children.get(at + 1);
                    let count = next.map_or(keys.len(), |next| keys.partition_point(|key| *key < next.key()));
                    children[at].node.remove_sorted(&keys[..count], removed);
                    children[at].len -= removed.len() - before;
                    children[at].bytes = children[at].node.bytes();
                    keys = &keys[count..];
                }
                children.prune();
            }
        }
    }
}

impl<T: Keyed> Slots<Child<T>> {
    /// Removes the children without keys, and merges small ones.
    fn prune(&mut self) {
        for at in (0..self.len()).rev() {
            if self[at].len == 0 {
                self.remove(at);
            } else {
                self.merge_if_small(at + 1);
            }
        }
    }
}
