//! Reads the applied state.

use std::cell::Cell;

use bytes::Bytes;
use kv_client::command::{KeyMeta, KeyRange, MAX_PAGE_BYTES, MAX_PAGE_KEYS, Order, RangeQuery, SortBy};

use super::Store;
use super::keys::{Keys, Version};

/// The number of visited keys at which [`Store::quick_range`] stops and returns `None`.
const QUICK_KEYS: usize = 1000;

/// The maximum size of a page.
#[derive(Clone, Copy)]
struct PageSize {
    keys: u32,
    bytes: usize,
}

const PAGE: PageSize = PageSize { keys: MAX_PAGE_KEYS, bytes: MAX_PAGE_BYTES };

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
    /// The number of all keys from the start of the page to the end of the range. The value is 0 if
    /// the query does not request this number. If the page is not in ascending order of the keys,
    /// the value is the number of all keys in the range.
    pub total: u64,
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
    /// keys by revision, or counts the keys at an earlier revision.
    #[must_use]
    pub fn range(&self, query: &RangeQuery) -> Page {
        self.state.keys.page(query)
    }

    /// Returns the keys of a query in the requested order. Ignores `query.limit` and the size
    /// limits of a page.
    #[must_use]
    pub fn keys_in_order(&self, query: &RangeQuery) -> Vec<Bytes> {
        let range = KeyRange { start: &query.start, end: &query.end };
        let keys = self.state.keys.range(range, &[], query.revision);
        let mut matching: Vec<_> = keys.filter(|version| query.bounds.admit(&version.meta())).collect();
        sort(&mut matching, query.order);
        matching.into_iter().map(|version| Bytes::copy_from_slice(version.key())).collect()
    }

    /// Like [`range`](Self::range), but returns `None` if the query must visit a thousand keys or
    /// more, or compare values. The caller then reads a clone of the store on another thread, so that
    /// writes can continue during the read.
    #[must_use]
    pub fn quick_range(&self, query: &RangeQuery) -> Option<Page> {
        if query.order.by == SortBy::Value {
            return None;
        }
        self.state.keys.page_within(query, QUICK_KEYS, PAGE)
    }
}

impl Keys {
    pub(super) fn page(&self, query: &RangeQuery) -> Page {
        self.page_within(query, usize::MAX, PAGE).expect("the number of keys is less than the limit")
    }

    /// Like [`page`](Self::page), but the page has any number of keys, and at most `bytes` bytes.
    pub(super) fn whole_range(&self, query: &RangeQuery, bytes: usize) -> Page {
        let size = PageSize { keys: u32::MAX, bytes };
        self.page_within(query, usize::MAX, size).expect("the number of keys is less than the limit")
    }

    /// Reads one page. Returns `None` if the query must visit `most` keys or more.
    fn page_within(&self, query: &RangeQuery, most: usize, size: PageSize) -> Option<Page> {
        let left = Cell::new(most);
        let range = KeyRange { start: &query.start, end: &query.end };
        let is_sorted = query.order == Order::default();
        let after = if is_sorted { &query.after[..] } else { &[] };
        let total = if query.total { self.count(range, after, query.revision, most)? } else { 0 };
        let may_visit = |_: &Option<&Version>| {
            left.set(left.get().saturating_sub(1));
            left.get() > 0
        };
        let matches = |version: &&Version| query.bounds.admit(&version.meta());
        let ascending = || self.visited(range, after, query.revision).take_while(may_visit).flatten();
        let page = if is_sorted {
            fill(&mut ascending().filter(matches), query, size)
        } else if query.order.by == SortBy::Key {
            let descending = self.descending(range, &query.after, query.revision);
            fill(&mut descending.take_while(may_visit).flatten().filter(matches), query, size)
        } else {
            let mut all: Vec<_> = ascending().filter(matches).collect();
            sort(&mut all, query.order);
            let first = match &query.after[..] {
                [] => 0,
                after => all.iter().take_while(|version| version.key() != after).count() + 1,
            };
            fill(&mut all.into_iter().skip(first), query, size)
        };
        (left.get() > 0).then_some(Page { total, ..page })
    }
}

/// Creates a page from the next keys, up to the limits for the number of keys and the size of a
/// page.
fn fill<'a>(keys: &mut impl Iterator<Item = &'a Version>, query: &RangeQuery, size: PageSize) -> Page {
    let mut page = Page::default();
    let limit = if query.limit == 0 { size.keys } else { query.limit.min(size.keys) };
    for version in keys {
        let mut record = version.pair();
        if query.keys_only {
            record.value = &[];
        }
        let full = page.records.len() + record.encoded_len() > size.bytes;
        if page.count == limit || (full && page.count > 0) {
            page.more = true;
            break;
        }
        record.encode(&mut page.records);
        page.count += 1;
    }
    page
}

/// Sorts keys by the property in `order`. The keys must be in ascending order before this call.
/// Keys with equal properties stay in ascending order.
fn sort(keys: &mut [&Version], order: Order) {
    let property = |of: fn(KeyMeta) -> u64| {
        move |left: &Version, right: &Version| of(left.meta()).cmp(&of(right.meta()))
    };
    keys.sort_by(|left, right| {
        let ascending = match order.by {
            SortBy::Key => left.key().cmp(right.key()),
            SortBy::Version => property(|meta| meta.version)(left, right),
            SortBy::CreateRevision => property(|meta| meta.create_revision)(left, right),
            SortBy::ModRevision => property(|meta| meta.mod_revision)(left, right),
            SortBy::Value => left.value().cmp(right.value()),
        };
        if order.descending { ascending.reverse() } else { ascending }
    });
}
