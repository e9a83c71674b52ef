mod costs;
mod memory;
mod random_logs;
mod reading;
mod snapshots;
mod stamps;
mod version_2;
mod version_3;
mod watching;

use std::assert_matches;

use bytes::Bytes;
use kv_client::command::{
    AccessChange, Command, ENVELOPE_BYTES, Operation, Outcome, SessionTag, Transaction,
};
use raft_core::block::EntryKind;
use raft_core::state_machine::StateMachine;
use raft_core::types::LogIndex;

use super::testing::*;
use super::{Access, Applied, CHECKPOINT_INTERVAL, CHECKPOINTS_KEPT, Store, StoreError};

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
