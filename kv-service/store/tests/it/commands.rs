use kv_client::command::{
    Comparison, Delete, KeyMeta, KeyRange, Keys, MAX_RESULT_BYTES, MAX_VALUE_BYTES, OperationResult,
    PasswordHash, Put, Query, ROOT, RangeQuery, Target, TransactionResult,
};
use raft_core::state_machine::LONG_COST;

use super::*;

fn revision(store: &Store) -> u64 {
    store.stats().revision
}

fn meta(store: &Store, key: &[u8]) -> KeyMeta {
    store.get(key).expect("the key exists").meta
}

const DONE: Outcome = Outcome::Ran { succeeded: true, dropped: false };

/// Runs a transaction and decodes its result. Panics if an operation fails or the results are dropped.
fn run(store: &mut Store, transaction: Transaction<'_>) -> TransactionResult {
    let command = Command::Transaction(transaction);
    let applied = apply_entry(store, Entry::command(None, 0, &command));
    let (Command::Transaction(transaction), Outcome::Ran { succeeded, dropped: false }) =
        (&command, applied.outcome)
    else {
        panic!("{applied:?}")
    };
    TransactionResult::decode(transaction, succeeded, &applied.results).expect("the results are valid")
}

fn run_one(store: &mut Store, operation: Operation<'_>) -> OperationResult {
    run(store, Transaction::of(operation)).results.remove(0)
}

fn delete(start: &'static [u8], end: &'static [u8]) -> Operation<'static> {
    Operation::Delete(Delete { keys: Keys::Range(KeyRange { start, end }), previous: false })
}

#[test]
fn an_empty_store_is_at_revision_1_and_each_change_moves_it_by_one() {
    let mut store = Store::new();
    assert_eq!(revision(&store), 1);
    assert_eq!(apply(&mut store, &put(b"a", b"1")), DONE);
    assert_eq!(apply(&mut store, &put(b"a", b"1")), DONE);
    assert_eq!(revision(&store), 3);
    assert_eq!(meta(&store, b"a"), KeyMeta { create_revision: 2, mod_revision: 3, version: 2, lease: 0 });
}

#[test]
fn a_key_that_was_deleted_starts_again_at_version_1() {
    let mut store = Store::new();
    apply(&mut store, &put(b"a", b"1"));
    let deleted = OperationResult::Deleted { count: 1, previous: Vec::new() };
    assert_eq!(run_one(&mut store, Operation::delete(b"a")), deleted);
    assert_eq!(value(&store, b"a"), None);
    apply(&mut store, &put(b"a", b"2"));
    assert_eq!(meta(&store, b"a"), KeyMeta { create_revision: 4, mod_revision: 4, version: 1, lease: 0 });
}

#[test]
fn a_transaction_changes_many_keys_at_one_revision() {
    let mut store = Store::new();
    apply(&mut store, &put(b"old", b""));
    let transaction = Transaction::default()
        .when(Comparison::absent(b"a"))
        .then(Operation::put(b"a", b"1"))
        .then(Operation::put(b"b", b"2"))
        .then(Operation::delete(b"old"))
        .then(Operation::get(b"b"))
        .or_else(Operation::get(b"a"));
    let result = run(&mut store, transaction.clone());
    assert!(result.succeeded);
    let OperationResult::Found(Some(found)) = &result.results[3] else { panic!("{result:?}") };
    assert_eq!((&found.value[..], found.meta.mod_revision), (&b"2"[..], 3), "reads see earlier operations");
    assert_eq!((revision(&store), value(&store, b"old")), (3, None));
    let result = run(&mut store, transaction);
    assert!(!result.succeeded && matches!(&result.results[..], [OperationResult::Found(Some(_))]));
    assert_eq!(revision(&store), 3);
}

