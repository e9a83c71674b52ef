//! Point and range reads of the store, with paging and sorting. The `quick_` and `tiny_` variants give up on expensive
//! queries, so that the caller can move them to another thread.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::Bytes;
use kv_client::command::{
    KeyMeta, KeyRange, KeyValue, MAX_PAGE_BYTES, MAX_PAGE_KEYS, Order, RangeQuery, SortBy,
};

use super::Store;
use super::keys::{Keys, Version};

/// The number of visited keys at which [`Store::quick_range`] stops and returns `None`.
pub const QUICK_KEYS: usize = 1000;

/// Key and byte limits for a *tiny* read, which is cheaper to run inline than to hand off to another thread.
pub(super) const TINY_KEYS: usize = 64;
pub(super) const TINY_BYTES: usize = 32 << 10;

/// The maximum size of a page.
#[derive(Clone, Copy)]
struct PageSize {
    keys: u32,
    bytes: usize,
    /// Whether the page includes the record that exceeds `bytes`.
    overshoots: bool,
    /// The read returns `None` if the page would exceed this many bytes.
    hard_limit_bytes: usize,
    /// The bytes to allocate in advance.
    capacity: usize,
}

impl PageSize {
    fn limit(self, query: &RangeQuery) -> u32 {
        if query.limit == 0 { self.keys } else { query.limit.min(self.keys) }
    }
}

const DEFAULT_PAGE_SIZE: PageSize = PageSize {
    keys: MAX_PAGE_KEYS,
    bytes: MAX_PAGE_BYTES,
    overshoots: false,
    hard_limit_bytes: usize::MAX,
    capacity: 0,
};

/// The value and metadata of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The metadata of the key.
    pub meta: KeyMeta,
    /// The value, which shares the memory of the store.
    pub value: Bytes,
}

/// One page of the keys in a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The records in the format of [`KeyValue`](kv_client::command::KeyValue), in the requested
    /// order.
    pub records: Vec<u8>,
    /// The number of records in the page.
    pub count: u32,
    /// Whether the range contains more keys after this page.
    pub more: bool,
    /// The number of keys from the start of the page to the end of the range, or 0 if the query did not ask for a total.
    /// For any order other than ascending by key, the whole range is counted.
    pub total: u64,
}

/// The size of a list of records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Length {
    pub bytes: usize,
    pub records: usize,
}

impl Length {
    /// Measures `records`, stopping once the total exceeds `max` bytes.
    pub(super) fn measure<'a>(records: impl IntoIterator<Item = KeyValue<'a>>, max: usize) -> Self {
        let mut length = Self::default();
        for record in records {
            if length.bytes > max {
                break;
            }
            length.bytes += record.encoded_len();
            length.records += 1;
        }
        length
    }
}

/// The first keys of a range, in the query's sort order. Each key costs 8 bytes, because its data is shared with the
/// store.
#[derive(Debug)]
pub struct Sorted {
    versions: Box<[Version]>,
    more: bool,
}

impl Sorted {
    pub const fn len(&self) -> usize {
        self.versions.len()
    }

    pub const fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    /// Whether more keys match the query.
    pub const fn has_more(&self) -> bool {
        self.more
    }

    pub fn get(&self, at: usize) -> Option<KeyValue<'_>> {
        self.versions.get(at).map(Version::pair)
    }

    /// The records from position `first` on, as `query` selects them.
    pub fn records<'a>(&'a self, query: &'a RangeQuery, first: usize) -> impl Iterator<Item = KeyValue<'a>> {
        self.versions[first..].iter().map(|version| record(version, query))
    }
}

