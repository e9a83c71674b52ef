mod commands;
mod conformance;
mod costs;
mod memory;
mod random_logs;
mod reading;
pub(crate) mod samples;
mod sessions;
mod snapshots;
mod version_2;
mod version_3;
mod watching;

use std::assert_matches;

use bytes::Bytes;
use kv_client::command::{
    AccessChange, Command, ENVELOPE_BYTES, Envelope, Operation, Outcome, SessionTag, Transaction, UserId,
};
use raft_core::block::{Block, BlockBuilder, EntryKind};
use raft_core::state_machine::StateMachine;
use raft_core::types::{LogIndex, Term};

use super::{Access, Applied, CHECKPOINT_INTERVAL, CHECKPOINTS_KEPT, Store, StoreError};

/// An entry without an index.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    kind: EntryKind,
    payload: Vec<u8>,
}

impl Entry {
    fn command(tag: Option<SessionTag>, cluster_time_micros: u64, command: &Command<'_>) -> Self {
        let mut payload = Envelope { tag, cluster_time_micros, ..Envelope::default() }.to_bytes().to_vec();
        command.encode(&mut payload).unwrap();
        Self { kind: EntryKind::Normal, payload }
    }

    fn no_op() -> Self {
        Self { kind: EntryKind::NoOp, payload: Vec::new() }
    }
}

fn block(first: u64, entries: &[Entry]) -> Block {
    let mut builder = BlockBuilder::new();
    for entry in entries {
        builder.push(entry.kind, &[&entry.payload]);
    }
    builder.finish(LogIndex(first), Term(1)).unwrap()
}

/// Applies `entries` as one block.
fn apply_all(store: &mut Store, entries: &[Entry]) -> Vec<Applied> {
    let mut replies = Vec::new();
    if !entries.is_empty() {
        let block = block(store.stats().applied_index.next().0, entries);
        store.apply(&[block], &mut replies).unwrap();
    }
    replies
}

fn apply_entry(store: &mut Store, entry: Entry) -> Applied {
    apply_all(store, &[entry]).remove(0)
}

/// Applies one command without a session.
fn apply(store: &mut Store, command: &Command<'_>) -> Outcome {
    apply_at(store, 0, command)
}

/// Applies one command without a session, in term 1, at this cluster time in microseconds.
pub(crate) fn apply_at(store: &mut Store, time: u64, command: &Command<'_>) -> Outcome {
    apply_entry(store, Entry::command(None, time, command)).outcome
}