#[test]
fn a_failed_operation_undoes_the_whole_transaction() {
    let mut store = Store::new();
    apply(&mut store, &put(b"text", b"x"));
    let keep_value = Put { key: b"none", value: None, lease: Some(0), previous: false };
    let large_value = vec![0; MAX_VALUE_BYTES];
    let failing = [
        (Operation::Increment { key: b"text", delta: 1 }, Outcome::NotANumber),
        (
            Operation::Put(Put { value: Some(b""), lease: Some(7), ..keep_value }),
            Outcome::LeaseUnknown { lease: 7 },
        ),
        (Operation::Put(keep_value), Outcome::KeyMissing),
        (
            Operation::Append { key: b"text", value: &large_value },
            Outcome::ValueTooLong { length: MAX_VALUE_BYTES as u64 + 1, most: MAX_VALUE_BYTES as u64 },
        ),
        (
            Operation::Read(Query::Get { key: b"a".to_vec(), revision: 9 }),
            Outcome::FutureRevision { newest: 2 },
        ),
    ];
    for (failing, outcome) in failing {
        let nested = Transaction::of(failing);
        let outer = Transaction::of(Operation::put(b"a", b"1")).then(Operation::Transaction(nested));
        assert_eq!(apply(&mut store, &Command::Transaction(outer)), outcome);
        assert_eq!((revision(&store), value(&store, b"a")), (2, None));
    }
}

#[test]
fn numbers_are_the_decimal_text_of_an_i64() {
    let mut store = Store::new();
    let increment = |delta| Operation::Increment { key: b"k", delta };
    assert_eq!(run_one(&mut store, increment(-3)), OperationResult::Incremented { value: -3 });
    assert_eq!(run_one(&mut store, increment(10)), OperationResult::Incremented { value: 7 });
    assert_eq!(value(&store, b"k").unwrap(), b"7");
    apply(&mut store, &put(b"k", i64::MAX.to_string().as_bytes()));
    assert_eq!(apply(&mut store, &single_op(increment(1))), Outcome::Overflow);
    for text in ["", " 1", "+1", "01", "-0", "1x", "9223372036854775808", "\u{661}"] {
        apply(&mut store, &put(b"k", text.as_bytes()));
        assert_eq!(apply(&mut store, &single_op(increment(1))), Outcome::NotANumber, "{text:?}");
        assert_eq!(value(&store, b"k").unwrap(), text.as_bytes());
    }
}

#[test]
fn a_value_comparison_never_holds_for_a_missing_key() {
    let mut store = Store::new();
    let equals = |value| Transaction::default().when(Comparison::equal(b"k", Target::Value(value)));
    assert!(!run(&mut store, equals(b"")).succeeded);
    apply(&mut store, &put(b"k", b""));
    assert!(run(&mut store, equals(b"")).succeeded && !run(&mut store, equals(b"x")).succeeded);
}

#[test]
fn oversized_results_are_dropped_but_the_transaction_is_applied() {
    let mut store = Store::new();
    let large_value = vec![0; MAX_VALUE_BYTES];
    for key in [b"a", b"b", b"c"] {
        apply(&mut store, &put(key, &large_value));
    }
    let all = Delete { keys: Keys::Range(KeyRange::default()), previous: true };
    assert!(3 * large_value.len() > MAX_RESULT_BYTES);
    let outcome = apply(&mut store, &single_op(Operation::Delete(all)));
    assert_eq!(outcome, Outcome::Ran { succeeded: true, dropped: true });
    assert_eq!((store.stats().keys, revision(&store)), (0, 5));
}

