//! Tests that the store's cost estimates account for all the work of a command or a read. The estimates decide whether
//! the work moves to a background thread. A *quick* read visits fewer than 1000 keys, and a *tiny* read at most 64.

use kv_client::command::{Deadline, KeyValues, Order, Put, Query, RangeQuery, SortBy};
use raft_core::state_machine::LONG_COST;

use super::*;
use crate::{MAX_SESSIONS, Sorted};

fn store_with_keys(count: u16, value: impl Fn(u16) -> Vec<u8>) -> Store {
    let mut store = Store::new();
    (0..count).for_each(|number| _ = apply(&mut store, &put(&number.to_be_bytes(), &value(number))));
    store
}

fn cost(store: &Store, command: Command<'_>) -> u64 {
    next_block(store, &[command]).entries().map(|entry| store.cost(&entry)).sum()
}

fn query(by: SortBy, descending: bool, limit: u32) -> RangeQuery {
    RangeQuery { order: Order { by, descending }, limit, ..RangeQuery::default() }
}

fn read(query: &RangeQuery) -> Operation<'static> {
    Operation::Read(Query::Range(query.clone()))
}

#[test]
fn only_a_range_sorted_by_key_stops_at_its_limit() {
    let store = store_with_keys(2000, |_| Vec::new());
    for (query, visits) in [
        (query(SortBy::Key, false, 64), 64),
        (query(SortBy::Key, true, 64), 64),
        (query(SortBy::Key, false, 65), 65),
        (query(SortBy::Key, false, 0), 2000),
        (query(SortBy::Version, false, 1), 2000),
        (RangeQuery { revision: 2, ..query(SortBy::Key, true, 1) }, 2000),
    ] {
        let transaction = Transaction::of(read(&query));
        assert_eq!(store.tiny_range(&query), (visits <= 64).then(|| store.range(&query)), "{query:?}");
        assert_eq!(store.tiny_read(&transaction).is_some(), visits <= 64, "{query:?}");
        assert_eq!(store.quick_read(&transaction).is_some(), visits < 1000, "{query:?}");
        assert_eq!(store.visits(&transaction.then(Operation::delete(b"k")).or_else(read(&query))), visits);
    }
}

#[test]
fn large_values_add_cost_if_a_read_returns_or_compares_them() {
    let store = store_with_keys(4, |number| vec![0; if number == 3 { 40 << 10 } else { 0 }]);
    for (descending, keys_only, is_tiny) in [(false, false, true), (true, false, false), (true, true, true)] {
        let query = RangeQuery { keys_only, ..query(SortBy::Key, descending, 3) };
        assert_eq!(store.tiny_range(&query).is_some(), is_tiny);
        assert_eq!(store.tiny_read(&Transaction::of(read(&query))).is_some(), is_tiny);
    }
    assert_eq!(store.visits(&Transaction::of(read(&query(SortBy::Value, false, 1)))), 44);
}

#[test]
fn sorted_pages_are_contiguous_and_break_ties_by_key() {
    let store = store_with_keys(100, |number| vec![(number * 5 % 7) as u8]);
    let mut expected: Vec<_> = store.keys().collect();
    expected.sort_by(|left, right| right.value.cmp(left.value));
    let mut query = query(SortBy::Value, true, 9);
    for expected in expected.chunks(9) {
        let (page, sorted): (_, Sorted) = (store.range(&query), store.sorted(&query, 9));
        assert!(KeyValues::new(&page.records).map(Result::unwrap).eq(expected.iter().copied()));
        assert!((0..).map_while(|at| sorted.get(at)).eq(expected.iter().copied()));
        assert_eq!(
            (sorted.len(), sorted.has_more(), page.more),
            (expected.len(), page.more, expected.len() == 9)
        );
        query.after = expected.last().unwrap().key.to_vec();
    }
}

