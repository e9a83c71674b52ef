//! Behaviour introduced in cluster version 3: alarms, watch events in execution order, and *wide* transactions, which
//! may change a key several times.

use std::collections::BTreeMap;

use kv_client::command::{
    ChangeRecords, Command, Delete, Envelope, KeyMeta, KeyRange, KeyValue, KeyValues, Keys, Operation,
    Outcome, Put, RangeQuery, Transaction,
};
use kv_client::protocol::WatchQuery;
use raft_core::block::EntryKind;
use raft_core::rng::Rng;
use raft_core::types::LogIndex;

use super::{Entry, apply, apply_entry, restored, snapshot, store_of_version_2};
use crate::{Alarm, AlarmCommand, AlarmKind, Builder, Store};

/// The revision and the key of a change, and whether it is a deletion.
type Event = (u64, Vec<u8>, bool);

fn store_of_version_3() -> Store {
    Builder::new(0, crate::Keep::Everything).finish(LogIndex(0)).store
}

fn apply_encoded(store: &mut Store, encode: impl FnOnce(&mut Vec<u8>)) -> Outcome {
    let mut payload = Envelope::default().to_bytes().to_vec();
    encode(&mut payload);
    apply_entry(store, Entry { kind: EntryKind::Normal, payload }).outcome
}

fn run(store: &mut Store, then: Vec<Operation<'_>>) -> Outcome {
    let command = Command::Transaction(Transaction { then, ..Transaction::default() });
    apply_encoded(store, |out| command.encode_wide(out).unwrap())
}

fn delete<'a>(start: &'a [u8], end: &'a [u8]) -> Operation<'a> {
    Operation::Delete(Delete { keys: Keys::Range(KeyRange { start, end }), previous: false })
}

fn decoded(records: &[u8]) -> impl Iterator<Item = Event> {
    let changes = ChangeRecords::new(records).map(Result::unwrap);
    changes.map(|change| (change.new.meta.mod_revision, change.new.key.to_vec(), change.is_deletion()))
}

/// Returns the events that an etcd watch gets from `revision` on. Asserts that a restored snapshot yields the same.
fn events(store: &Store, revision: u64) -> Vec<Event> {
    let copy = restored(&snapshot(store));
    // A snapshot omits the values that its oldest revision replaced.
    let readable_bytes =
        |store: &Store| store.stats().history_bytes - store.state.keys.oldest_revision_bytes();
    assert_eq!(readable_bytes(&copy), readable_bytes(store));
    let [from_store, from_snapshot] = [store.feed(), copy.feed()].map(|feed| {
        let mut query = WatchQuery { revision, previous: true, ..WatchQuery::default() };
        let (mut records, mut visited) = (Vec::new(), 0);
        while query.revision <= feed.revision() {
            let events = feed.events(&query, visited, store.stats().oldest_revision).unwrap();
            records.extend(events.records);
            (query.revision, visited) = (events.next, events.visited);
        }
        records
    });
    assert!(from_store == from_snapshot, "a snapshot keeps the events");
    decoded(&from_store).collect()
}

#[test]
fn random_transactions_that_repeat_keys_keep_their_order_and_their_history() {
    const KEYS: [&[u8]; 6] = [b"a", b"b", b"c", b"d", b"e", b"f"];
    let (mut rng, mut store, mut keys) = (Rng::new(3), store_of_version_3(), BTreeMap::new());
    let (mut expected, mut states) = (Vec::<Event>::new(), BTreeMap::new());
    for _ in 0..200 {
        let (revision, mut operations) = (store.stats().revision + 1, Vec::new());
        for _ in 0..rng.below(7) {
            let [key, other] = [(); 2].map(|()| KEYS[rng.below(6) as usize]);
            if rng.below(3) > 0 {
                operations.push(Operation::put(key, other));
                keys.insert(key, other);
                expected.push((revision, key.to_vec(), false));
            } else {
                operations.push(delete(key, other));
                let deleted = KEYS
                    .into_iter()
                    .filter(|found| (key..other).contains(found) && keys.remove(found).is_some());
                expected.extend(deleted.map(|key| (revision, key.to_vec(), true)));
            }
        }
        run(&mut store, operations);
        states.insert(store.stats().revision, keys.clone());
    }
    for oldest in [2, 50, 51, 120] {
        apply(&mut store, &Command::Compact { revision: oldest });
        expected.retain(|(revision, ..)| *revision >= oldest);
        assert_eq!(events(&store, oldest), expected);
        let last: BTreeMap<_, _> =
            expected.iter().map(|event| ((event.0, &event.1), event.clone())).collect();
        let native = store.changes(&WatchQuery { revision: oldest, ..WatchQuery::default() }).unwrap();
        assert!(
            decoded(&native.records).eq(last.into_values()),
            "a native watch gets each key once per revision, in key order"
        );
        for (&revision, keys) in states.range(oldest..) {
            let page = store.range(&RangeQuery { revision, total: true, ..RangeQuery::default() });
            let found = KeyValues::new(&page.records).map(Result::unwrap).map(|pair| (pair.key, pair.value));
            assert_eq!((&found.collect::<BTreeMap<_, _>>(), page.total), (keys, keys.len() as u64));
        }
    }
}