#[test]
fn compaction_makes_old_revisions_unreadable_and_frees_the_history() {
    let mut store = Store::new();
    for number in 0..100u64 {
        apply(&mut store, &put(b"k", &number.to_le_bytes()));
        if number % 10 == 9 {
            run_one(&mut store, delete(b"k", b"l"));
        }
    }
    assert_eq!(revision(&store), 111);
    assert_eq!(store.get_at(b"k", 2).unwrap().value, 0u64.to_le_bytes()[..]);
    assert_eq!(store.get_at(b"k", 12), None, "the key was deleted at this revision");
    assert_eq!(
        apply(&mut store, &Command::Compact { revision: 112 }),
        Outcome::FutureRevision { newest: 111 }
    );
    assert_eq!(apply(&mut store, &Command::Compact { revision: 110 }), Outcome::Done);
    assert_eq!(apply(&mut store, &Command::Compact { revision: 110 }), Outcome::Compacted { oldest: 110 });
    assert_eq!(store.get_at(b"k", 110).unwrap().value, 99u64.to_le_bytes()[..]);
    let past =
        single_op(Operation::Read(Query::Range(RangeQuery { revision: 109, ..RangeQuery::default() })));
    assert_eq!(apply(&mut store, &past), Outcome::Compacted { oldest: 110 });
    // Applies no-op entries, because the store frees compacted history only while it applies entries.
    apply_all(&mut store, &vec![Entry::no_op(); 10]);
    assert!(store.stats().history_bytes + store.stats().compacted_bytes < 400, "{:?}", store.stats());
}

#[test]
fn keys_and_bytes_are_counted() {
    let mut store = Store::new();
    apply(&mut store, &put(b"ab", b"123"));
    apply(&mut store, &put(b"c", b""));
    assert_eq!((store.stats().keys, store.stats().bytes), (2, 6));
    apply(&mut store, &put(b"ab", b"1"));
    apply(&mut store, &single_op(Operation::delete(b"c")));
    assert_eq!((store.stats().keys, store.stats().bytes), (1, 3));
}

/// Whether the operation's estimated cost is high enough for a node to apply it on a background thread.
fn is_slow(store: &Store, operation: Operation<'_>) -> bool {
    let entry = Entry::command(None, 0, &single_op(operation));
    let block = block(store.stats().applied_index.next().0, &[entry]);
    block.entries().any(|entry| store.cost(&entry) >= LONG_COST)
}

/// With RBAC enabled, a put with a lease needs permission for all of the lease's keys. The check stays cheap because it
/// visits only one key per permission.
#[test]
fn a_put_is_cheap_even_if_its_lease_has_many_keys() {
    let mut store = Store::new();
    apply(&mut store, &Command::GrantLease { lease: 7, ttl_ms: 1000 });
    let put = |key| Operation::Put(Put { key, value: Some(b"value"), lease: Some(7), previous: false });
    let keys: Vec<_> = (0..1000).map(|number| format!("key-{number:04}").into_bytes()).collect();
    run(
        &mut store,
        Transaction { then: keys.iter().map(|key| put(key)).collect(), ..Transaction::default() },
    );
    assert!(!is_slow(&store, put(b"another")));
    let name = || ROOT.to_owned();
    let password = Some(PasswordHash { iterations: 1, salt: [0; 16], hash: [0; 32] });
    for change in [
        AccessChange::AddUser { name: name(), password },
        AccessChange::GrantRole { user: name(), role: name() },
        AccessChange::Enable,
    ] {
        let change = Command::ChangeAccess { secret: Box::new([7; 32]), change: Box::new(change) };
        assert_eq!(apply(&mut store, &change), Outcome::Done);
    }
    assert!(!is_slow(&store, put(b"another")));
}

/// A node applies a deletion of many keys on a background thread. After a compaction, later entries
/// free the history of these keys in small steps.
#[test]
fn a_bulk_delete_is_slow_and_creates_one_revision() {
    let mut store = Store::new();
    let keys: Vec<_> = (0..3000).map(|number| format!("key-{number:04}").into_bytes()).collect();
    for keys in keys.chunks(1000) {
        let then = keys.iter().map(|key| Operation::put(key, b"value")).collect();
        run(&mut store, Transaction { then, ..Transaction::default() });
    }
    assert!(!is_slow(&store, delete(b"key-0000", b"key-0999")), "999 keys");
    assert!(!is_slow(&store, Operation::delete(b"key-0000")));
    assert!(is_slow(&store, delete(b"key-0000", b"key-1000")));
    let before = revision(&store);
    let deleted = OperationResult::Deleted { count: 3000, previous: Vec::new() };
    assert_eq!(run_one(&mut store, delete(b"", b"")), deleted);
    assert_eq!((revision(&store), store.stats().keys), (before + 1, 0));
    let history = |store: &Store| store.stats().history_bytes + store.stats().compacted_bytes;
    let full = history(&store);
    let compact = Command::Compact { revision: before + 1 };
    assert_eq!(apply(&mut store, &compact), Outcome::Done);
    assert!(history(&store) > full / 2, "most of the history is still in memory");
    for _ in 0..10 {
        apply_entry(&mut store, Entry::no_op());
    }
    assert_eq!(history(&store), 0);
    assert!(store.get_at(b"key-0000", 0).is_none());
}