#[test]
fn the_cost_of_a_transaction_includes_the_reads_of_its_own_writes() {
    let (store, value) = (Store::new(), vec![0; 100 << 10]);
    let then = [vec![Operation::put(b"k", &value)], vec![Operation::get(b"k"); 10]].concat();
    assert!(cost(&store, Command::Transaction(Transaction { then, ..Transaction::default() })) >= LONG_COST);
    assert_eq!(
        cost(&store, single_op(read(&RangeQuery::default()))),
        2,
        "an empty range costs more than 1, because earlier entries can add keys to it"
    );
    assert_eq!(cost(&store, put(b"k", b"")), 1);
}

#[test]
fn the_cost_of_a_put_includes_hashing_a_large_old_value() {
    assert!(cost(&store_with_keys(17, |_| vec![0; 1 << 20]), put(&[0, 0], b"")) > 100);
}

#[test]
fn commands_that_scan_large_collections_are_expensive() {
    let mut store = store_with_keys(1000, |_| Vec::new());
    let add_role = |name: u64| Command::ChangeAccess {
        secret: Box::new([0; 32]),
        change: Box::new(AccessChange::AddRole { name: name.to_string() }),
    };
    (0..100).for_each(|name| _ = apply(&mut store, &add_role(name)));
    apply_all(&mut store, &vec![Entry::command(None, 0, &Command::OpenSession); MAX_SESSIONS as usize]);
    let next = store.stats().applied_index.0 + 2001;
    (next..next + 2000).for_each(|lease| _ = apply(&mut store, &Command::GrantLease { lease, ttl_ms: 1000 }));
    let grant = Command::GrantLease { lease: 0, ttl_ms: 1000 };
    for (command, min_cost) in [
        (add_role(100), 100),
        (Command::OpenSession, 100),
        (Command::EndSessions { idle_since: 1 }, LONG_COST),
        (Command::SkipRevisions { to: 5000 }, LONG_COST),
        (
            Command::SetDeadlines { term: 1, deadlines: vec![Deadline { lease: 1, granted: 1, at: 0 }; 500] },
            500,
        ),
        (Command::ExpireLeases { term: 1, leases: vec![(next, 1); 200] }, 200),
        (grant.clone(), LONG_COST),
    ] {
        assert!(cost(&store, command.clone()) >= min_cost, "{command:?}");
    }
    assert_eq!(apply(&mut store, &grant), Outcome::LeaseGranted { lease: next + 2000 });
}

#[test]
fn an_entry_frees_only_as_many_compacted_changes_as_its_cost_allows() {
    let (mut store, compact) =
        (store_with_keys(10_000, |_| Vec::new()), Command::Compact { revision: 10_001 });
    let mut remaining = 10_000;
    for (command, is_slow, freed) in
        [(&compact, false, 1024), (&put(b"k", b""), false, 3), (&compact, true, 8192)]
    {
        assert_eq!(cost(&store, command.clone()) >= LONG_COST, is_slow);
        apply(&mut store, command);
        remaining -= freed;
        assert_eq!(store.state.keys.count_compacted(), remaining);
    }
    assert!(std::sync::Arc::ptr_eq(&store.checkpoints, &store.clone().checkpoints));
}

#[test]
fn leases_and_their_keys_can_be_listed_from_a_cursor() {
    let mut store = Store::new();
    for (key, lease) in [(b"a", 2), (b"b", 2), (b"c", 1), (b"d", 2), (b"e", 3)] {
        apply(&mut store, &Command::GrantLease { lease, ttl_ms: 1000 });
        apply(
            &mut store,
            &single_op(Operation::Put(Put { key, value: Some(b""), lease: Some(lease), previous: false })),
        );
    }
    assert!(store.leases_from(2).map(|lease| lease.id).eq([2, 3]));
    assert!(store.keys_of_lease_after(2, b"a").eq([b"b", b"d"]));
    assert_eq!([1, 2, 4].map(|lease| store.count_keys_of_lease(lease)), [1, 3, 0]);
}