impl Store {
    /// Returns the value of `key` in O(log n), without copying it.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Found> {
        self.get_at(key, 0)
    }

    /// Returns the value of `key` at a readable revision, without copying it. The revision 0 means
    /// the newest revision.
    #[must_use]
    pub fn get_at(&self, key: &[u8], revision: u64) -> Option<Found> {
        let version = self.state.keys.get_at(key, revision)?;
        Some(Found { meta: version.meta(), value: version.shared_value() })
    }

    /// Returns one page of a range, at the revision of `query`. That revision must be neither
    /// compacted nor in the future. The page contains as many keys as
    /// `query`, [`MAX_PAGE_KEYS`] and [`MAX_PAGE_BYTES`] allow, but at least one if the range is
    /// not empty. A query normally takes O(log n + k) for n keys in the store and k keys in the
    /// page. A query takes longer if it requests an order other than ascending by key, filters the
    /// keys by revision, or is the first of a list to count the keys at an earlier revision.
    #[must_use]
    pub fn range(&self, query: &RangeQuery) -> Page {
        self.state.keys.page(query)
    }

    /// Counts the keys in the query's range at the newest revision, in O(log n).
    pub fn count_current(&self, query: &RangeQuery) -> u64 {
        self.state.keys.count_visited(range_of(query), 0).0
    }

    /// Passes the records of a query in key order to `visit`, until it breaks. Ignores `query.limit`. Returns `None` if the
    /// query must visit `max` keys or more.
    pub fn visit_range<'a>(
        &'a self,
        query: &'a RangeQuery,
        max: usize,
        visit: impl FnMut(KeyValue<'a>) -> ControlFlow<()>,
    ) -> Option<ControlFlow<()>> {
        self.state.keys.scan_within(query, max, |versions| {
            versions.map(|version| record(version, query)).try_for_each(visit)
        })
    }

    /// Returns the keys of a query in the requested order. Ignores `query.limit` and the size
    /// limits of a page.
    #[must_use]
    pub fn keys_in_order(&self, query: &RangeQuery) -> Vec<Bytes> {
        let query = RangeQuery { after: Vec::new(), ..query.clone() };
        let matching = self.state.keys.first_in_order(&query, usize::MAX);
        matching.into_iter().map(|version| Bytes::copy_from_slice(version.key())).collect()
    }

    /// Returns the first `limit` keys of a query in the requested order, with their values. Ignores `query.limit`
    /// and the size limits of a page. Needs O(`limit`) memory.
    pub fn sorted(&self, query: &RangeQuery, limit: usize) -> Sorted {
        let found = self.state.keys.first_in_order(query, limit.saturating_add(1));
        Sorted { more: found.len() > limit, versions: found.into_iter().take(limit).cloned().collect() }
    }

    /// Like [`quick_range`](Self::quick_range), but returns `None` if the query exceeds `TINY_KEYS` or
    /// `TINY_BYTES`.
    pub fn tiny_range(&self, query: &RangeQuery) -> Option<Page> {
        if query.order.by == SortBy::Value {
            return None;
        }
        // Allow for the one-key lookahead at the end of a page.
        self.state.keys.page_within(
            query,
            TINY_KEYS + 2,
            PageSize { hard_limit_bytes: TINY_BYTES, ..DEFAULT_PAGE_SIZE },
        )
    }

    /// Like [`range`](Self::range), but returns `None` if the query must visit a thousand keys or
    /// more, or compare values. The caller then reads a clone of the store on another thread, so that
    /// writes can continue during the read.
    #[must_use]
    pub fn quick_range(&self, query: &RangeQuery) -> Option<Page> {
        if query.order.by == SortBy::Value {
            return None;
        }
        self.state.keys.page_within(query, QUICK_KEYS, DEFAULT_PAGE_SIZE)
    }
}

impl Keys {
    pub(super) fn page(&self, query: &RangeQuery) -> Page {
        self.page_within(query, usize::MAX, DEFAULT_PAGE_SIZE)
            .expect("the number of keys is less than the limit")
    }

    /// Like [`page`](Self::page), but with no cap on the key count. The page ends with the first record that takes its
    /// size above `bytes`. `capacity` is the page's size, or 0 if that is unknown.
    pub(super) fn unpaged_range(&self, query: &RangeQuery, bytes: usize, capacity: usize) -> Page {
        let size = PageSize { keys: u32::MAX, bytes, overshoots: true, capacity, ..DEFAULT_PAGE_SIZE };
        self.page_within(query, usize::MAX, size).expect("the number of keys is less than the limit")
    }

    /// Measures the result of [`unpaged_range`](Self::unpaged_range) without building it.
    pub(super) fn unpaged_length(&self, query: &RangeQuery, bytes: usize) -> Length {
        let limit = if query.limit == 0 { u32::MAX } else { query.limit } as usize;
        if query.order.by == SortBy::Key {
            let matching =
                self.scan_by_key(query).flatten().filter(|version| query.bounds.admit(&version.meta()));
            return Length::measure(matching.take(limit).map(|version| record(version, query)), bytes);
        }
        Length::measure(
            self.first_in_order(query, limit).into_iter().map(|version| record(version, query)),
            bytes,
        )
    }

    /// Reads one page. Returns `None` if the query must visit `max` keys or more.
    fn page_within(&self, query: &RangeQuery, max: usize, size: PageSize) -> Option<Page> {
        let range = range_of(query);
        let after = if query.order == Order::default() { &query.after[..] } else { &[] };
        let total = if query.total { self.count(range, after, query.revision, max)? } else { 0 };
        let page = if query.order.by == SortBy::Key {
            self.scan_within(query, max, |matching| fill_page(matching, query, size))?
        } else {
            let (live, deleted) = self.count_visited(range, query.revision);
            if live + deleted >= max as u64 {
                return None;
            }
            let count = (size.limit(query) as usize).saturating_add(1);
            fill_page(self.first_in_order(query, count).into_iter(), query, size)
        };
        Some(Page { total, ..page? })
    }

    /// Passes the matching keys in key order to `read`. Returns `None` if that visits `max` keys or more.
    fn scan_within<'a, T>(
        &'a self,
        query: &'a RangeQuery,
        max: usize,
        read: impl FnOnce(&mut dyn Iterator<Item = &'a Version>) -> T,
    ) -> Option<T> {
        let mut visits_left = max;
        let may_visit = |_: &Option<&Version>| {
            visits_left = visits_left.saturating_sub(1);
            visits_left > 0
        };
        let existing = self.scan_by_key(query).take_while(may_visit).flatten();
        let result = read(&mut existing.filter(|version| query.bounds.admit(&version.meta())));
        (visits_left > 0).then_some(result)
    }