#[test]
fn a_bulk_deletion_keeps_its_place_between_other_changes() {
    let (mut store, keys) = (store_of_version_3(), Vec::from_iter((0..17_000_u32).map(u32::to_be_bytes)));
    run(&mut store, keys.iter().map(|key| Operation::put(key, b"old")).collect());
    run(&mut store, vec![Operation::put(b"z", b""), delete(b"", b"y"), Operation::put(&keys[7], b"new")]);
    let mut expected = vec![(3, b"z".to_vec(), false)];
    expected.extend(keys.iter().map(|key| (3, key.to_vec(), true)).chain([(3, keys[7].to_vec(), false)]));
    assert!(events(&store, 3) == expected);
    assert_eq!([2, 3].map(|revision| store.get_at(&keys[7], revision).unwrap().value), ["old", "new"]);
}

#[test]
fn a_wide_transaction_that_fails_midway_is_rolled_back() {
    let mut store = store_of_version_3();
    run(&mut store, vec![Operation::put(b"a", b"1")]);
    let (hash, keep) = (store.hash_at(0), Operation::Put(Put { key: b"a", ..Put::default() }));
    assert_eq!(run(&mut store, vec![delete(b"a", b""), keep]), Outcome::KeyMissing);
    let increment = Operation::Increment { key: b"a", delta: 1 };
    assert_eq!(run(&mut store, vec![Operation::put(b"a", b"x"), increment]), Outcome::NotANumber);
    assert_eq!((store.hash_at(0), store.stats().revision), (hash, 2));
}

#[test]
fn version_2_has_no_write_order_or_wide_transactions() {
    let mut store = store_of_version_2();
    run(&mut store, vec![Operation::put(b"b", b""), Operation::put(b"a", b"")]);
    assert_eq!(run(&mut store, vec![Operation::put(b"a", b""); 2]), Outcome::Malformed);
    assert_eq!(events(&store, 2), [(2, b"a".to_vec(), false), (2, b"b".to_vec(), false)]);
    assert_eq!([snapshot(&store)[1], snapshot(&store_of_version_3())[1]], [2, 3]);
}

#[test]
fn only_an_operator_clears_a_manual_alarm() {
    let (mut store, manual) =
        (store_of_version_3(), Alarm { kind: AlarmKind::NoSpace, member: 7, is_automatic: false });
    let automatic = Alarm { is_automatic: true, ..manual };
    for (command, expected) in [
        (AlarmCommand::RaiseAlarm(automatic), &[automatic][..]),
        (AlarmCommand::RaiseAlarm(manual), &[manual]),
        (AlarmCommand::RaiseAlarm(automatic), &[manual]),
        (AlarmCommand::ClearAlarm(automatic), &[manual]),
        (AlarmCommand::ClearAlarm(manual), &[]),
    ] {
        assert_eq!(apply_encoded(&mut store, |out| command.encode(out)), Outcome::Done);
        assert_eq!([store.alarms.list(), restored(&snapshot(&store)).alarms.list()], [expected; 2]);
        assert_eq!(store.alarms.is_manual(AlarmKind::NoSpace), expected == [manual]);
    }
}

#[test]
fn wide_transactions_and_alarms_have_a_stable_encoding() {
    let (mut wide, mut alarm) = (Vec::new(), Vec::new());
    Transaction::of(Operation::put(b"k", b"v")).encode_wide(&mut wide).unwrap();
    assert_eq!(wide, [1, 13, 0, 0, 1, 0, 1, 0, 1, 0, b'k', 1, 0, 0, 0, b'v', 0, 0]);
    assert!((0..wide.len()).all(|length| Command::parse_wide(&wide[..length]).is_err()));
    AlarmCommand::RaiseAlarm(Alarm { kind: AlarmKind::Corrupt, member: 7, is_automatic: true })
        .encode(&mut alarm);
    assert_eq!(alarm, [1, 14, 2, 7, 0, 0, 0, 0, 0, 0, 0, 1]);
}

#[test]
fn the_builder_keeps_changes_at_the_compacted_revision() {
    let pair = |key, mod_revision| KeyValue {
        meta: KeyMeta { create_revision: 2, mod_revision, version: 2, lease: 0 },
        key,
        value: b"",
    };
    let mut builder = Builder::new(9, crate::Keep::Everything);
    builder.put(pair(b"old", 4)).unwrap();
    builder.delete(9, b"z").unwrap();
    builder.put(pair(b"a", 9)).unwrap();
    assert!(builder.delete(10, b"missing").is_err() && builder.put(pair(b"a", 11)).is_err());
    let store = builder.finish(LogIndex(1)).store;
    assert_eq!(events(&store, 9), [(9, b"z".to_vec(), true), (9, b"a".to_vec(), false)]);
    let empty = Builder::new(9, crate::Keep::Everything).finish(LogIndex(1)).store;
    assert_eq!((store.stats().keys, empty.stats().revision, events(&empty, 9)), (2, 9, Vec::new()));
}
