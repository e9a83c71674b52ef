//! Behaviour introduced in cluster version 2.

use std::assert_matches;

use kv_client::command::{
    Command, Delete, Envelope, KeyRange, Keys, MAX_RESULT_BYTES, Operation, Outcome, UserId,
};
use kv_client::protocol::WatchQuery;
use raft_core::block::EntryKind;

use super::{Entry, apply, apply_entry, put, restored, single_op, snapshot, store_of_version_2};
use crate::{Applied, Store, encode_header};

fn apply_as(store: &mut Store, user: UserId, wants_whole_results: bool, command: &Command<'_>) -> Applied {
    let mut payload =
        encode_header(&Envelope { user, ..Envelope::default() }, wants_whole_results, None).to_vec();
    command.encode(&mut payload).unwrap();
    apply_entry(store, Entry { kind: EntryKind::Normal, payload })
}

/// The number of changes that a watch of `key` gets from `revision` on, or `None` if the store refuses it.
fn watched_changes(store: &Store, key: &[u8], revision: u64) -> Option<u32> {
    let count = |store: &Store| Some(store.changes(&WatchQuery { revision, ..WatchQuery::key(key) })?.count);
    assert_eq!(
        count(store),
        count(&restored(&snapshot(store))),
        "the watch gets the same result after a snapshot restore"
    );
    count(store)
}

#[test]
fn the_mvcc_example_in_the_module_documentation_holds() {
    let mut store = store_of_version_2();
    for command in [put(b"a", b"x"), put(b"b", b"y"), put(b"a", b"z"), single_op(Operation::delete(b"b"))] {
        apply(&mut store, &command);
    }
    let values = |store: &Store, revision| -> String {
        let found = [b"a", b"b"].into_iter().filter_map(|key| store.get_at(key, revision));
        found.map(|found| char::from(found.value[0])).collect()
    };
    assert_eq!([2, 3, 4, 5].map(|revision| values(&store, revision)), ["x", "xy", "zy", "z"]);
    assert_eq!(apply(&mut store, &Command::Compact { revision: 4 }), Outcome::Done);
    assert_eq!(store.stats().oldest_revision, 4);
    assert_eq!(values(&store, 4), "zy");
    assert_eq!([watched_changes(&store, b"a", 4), watched_changes(&store, b"b", 4)], [Some(1), Some(1)]);
    assert_eq!(watched_changes(&store, b"a", 3), None);
}

#[test]
fn version_2_keeps_a_deletion_made_at_the_compaction_revision() {
    for (mut store, expected) in [(Store::new(), None), (store_of_version_2(), Some(1))] {
        apply(&mut store, &put(b"a", b"1"));
        apply(&mut store, &single_op(Operation::delete(b"a")));
        assert_eq!(apply(&mut store, &Command::Compact { revision: 3 }), Outcome::Done);
        assert_eq!([watched_changes(&store, b"a", 2), watched_changes(&store, b"a", 3)], [None, expected]);
    }
}

#[test]
fn an_automatic_compaction_refuses_only_the_watches_that_may_have_missed_a_change() {
    let mut store = store_of_version_2();
    for key in [b"a", b"b", b"c", b"c"] {
        apply(&mut store, &put(key, b""));
    }
    apply_as(&mut store, UserId::CLUSTER, false, &Command::Compact { revision: 5 });
    assert_eq!(
        [
            watched_changes(&store, b"a", 3),
            watched_changes(&store, b"b", 3),
            watched_changes(&store, b"b", 4)
        ],
        [Some(0), None, Some(0)]
    );
    apply(&mut store, &single_op(Operation::delete(b"a")));
    apply(&mut store, &put(b"c", b""));
    apply_as(&mut store, UserId::CLUSTER, false, &Command::Compact { revision: 7 });
    assert_eq!([watched_changes(&store, b"a", 6), watched_changes(&store, b"a", 7)], [None, Some(0)]);
}

#[test]
fn a_write_returns_all_its_results_or_changes_nothing() {
    let (mut store, value) = (store_of_version_2(), vec![7; MAX_RESULT_BYTES / 4]);
    for key in [b"a", b"b", b"c", b"d", b"e"] {
        apply(&mut store, &put(key, &value));
    }
    let delete = single_op(Operation::Delete(Delete {
        keys: Keys::Range(KeyRange { start: b"a", end: b"z" }),
        previous: true,
    }));
    let refused = apply_as(&mut store, UserId::NONE, false, &delete);
    assert_matches!(refused.outcome, Outcome::CopiesTooMuch { .. }, "{:?}", refused.outcome);
    assert_eq!((store.stats().keys, store.stats().revision), (5, 6));
    let whole = apply_as(&mut store, UserId::NONE, true, &delete);
    assert_eq!((whole.outcome, store.stats().keys), (Outcome::Ran { succeeded: true, dropped: false }, 0));
    assert!(whole.results.len() > 5 * value.len());
}

#[test]
fn each_restore_of_the_same_data_starts_at_a_higher_revision_and_index() {
    let mut original = store_of_version_2();
    apply(&mut original, &put(b"a", b"1"));
    let [first, second] = [(); 2].map(|()| {
        let mut store = original.clone();
        std::thread::sleep(std::time::Duration::from_millis(2));
        store.start_new_cluster(2, None);
        assert_eq!(watched_changes(&store, b"a", 3), None);
        store.stats()
    });
    assert!(first.revision > 1_000_000_000 && first.applied_index.0 > 1_000_000_000);
    assert!(second.revision > first.revision + 100 && second.applied_index > first.applied_index);
}