    /// Scans the query's range in ascending or descending key order. Yields `None` for each visited key that did not
    /// exist at the query's revision.
    pub(super) fn scan_by_key<'a>(
        &'a self,
        query: &'a RangeQuery,
    ) -> impl Iterator<Item = Option<&'a Version>> {
        let (range, RangeQuery { after, revision, order, .. }) = (range_of(query), query);
        let mut ascending = (!order.descending).then(|| self.scan(range, after, *revision));
        let mut descending = order.descending.then(|| self.scan_descending(range, after, *revision));
        std::iter::from_fn(move || match &mut ascending {
            Some(ascending) => ascending.next(),
            None => descending.as_mut()?.next(),
        })
    }

    /// Returns the first `count` matching keys in the query's sort order. `count` must be at least 1.
    fn first_in_order<'a>(&'a self, query: &'a RangeQuery, count: usize) -> Vec<&'a Version> {
        let matches = |version: &&Version| query.bounds.admit(&version.meta());
        if query.order.by == SortBy::Key {
            return self.scan_by_key(query).flatten().filter(matches).take(count).collect();
        }
        let order = |left: &&Version, right: &&Version| compare(left, right, query.order);
        let matching = self.range(range_of(query), &[], query.revision).filter(matches);
        if query.after.is_empty() {
            return k_smallest(matching, count, order);
        }
        let last = self.get_at(&query.after, query.revision).filter(matches);
        match last.filter(|last| range_of(query).contains(last.key())) {
            Some(last) => k_smallest(matching.filter(|version| order(version, &last).is_gt()), count, order),
            None => Vec::new(),
        }
    }
}

pub(super) fn range_of(query: &RangeQuery) -> KeyRange<'_> {
    KeyRange { start: &query.start, end: &query.end }
}

fn record<'a>(version: &'a Version, query: &RangeQuery) -> KeyValue<'a> {
    let pair = version.pair();
    if query.keys_only { KeyValue { value: &[], ..pair } } else { pair }
}

/// Fills a page from `keys`, up to the key count and byte limits.
fn fill_page<'a>(
    keys: impl Iterator<Item = &'a Version>,
    query: &RangeQuery,
    size: PageSize,
) -> Option<Page> {
    let mut page = Page { records: Vec::with_capacity(size.capacity), ..Page::default() };
    let limit = size.limit(query);
    for version in keys {
        let record = record(version, query);
        let bytes = page.records.len() + record.encoded_len();
        let counted = if size.overshoots { page.records.len() } else { bytes };
        if page.count == limit || (counted > size.bytes && page.count > 0) {
            page.more = true;
            break;
        }
        if bytes > size.hard_limit_bytes {
            return None;
        }
        record.encode(&mut page.records);
        page.count += 1;
    }
    Some(page)
}

/// Compares versions by the sort field in `order`, breaking ties by ascending key.
fn compare(left: &Version, right: &Version, order: Order) -> Ordering {
    let ascending = match order.by {
        SortBy::Key => left.key().cmp(right.key()),
        SortBy::Version => left.meta().version.cmp(&right.meta().version),
        SortBy::CreateRevision => left.meta().create_revision.cmp(&right.meta().create_revision),
        SortBy::ModRevision => left.revision().cmp(&right.revision()),
        SortBy::Value => left.value().cmp(right.value()),
    };
    (if order.descending { ascending.reverse() } else { ascending }).then_with(|| left.key().cmp(right.key()))
}

/// Returns the `count` smallest of n items in ascending order. `count` must be at least 1. Takes O(n + `count` log
/// `count`) and buffers at most 2 * `count` items.
fn k_smallest<T: Copy>(
    items: impl Iterator<Item = T>,
    count: usize,
    order: impl Fn(&T, &T) -> Ordering,
) -> Vec<T> {
    let (mut candidates, mut cutoff) = (Vec::new(), None);
    for item in items {
        if cutoff.is_none_or(|cutoff| order(&item, &cutoff).is_lt()) {
            candidates.push(item);
        }
        if candidates.len() / 2 == count {
            cutoff = Some(*candidates.select_nth_unstable_by(count - 1, &order).1);
            candidates.truncate(count);
        }
    }
    candidates.sort_unstable_by(order);
    candidates.truncate(count);
    candidates
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn k_smallest_needs_few_comparisons_and_little_memory() {
        let comparisons = Cell::new(0);
        let found = k_smallest((1..=10_000).map(|number| number * 7919 % 10_000), 3, |left: &u32, right| {
            comparisons.set(comparisons.get() + 1);
            left.cmp(right)
        });
        assert_eq!(found, [0, 1, 2]);
        assert!(comparisons.get() < 11_000 && found.capacity() <= 8);
    }
}