#[test]
fn a_command_is_slow_if_it_copies_or_returns_a_large_value() {
    let mut store = Store::new();
    run_one(&mut store, Operation::put(b"long", &vec![0; 1 << 20]));
    let put = |value, previous| Operation::Put(Put { key: b"long", value, lease: Some(0), previous });
    let delete = |previous| Operation::Delete(Delete { keys: Keys::One(b"long"), previous });
    let append = Operation::Append { key: b"long", value: b"" };
    let read =
        Operation::Transaction(Transaction::of(Operation::put(b"a", b"")).then(Operation::get(b"long")));
    for operation in [put(None, false), put(Some(b""), true), delete(true), append, read] {
        assert!(is_slow(&store, operation.clone()), "{operation:?}");
    }
    assert!(!is_slow(&store, put(Some(b""), false)) && !is_slow(&store, delete(false)));
}

#[test]
fn the_largest_size_drop_is_measured_from_the_history() {
    let mut store = Store::new();
    let mut run = |operation| apply(&mut store, &Command::Transaction(Transaction::of(operation)));
    for _ in 0..3 {
        run(Operation::put(b"a", &[0; 999]));
        run(Operation::put(b"b", &[0; 499]));
        run(Operation::delete(b"a"));
        run(Operation::delete(b"b"));
    }
    assert_eq!(store.largest_size_drop(), 1500 + 2 * kv_service_store::KEY_OVERHEAD_BYTES);
}

#[test]
fn a_wall_clock_timestamp_can_follow_the_envelope() {
    let mut payload = kv_service_store::encode_header(&Envelope::default(), true, Some(0x0102)).to_vec();
    assert_eq!((payload[1], &payload[ENVELOPE_BYTES..]), (3, &[2, 1, 0, 0, 0, 0, 0, 0][..]));
    Command::Transaction(Transaction::of(Operation::put(b"k", b"v"))).encode(&mut payload).unwrap();
    let mut store = Store::new();
    let mut apply = |payload: &[u8]| {
        apply_entry(&mut store, Entry { kind: EntryKind::Normal, payload: payload.to_vec() })
    };
    assert_eq!(apply(&payload[..ENVELOPE_BYTES + 7]).outcome, Outcome::Malformed);
    assert_eq!(apply(&payload).revision, 2);
}

#[test]
fn a_proposal_tag_takes_the_place_of_the_session_and_does_not_affect_the_state() {
    let envelope = Envelope { cluster_time_micros: 5, ..Envelope::default() };
    let mut plain = kv_service_store::encode_header(&envelope, true, Some(0x0102)).to_vec();
    Command::Transaction(Transaction::of(Operation::put(b"k", &[9; 16]))).encode(&mut plain).unwrap();
    let mut tagged = plain.clone();
    kv_service_store::set_tag(&mut tagged, [9; 16]);
    assert_eq!(tagged, [&[1, 7][..], &[9; 16], &plain[18..]].concat());
    assert_eq!(kv_service_store::tag_of(&tagged), Some(&[9; 16]));
    assert_eq!(kv_service_store::tag_of(&plain), None);
    let apply = |payload| {
        let mut store = Store::new();
        assert_eq!(apply_entry(&mut store, Entry { kind: EntryKind::Normal, payload }).revision, 2);
        store.checkpoint()
    };
    assert_eq!(apply(tagged), apply(plain));
}
