//! Counts the keys that a range had at an earlier revision.
//!
//! The trees know only today's counts, so an earlier count takes a scan. A client that lists a range in pages asks with
//! every page how many keys remain. The store therefore caches recent counts, and derives each page's count from the
//! previous one by subtracting the keys in between. A count at a fixed revision never changes, so the cache needs no
//! invalidation and never affects a result.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use kv_client::command::KeyRange;
use parking_lot::Mutex;

use super::{Keys, bounds};

/// Each list in progress needs one cached count. A list whose count was evicted scans once more.
const MAX_CACHED_COUNTS: usize = 128;

/// A range whose bounds are longer than this is not cached, which limits the cache to about 256 KiB.
const MAX_CACHED_BOUND_BYTES: usize = 2 << 10;

/// A shorter scan is not worth evicting another count.
const MIN_CACHED_STEPS: usize = 64;

/// Recent counts, shared by the copies of a store.
///
/// Invariant (one history): copies that share a cache agree on every revision that they both have. Only the first copy
/// to commit a revision keeps the cache, because the others may commit different changes.
#[derive(Debug)]
pub(super) struct CountCache {
    newest_revision: AtomicU64,
    /// The least recently used count comes first.
    counts: Mutex<VecDeque<Arc<Count>>>,
}

#[derive(Debug)]
struct Count {
    start: Vec<u8>,
    end: Vec<u8>,
    revision: u64,
    keys: u64,
}

impl Count {
    fn covers(&self, range: KeyRange<'_>) -> bool {
        let covers_end = self.end.is_empty() || (!range.end.is_empty() && *range.end <= *self.end);
        *self.start <= *range.start && covers_end
    }

    /// The parts of the counted range before and after `inner`, whose start must not be empty.
    fn margins<'a>(&'a self, inner: KeyRange<'a>) -> impl Iterator<Item = KeyRange<'a>> {
        let before = KeyRange { start: &self.start, end: inner.start };
        let after = (!inner.end.is_empty()).then_some(KeyRange { start: inner.end, end: &self.end });
        [before].into_iter().chain(after)
    }
}

impl CountCache {
    pub(super) fn new(newest_revision: u64) -> Self {
        Self { newest_revision: newest_revision.into(), counts: Mutex::default() }
    }

    /// Returns whether the caller is the first to commit `revision`, and may therefore keep this cache.
    pub(super) fn claim(&self, revision: u64) -> bool {
        self.newest_revision.compare_exchange(revision - 1, revision, Relaxed, Relaxed).is_ok()
    }

    fn smallest_covering(&self, range: KeyRange<'_>, revision: u64) -> Option<Arc<Count>> {
        let counts = self.counts.lock();
        let covering = counts.iter().filter(|count| count.revision == revision && count.covers(range));
        covering.min_by_key(|count| count.keys).cloned()
    }

    /// Replaces the count that `new` was derived from, so that a fast list does not evict the slow ones.
    fn insert(&self, new: Count, source: Option<&Arc<Count>>) {
        let mut counts = self.counts.lock();
        counts.retain(|count| source.is_none_or(|source| !Arc::ptr_eq(count, source)));
        if counts.len() == MAX_CACHED_COUNTS {
            counts.pop_front();
        }
        counts.push_back(Arc::new(new));
    }
}

impl Keys {
    /// Counts the keys that [`range`](Self::range) would return, or returns `None` if that takes `max` steps or more.
    /// Counting is O(log n) at the newest revision.
    pub(crate) fn count(&self, range: KeyRange<'_>, after: &[u8], revision: u64, max: usize) -> Option<u64> {
        if revision == 0 {
            return Some(self.live.count(bounds(range, after)) as u64);
        }
        let start = if after >= range.start { [after, &[0]].concat() } else { range.start.to_vec() };
        let range = KeyRange { start: &start, ..range };
        let steps =
            |range: KeyRange<'_>| self.count_with_deleted(range).min(self.count_changes_after(revision));
        let scan_steps = steps(range);
        if scan_steps < MIN_CACHED_STEPS || start.len() + range.end.len() > MAX_CACHED_BOUND_BYTES {
            return (scan_steps < max).then(|| self.count_by_scan(range, revision));
        }
        let cache = self.changes.count_cache();
        let source = cache.smallest_covering(range, revision);
        let source =
            source.filter(|wider| wider.margins(range).map(steps).sum::<usize>() < scan_steps.min(max));
        let keys = match &source {
            Some(wider) => {
                wider.keys
                    - wider.margins(range).map(|margin| self.count_by_scan(margin, revision)).sum::<u64>()
            }
            None if scan_steps < max => self.count_by_scan(range, revision),
            None => return None,
        };
        let end = range.end.to_vec();
        cache.insert(Count { start, end, revision, keys }, source.as_ref());
        Some(keys)
    }

    /// Scans either the keys in the range or the changes after `revision`, whichever are fewer.
    fn count_by_scan(&self, range: KeyRange<'_>, revision: u64) -> u64 {
        if self.count_with_deleted(range) <= self.count_changes_after(revision) {
            return self.range(range, &[], revision).count() as u64;
        }
        let mut created = 0;
        let mut deleted = 0;
        for change in self.changes_from(revision + 1, &[]).filter(|change| range.contains(change.new.key())) {
            created += u64::from(change.old.is_none());
            deleted += u64::from(change.new.is_tombstone());
        }
        self.live.count(bounds(range, &[])) as u64 + deleted - created
    }
}

