//! Finds the ranges that contain any of a list of keys.
//!
//! The ranges are kept in a vector, sorted by their start. The vector is also an implicit binary search tree, whose
//! root is the middle element. Each element records the greatest range end in its subtree, so a search skips subtrees
//! that end before the key. A search takes O((k + 1) log n) steps for n ranges and k results.
//!
//! There are several such trees, and each is immutable. Each new range starts as a tree of one element, and
//! trees of similar sizes are merged. So there are O(log n) trees. Removed ranges stay until the next merge,
//! and the caller ignores them.

/// A range's upper bound. The derived ordering sorts unbounded ranges last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Vec<u8>),
    Unbounded,
}

#[derive(Clone, Debug)]
struct Range {
    start: Vec<u8>,
    end: End,
    id: u64,
}

/// A set of ranges with ids.
#[derive(Debug, Default)]
pub(super) struct Ranges {
    /// Each tree has more than twice as many ranges as the next one.
    trees: Vec<Tree>,
    /// The number of ranges added since the last merge of all trees into one.
    added: usize,
}

#[derive(Debug)]
struct Tree {
    sorted: Vec<Range>,
    /// For the subtree rooted at each index of `sorted`: the index of its range with the greatest end.
    max_end: Vec<usize>,
}

impl End {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < &end[..],
            Self::Unbounded => true,
        }
    }
}

impl Ranges {
    /// Adds a range. If `end` is empty, the range contains all keys from `start` on. `is_live`
    /// returns false for the id of a removed range.
    pub(super) fn add(&mut self, start: Vec<u8>, end: Vec<u8>, id: u64, is_live: impl Fn(u64) -> bool) {
        let end = if end.is_empty() { End::Unbounded } else { End::Before(end) };
        let mut sorted = vec![Range { start, end, id }];
        // Only a merge frees removed ranges, and large trees are rarely merged. To bound the wasted memory,
        // all trees are merged once the number of added ranges reaches the size of the largest tree.
        let merge_all = self.trees.first().is_some_and(|largest| self.added >= largest.sorted.len());
        self.added = if merge_all { 0 } else { self.added + 1 };
        while let Some(tree) = self.trees.pop_if(|tree| merge_all || tree.sorted.len() <= 2 * sorted.len()) {
            sorted.extend(tree.sorted.into_iter().filter(|range| is_live(range.id)));
        }
        sorted.sort_by(|left, right| left.start.cmp(&right.start));
        let mut tree = Tree { max_end: vec![0; sorted.len()], sorted };
        tree.build(0, tree.sorted.len());
        self.trees.push(tree);
    }

    /// Calls `visit` once for each range that contains any of the sorted `keys`, passing the range's id and the indexes
    /// of the keys it contains. May report ranges that were already removed.
    pub(super) fn find(&self, keys: &[&[u8]], mut visit: impl FnMut(u64, std::ops::Range<usize>)) {
        for (at, key) in keys.iter().enumerate() {
            let mut visit =
                |range: &Range| visit(range.id, at..keys.partition_point(|key| range.end.is_after(key)));
            for tree in &self.trees {
                tree.find(0, tree.sorted.len(), keys[..at].last().copied(), key, &mut visit);
            }
        }
    }
}

impl Tree {
    /// Builds the subtree of the positions `from..to`. Returns the position of the range with the
    /// greatest end in this subtree.
    fn build(&mut self, from: usize, to: usize) -> Option<usize> {
        let root = from.midpoint(to);
        if from == to {
            return None;
        }
        let candidates = [Some(root), self.build(from, root), self.build(root + 1, to)];
        let last = candidates.into_iter().flatten().max_by_key(|index| &self.sorted[*index].end)?;
        self.max_end[root] = last;
        Some(last)
    }

    /// Searches the subtree of the positions `from..to` for the ranges that contain `key`, but not the `previous` key.
    fn find(
        &self,
        from: usize,
        to: usize,
        previous: Option<&[u8]>,
        key: &[u8],
        visit: &mut impl FnMut(&Range),
    ) {
        let root = from.midpoint(to);
        if from == to || !self.sorted[self.max_end[root]].end.is_after(key) {
            return;
        }
        let range = &self.sorted[root];
        let starts_after_previous = previous < Some(&range.start[..]);
        if starts_after_previous {
            self.find(from, root, previous, key, visit);
        }
        if &range.start[..] <= key {
            if starts_after_previous && range.end.is_after(key) {
                visit(range);
            }
            self.find(root + 1, to, previous, key, visit);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn exactly_the_ranges_that_contain_a_key_are_found(
            ranges in prop::collection::vec((prop::collection::vec(0..4_u8, 0..3), prop::collection::vec(0..4_u8, 0..3)), 0..600),
            keys in prop::collection::vec(prop::collection::vec(0..4_u8, 1..4), 20),
        ) {
            let mut tree = Ranges::default();
            for (id, (start, end)) in (0..).zip(&ranges) {
                tree.add(start.clone(), end.clone(), id, |id| id % 3 != 0);
            }
            let mut keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
            keys.sort_unstable();
            let mut all = std::collections::BTreeMap::new();
            tree.find(&keys, |id, positions| assert!(all.insert(id, positions).is_none(), "each range is found once"));
            for (at, key) in keys.iter().map(|key| key.to_vec()).enumerate() {
                let contains = |(start, end): &(Vec<u8>, Vec<u8>)| *start <= key && (end.is_empty() || key < *end);
                let expected = (0..).zip(&ranges).filter(|(id, range)| id % 3 != 0 && contains(range));
                let mut found: Vec<_> = all.keys().copied().filter(|id| all[id].contains(&at)).collect();
                found.retain(|id| id % 3 != 0);
                found.sort_unstable();
                prop_assert_eq!(found, expected.map(|(id, _)| id).collect::<Vec<u64>>());
            }
        }
    }
}