/// Builds a block of `commands` that starts at the store's next log index, without applying it.
pub(crate) fn next_block(store: &Store, commands: &[Command<'_>]) -> Block {
    let entries: Vec<_> = commands.iter().map(|command| Entry::command(None, 0, command)).collect();
    block(store.stats().applied_index.next().0, &entries)
}

/// Returns an empty store at cluster version 2.
pub(crate) fn store_of_version_2() -> Store {
    let mut store = Store::new();
    store.state.cluster_version = 2;
    store
}

/// Returns an `Access` with a single user, and the id of that user.
pub(crate) fn access_with_user(name: &str) -> (Access, UserId) {
    let (mut access, mut secret) = (Access::default(), [0; 32]);
    secret[..name.len()].copy_from_slice(name.as_bytes());
    let user = AccessChange::AddUser { name: name.to_owned(), password: None };
    access.change(5, &secret, &user).unwrap();
    (access, UserId(5))
}

fn single_op(operation: Operation<'_>) -> Command<'_> {
    Command::Transaction(Transaction::of(operation))
}

fn put<'a>(key: &'a [u8], value: &'a [u8]) -> Command<'a> {
    single_op(Operation::put(key, value))
}

fn value(store: &Store, key: &[u8]) -> Option<Vec<u8>> {
    store.get(key).map(|found| found.value.to_vec())
}

pub(crate) fn snapshot(store: &Store) -> Vec<u8> {
    let mut bytes = Vec::new();
    store.freeze().write_to(&mut bytes).unwrap();
    bytes
}

fn restored(snapshot: &[u8]) -> Store {
    let mut store = Store::new();
    store.restore(&mut &snapshot[..]).unwrap();
    store
}

#[test]
fn batching_does_not_change_the_results_in_a_large_store() {
    let put = |number: u32| Entry::command(None, 0, &put(number.to_string().as_bytes(), &[7; 70]));
    let mut store = Store::new();
    apply_all(&mut store, &(0..20_000).map(put).collect::<Vec<_>>());
    let mut batch: Vec<_> = (0..100).map(|number| put(number * 331 % 30_000)).collect();
    batch[3] = Entry::no_op();
    batch[40].payload.truncate(ENVELOPE_BYTES + 3);
    let (mut single, mut replies) = (store.clone(), Vec::new());
    store.apply(&[block(20_001, &batch)], &mut replies).unwrap();
    assert_eq!(batch.into_iter().map(|entry| apply_entry(&mut single, entry)).collect::<Vec<_>>(), replies);
    assert_eq!(snapshot(&store), snapshot(&single));
}

#[test]
fn an_out_of_order_entry_stops_the_node() {
    let mut store = Store::new();
    apply_all(&mut store, &[Entry::no_op(), Entry::no_op()]);
    for found in [2, 4] {
        let error = store.apply(&[block(found, &[Entry::no_op()])], &mut Vec::new()).unwrap_err();
        let expected = StoreError::OutOfOrder { applied: LogIndex(2), found: LogIndex(found) };
        assert_eq!(error.downcast_ref(), Some(&expected));
    }
    assert!(store.apply(&[block(3, &[Entry::no_op()])], &mut Vec::new()).is_ok());
}

#[test]
fn an_unknown_command_stops_the_node_and_changes_nothing() {
    let mut newer_command = Entry::command(None, 9, &put(b"k", b"v"));
    newer_command.payload[ENVELOPE_BYTES + 1] = 200;
    let mut newer_envelope = Entry::command(None, 9, &put(b"k", b"v"));
    newer_envelope.payload[0] = 2;
    for entry in [newer_command, newer_envelope] {
        let mut store = Store::new();
        let before = snapshot(&store);
        let error = store.apply(&[block(1, &[entry])], &mut Vec::new()).unwrap_err();
        assert_matches!(error.downcast_ref(), Some(StoreError::NewerCommand { index: LogIndex(1), .. }));
        assert_eq!(snapshot(&store), before);
    }
}

#[test]
fn an_invalid_command_changes_only_the_applied_index() {
    let mut truncated = Entry::command(None, 9, &put(b"k", b"v"));
    truncated.payload.pop();
    let mut bad_tag = Entry::command(None, 9, &put(b"k", b"v"));
    bad_tag.payload[10] = 1;
    let no_envelope = Entry { kind: EntryKind::Normal, payload: vec![1, 0, 0] };
    let mut store = Store::new();
    for entry in [truncated, bad_tag, no_envelope] {
        let applied = apply_entry(&mut store, entry);
        assert_eq!(applied, Applied { outcome: Outcome::Malformed, results: Bytes::new(), revision: 1 });
    }
    let mut empty = Store::new();
    apply_all(&mut empty, &vec![Entry::no_op(); 3]);
    assert_eq!(snapshot(&store), snapshot(&empty));
}

#[test]
fn entries_without_a_command_change_only_the_applied_index() {
    let mut store = Store::new();
    let configuration = Entry { kind: EntryKind::Configuration, payload: vec![1, 2, 3] };
    let replies = apply_all(&mut store, &[Entry::no_op(), configuration]);
    let done = Applied { outcome: Outcome::Done, results: Bytes::new(), revision: 1 };
    assert_eq!(replies, [done.clone(), done]);
    assert_eq!((store.stats().applied_index, store.stats().revision), (LogIndex(2), 1));
}

#[test]
fn cluster_time_is_the_greatest_time_of_all_entries() {
    let mut store = Store::new();
    for (entry_time, expected) in [(5, 5), (3, 5), (8, 8), (0, 8)] {
        apply_entry(&mut store, Entry::command(None, entry_time, &put(b"k", b"v")));
        assert_eq!(store.stats().cluster_time_micros, expected);
    }
}

#[test]
fn the_newest_checkpoints_are_kept() {
    let mut store = Store::new();
    let mut checkpoints = Vec::new();
    let checkpoint_count = CHECKPOINTS_KEPT as u64 + 2;
    for number in 0..checkpoint_count {
        let value = number.to_le_bytes();
        let mut entries = vec![Entry::no_op(); CHECKPOINT_INTERVAL as usize - 1];
        entries.push(Entry::command(None, 0, &put(b"k", &value)));
        apply_all(&mut store, &entries);
        checkpoints.push(store.checkpoint());
    }
    assert_eq!(checkpoints[0].index, LogIndex(CHECKPOINT_INTERVAL));
    assert_eq!(store.checkpoints().collect::<Vec<_>>(), checkpoints[2..]);
    let frozen = snapshot(&store);
    store.restore(&mut frozen.as_slice()).unwrap();
    assert_eq!(store.checkpoints().len(), 0, "hashes from before a restore do not belong to the new state");
}