#[cfg(test)]
mod tests {
    use raft_core::rng::Rng;

    use super::*;

    const PAGE_KEYS: u16 = 50;

    /// Enough steps for the keys of one page, including those that did not exist at the list's revision.
    const PAGE_STEPS: usize = 2 * PAGE_KEYS as usize + 2;

    /// Creates each of the keys that is missing and deletes the others, in one revision.
    fn toggle(keys: &mut Keys, numbers: impl IntoIterator<Item = u16>) {
        let mut draft = keys.draft();
        for key in numbers.into_iter().map(u16::to_be_bytes) {
            if keys.delete(&mut draft, &key).is_none() {
                keys.put(&mut draft, &key, Some(b""), None);
            }
        }
        keys.commit(draft);
    }

    /// Revision 2 has the 1,000 even keys below 2,000. Since then, a third of all those numbers have changed.
    fn changed_keys() -> Keys {
        let mut keys = Keys::default();
        toggle(&mut keys, (0..2000).step_by(2));
        toggle(&mut keys, (0..2000).step_by(3));
        keys
    }

    fn count_from(keys: &Keys, start: u16, revision: u64, max: usize) -> Option<u64> {
        keys.count(KeyRange { start: &start.to_be_bytes(), end: &[] }, &[], revision, max)
    }

    fn cached_counts(keys: &Keys) -> usize {
        keys.changes.count_cache().counts.lock().len()
    }

    #[test]
    fn only_the_first_page_of_a_list_scans_the_changes() {
        for paging in ["by start", "by cursor", "descending"] {
            let mut keys = changed_keys();
            assert_eq!(count_from(&keys, 0, 2, PAGE_STEPS), None);
            assert_eq!(count_from(&keys, 0, 2, usize::MAX), Some(1000));
            for listed in (PAGE_KEYS..1000).step_by(PAGE_KEYS.into()) {
                toggle(&mut keys, (0..2000).step_by(listed.into()));
                let [start, last, end] =
                    [2 * listed, 2 * listed - 2, 2000 - 2 * listed].map(u16::to_be_bytes);
                let (range, after) = match paging {
                    "by start" => (KeyRange { start: &start, end: &[] }, &[][..]),
                    "by cursor" => (KeyRange { start: &[0, 0], end: &[] }, &last[..]),
                    _ => (KeyRange { start: &[0, 0], end: &end }, &[][..]),
                };
                let copy = keys.clone();
                assert_eq!(
                    copy.count(range, after, 2, PAGE_STEPS),
                    Some(1000 - u64::from(listed)),
                    "{paging}"
                );
            }
            assert!(cached_counts(&keys) <= 2, "only the last page is cheaper to count on its own");
        }
    }

    #[test]
    fn concurrent_lists_keep_their_own_counts() {
        let mut keys = changed_keys();
        toggle(&mut keys, 0..2000);
        let lists = [(1000, 2), (0, 2), (0, 3)];
        for (start, revision) in lists {
            count_from(&keys, start, revision, usize::MAX);
        }
        for page in 1..9 {
            for (start, revision) in lists {
                assert!(count_from(&keys, start + page * 2 * PAGE_KEYS, revision, PAGE_STEPS).is_some());
            }
        }
    }

    #[test]
    fn copies_that_diverge_do_not_share_counts() {
        let mut copies = vec![changed_keys(); 2];
        for (keys, added) in copies.iter_mut().zip([1, 2]) {
            toggle(keys, 3000..3000 + added);
            let revision = keys.revision();
            let expected = keys.len();
            toggle(keys, 0..2000);
            assert_eq!(count_from(keys, 0, revision, usize::MAX), Some(expected));
        }
    }

    #[test]
    fn the_cache_is_bounded() {
        let mut keys = changed_keys();
        let end = [255; MAX_CACHED_BOUND_BYTES];
        assert_eq!(keys.count(KeyRange { start: b"\0", end: &end }, &[], 2, usize::MAX), Some(1000));
        assert_eq!(cached_counts(&keys), 0);
        for _ in 0..MAX_CACHED_COUNTS + 2 {
            toggle(&mut keys, 0..MIN_CACHED_STEPS as u16);
            count_from(&keys, 0, keys.revision() - 1, usize::MAX);
        }
        assert_eq!(cached_counts(&keys), MAX_CACHED_COUNTS);
    }

    #[test]
    fn derived_counts_equal_the_number_of_listed_keys() {
        let mut rng = Rng::new(1);
        let mut keys = Keys::default();
        for _ in 0..6 {
            toggle(&mut keys, (0..400).filter(|_| rng.below(3) == 0));
        }
        for _ in 0..1000 {
            let [start, end, after] = [200, 600, 100].map(|below| match rng.below(4) {
                0 => Vec::new(),
                _ => (rng.below(below) as u16).to_be_bytes().to_vec(),
            });
            let range = KeyRange { start: &start, end: &end };
            let revision = 1 + rng.below(keys.revision());
            let listed = keys.range(range, &after, revision).count() as u64;
            assert_eq!(keys.count(range, &after, revision, usize::MAX), Some(listed));
        }
    }
}
