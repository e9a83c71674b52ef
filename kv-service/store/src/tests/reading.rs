use std::collections::BTreeMap;

use kv_client::command::{
    KeyRange, KeyValues, MAX_KEY_BYTES, MAX_PAGE_BYTES, MAX_VALUE_BYTES, Order, Query, RangeQuery, SortBy,
    prefix_end,
};
use proptest::prelude::*;

use super::*;

/// Returns the keys of one page, and whether the range contains more keys.
fn page(store: &Store, query: &RangeQuery) -> (Vec<Vec<u8>>, bool) {
    let page = store.range(query);
    let keys: Vec<_> = KeyValues::new(&page.records).map(|record| record.unwrap().key.to_vec()).collect();
    assert_eq!(keys.len(), page.count as usize);
    (keys, page.more)
}

fn store_with_keys(keys: &[&[u8]]) -> Store {
    let mut store = Store::new();
    for key in keys {
        apply(&mut store, &put(key, b"value"));
    }
    store
}

#[test]
fn later_writes_do_not_change_a_value_that_was_read() {
    let mut store = store_with_keys(&[b"k"]);
    let found = store.get(b"k").unwrap();
    apply(&mut store, &put(b"k", b"other"));
    assert_eq!(found.value, b"value"[..]);
    assert_eq!(store.get(b"absent"), None);
    apply(&mut store, &put(b"k", b""));
    assert_eq!(store.get(b"k").unwrap().value, b""[..]);
}

#[test]
fn pages_end_at_the_limit_and_continue_after_their_last_key() {
    let store = store_with_keys(&[b"a", b"b", b"c", b"d"]);
    let query = |after: &[u8]| RangeQuery { after: after.to_vec(), limit: 2, ..RangeQuery::default() };
    assert_eq!(page(&store, &query(b"")), (vec![b"a".to_vec(), b"b".to_vec()], true));
    assert_eq!(page(&store, &query(b"b")), (vec![b"c".to_vec(), b"d".to_vec()], false));
    assert_eq!(page(&store, &query(b"d")), (vec![], false));
}

#[test]
fn pages_have_a_maximum_size_but_at_least_one_record() {
    let mut store = Store::new();
    let half = vec![0; MAX_PAGE_BYTES / 2];
    let largest = vec![0; MAX_VALUE_BYTES];
    let long_key = vec![b'k'; MAX_KEY_BYTES];
    for (key, value) in [(&b"a"[..], &half), (b"b", &half), (&long_key, &largest), (b"z", &half)] {
        apply(&mut store, &put(key, value));
    }
    let after = |after: &[u8]| page(&store, &RangeQuery { after: after.to_vec(), ..RangeQuery::default() });
    assert_eq!(after(b""), (vec![b"a".to_vec()], true));
    assert_eq!(after(b"a"), (vec![b"b".to_vec()], true));
    assert_eq!(after(b"b"), (vec![long_key.clone()], true));
    assert_eq!(after(&long_key), (vec![b"z".to_vec()], false));
    let keys_only = RangeQuery { keys_only: true, ..RangeQuery::default() };
    assert_eq!(page(&store, &keys_only).0.len(), 4);
}

#[test]
fn a_page_contains_values_unless_only_keys_are_requested() {
    let store = store_with_keys(&[b"k"]);
    for keys_only in [false, true] {
        let page = store.range(&RangeQuery { keys_only, ..RangeQuery::default() });
        let record = KeyValues::new(&page.records).next().unwrap().unwrap();
        assert_eq!((record.key, record.meta), (&b"k"[..], store.get(b"k").unwrap().meta));
        assert_eq!(record.value, if keys_only { &b""[..] } else { b"value" });
    }
}

#[test]
fn all_keys_with_a_prefix_form_a_range() {
    let store = store_with_keys(&[b"a", b"a\xff", b"a\xff\xff", b"b"]);
    let prefix = |prefix: &[u8]| {
        let query = RangeQuery { start: prefix.to_vec(), end: prefix_end(prefix), ..RangeQuery::default() };
        page(&store, &query).0.len()
    };
    assert_eq!((prefix(b""), prefix(b"a"), prefix(b"a\xff"), prefix(b"b\xff")), (4, 3, 2, 0));
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    // A node of the tree stores a shared prefix of up to 32 bytes without an allocation, so some
    // keys have lengths around that limit.
    prop_oneof![
        3 => prop::collection::vec(0u8..4, 1..4),
        1 => prop::collection::vec(0u8..2, 28..34),
    ]
}

proptest! {
    #[test]
    fn ranges_contain_the_same_keys_as_in_a_simple_map(
        keys in prop::collection::vec(key(), 0..200),
        start in prop_oneof![Just(vec![]), key()],
        end in prop_oneof![Just(vec![]), key()],
        after in prop_oneof![Just(vec![]), key()],
        limit in 0u32..50,
    ) {
        let keys: Vec<_> = keys.iter().map(Vec::as_slice).collect();
        let store = store_with_keys(&keys);
        let model: BTreeMap<_, ()> = keys.iter().map(|&key| (key, ())).collect();
        let range = KeyRange { start: &start, end: &end };
        let expected: Vec<_> =
            model.keys().filter(|key| range.contains(key) && (after.is_empty() || **key > &after[..])).collect();
        let query = RangeQuery { start: start.clone(), end: end.clone(), after, limit, ..RangeQuery::default() };
        let (found, more) = page(&store, &query);
        let count = if limit == 0 { expected.len() } else { expected.len().min(limit as usize) };
        prop_assert_eq!(more, count < expected.len());
        prop_assert!(found.iter().eq(expected[..count].iter().copied().copied()));
    }
}

#[test]
fn a_descending_page_continues_after_a_key_that_does_not_exist() {
    let order = Order { by: SortBy::Key, descending: true };
    let query = RangeQuery { after: b"c".to_vec(), order, ..RangeQuery::default() };
    assert_eq!(page(&store_with_keys(&[b"a", b"b", b"d"]), &query).0, [b"b", b"a"]);
}

#[test]
fn the_last_key_of_a_large_range_is_a_quick_read() {
    let mut store = Store::new();
    for number in 0..2_000_u16 {
        apply(&mut store, &put(&number.to_be_bytes(), b""));
    }
    let order = Order { by: SortBy::Key, descending: true };
    let query = RangeQuery { limit: 1, order, ..RangeQuery::default() };
    assert!(store.quick_range(&query).is_some());
    assert_eq!(page(&store, &query).0, [1_999_u16.to_be_bytes()]);
}

#[test]
fn sorting_large_values_is_not_a_quick_read() {
    let mut store = Store::new();
    for key in [b"a", b"b"] {
        apply(&mut store, &put(key, &vec![0; MAX_VALUE_BYTES]));
    }
    let order = Order { by: SortBy::Value, descending: false };
    let query = RangeQuery { keys_only: true, order, ..RangeQuery::default() };
    assert_eq!(store.quick_range(&query), None);
    assert_eq!(store.quick_read(&Transaction::of(Operation::Read(Query::Range(query)))), None);
}

#[test]
fn a_restored_store_knows_the_size_of_each_part_of_its_history() {
    let store = restored(&snapshot(&store_with_keys(&[b"a", b"b", b"c", b"d"])));
    let all = store.stats().history_bytes;
    assert_eq!([all, all - 1, all / 2, 0].map(|bytes| store.oldest_revision_within(bytes)), [1, 2, 3, 5]);
}
