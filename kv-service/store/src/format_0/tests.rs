use kv_client::command::{Command, Envelope, Operation, Transaction};
use raft_core::block::{BlockBuilder, EntryKind};
use raft_core::state_machine::StateMachine;
use raft_core::types::Term;

use super::Entry;
use crate::Store;

const NO_SESSION: [u64; 3] = [0; 3];

fn key(key: &str) -> Vec<u8> {
    [&(key.len() as u16).to_le_bytes(), key.as_bytes()].concat()
}

fn value(value: &[u8]) -> Vec<u8> {
    [&(value.len() as u32).to_le_bytes(), value].concat()
}

fn expect_revision(revision: u64) -> Vec<u8> {
    [&[2][..], &revision.to_le_bytes()].concat()
}

fn put(name: &str, text: &str, expect: &[u8]) -> Vec<u8> {
    [&[1][..], &[0; 8], expect, &key(name), &value(text.as_bytes())].concat()
}

fn increment(name: &str) -> Vec<u8> {
    [&[5][..], &1i64.to_le_bytes(), &key(name)].concat()
}

fn apply(store: &mut Store, tag: [u64; 3], command: &[u8]) {
    let index = store.stats().applied_index.next();
    let numbers = [tag[0], tag[1], tag[2], index.0].map(u64::to_le_bytes).concat();
    let mut block = BlockBuilder::new();
    block.push(EntryKind::Normal, &[&[1, 0], &numbers, &[1], command]);
    store.apply(&[block.finish(index, Term(1)).unwrap()], &mut Vec::new()).unwrap();
}

fn store_after(commands: &[Vec<u8>]) -> Store {
    let mut store = Store::new();
    commands.iter().for_each(|command| apply(&mut store, NO_SESSION, command));
    store
}

/// Each key as `key=value@mod_revision`.
fn list_keys(store: &Store) -> Vec<String> {
    let text = |bytes: &[u8]| bytes.escape_ascii().to_string();
    store
        .keys()
        .map(|pair| format!("{}={}@{}", text(pair.key), text(pair.value), pair.meta.mod_revision))
        .collect()
}

#[test]
fn conditions_keep_their_format_0_semantics() {
    let swap = |expected: &[u8], text: &[u8]| [&[6][..], expected, &key("c"), &value(text)].concat();
    let store = store_after(&[
        put("a", "1", &[1]),
        put("a", "exists", &[1]),
        put("a", "2", &expect_revision(2)),
        put("a", "stale", &expect_revision(2)),
        put("b", "a missing key has no revision", &expect_revision(0)),
        [&[1][..], &7u64.to_le_bytes(), &[0], &key("leased"), &value(b"no lease exists")].concat(),
        [&[2][..], &expect_revision(2), &key("a")].concat(),
        swap(&[&[1][..], &value(b"")].concat(), b"a missing key has no value"),
        swap(&[0], b"x"),
        swap(&[&[1][..], &value(b"x")].concat(), b"y"),
        swap(&[0], b"exists"),
        increment("c"),
    ]);
    assert_eq!(list_keys(&store), ["a=2@3", "c=y@5"]);
}

#[test]
fn a_range_delete_stops_at_its_limit() {
    let mut store = store_after(&["a", "b", "c", "d", "e"].map(|name| put(name, "", &[0])));
    let delete = |limit: u32, start, end| [&[3][..], &limit.to_le_bytes(), &key(start), &key(end)].concat();
    apply(&mut store, NO_SESSION, &delete(2, "b", ""));
    assert_eq!(list_keys(&store), ["a=@2", "d=@5", "e=@6"]);
    apply(&mut store, NO_SESSION, &delete(9, "e", "a"));
    apply(&mut store, NO_SESSION, &delete(9, "", "e"));
    assert_eq!((list_keys(&store), store.stats().revision), (vec!["e=@6".to_owned()], 8));
}

#[test]
fn an_append_beyond_the_limit_of_format_0_changes_nothing() {
    let append = |bytes| [&[4][..], &key("a"), &value(&vec![b'x'; bytes])].concat();
    let store = store_after(&[append((1 << 20) - 1), append(2), append(1), append(1)]);
    assert_eq!((store.get(b"a").unwrap().value.len(), store.stats().revision), (1 << 20, 3));
}

#[test]
fn sessions_keep_format_0_deduplication_and_eviction() {
    let mut store = store_after(&[vec![7], vec![7]]);
    for tag in [[1, 0, 0], [1, 0, 0], [1, 1, 1], [1, 0, 0], [9, 0, 0]] {
        apply(&mut store, tag, &increment("n"));
    }
    assert_eq!(list_keys(&store), ["n=2@3"]);
    // The 10,001st session evicts session 2, which has been idle the longest.
    (0..9_999).for_each(|_| apply(&mut store, NO_SESSION, &[7]));
    apply(&mut store, [2, 0, 0], &increment("n"));
    apply(&mut store, [1, 2, 2], &increment("n"));
    apply(&mut store, NO_SESSION, &[&[8][..], &1u64.to_le_bytes()].concat());
    apply(&mut store, [1, 3, 3], &increment("n"));
    assert_eq!((list_keys(&store), store.stats().sessions), (vec!["n=3@4".to_owned()], 9_999));
}

#[test]
fn a_format_1_entry_does_not_parse_as_format_0() {
    let command = Command::Transaction(Transaction::of(Operation::put(b"key", b"value")));
    for cluster_time_micros in [0, 1 << 48, (1 << 56) - 1] {
        let mut payload = Envelope { cluster_time_micros, ..Envelope::default() }.to_bytes().to_vec();
        command.encode(&mut payload).unwrap();
        assert!(Entry::parse(&payload).is_none());
    }
}
