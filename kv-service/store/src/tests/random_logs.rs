use std::collections::BTreeMap;

use kv_client::command::{KeyValues, Operation, Query, RangeQuery};
use kv_client::layout::Reader;
use kv_client::model::{self, Model};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128, xxh3_128_with_seed};

use super::*;
use crate::Lease;
use crate::testing::random_logs::*;

#[test]
fn the_generator_creates_each_kind_of_operation() {
    let (mut runner, mut missing) = (proptest::test_runner::TestRunner::deterministic(), [true; 6]);
    for _ in 0..200 {
        for operation in transaction().new_tree(&mut runner).unwrap().current().then {
            // A new operation needs an arm here, and then a case in `operation`.
            missing[match operation {
                Operation::Put(_) => 0,
                Operation::Delete(_) => 1,
                Operation::Append { .. } => 2,
                Operation::Increment { .. } => 3,
                Operation::Read(_) => 4,
                Operation::Transaction(_) => 5,
            }] = false;
        }
    }
    assert!(!missing.contains(&true), "{missing:?}");
}

/// Calculates the state hash from the current key-value pairs, and from the other records of a snapshot.
fn hash_of_parts(store: &Store) -> u128 {
    let mut sum = 0u128;
    for record in KeyValues::new(&store.range(&RangeQuery::default()).records) {
        let record = record.unwrap();
        let head = record.meta.layout_head(record.key.len(), record.value.len());
        let seed = xxh3_64(&[record.key, record.value].concat());
        sum = sum.wrapping_add(xxh3_128_with_seed(&head, seed));
    }
    let snapshot = snapshot(store);
    let mut rest = &snapshot[..];
    while rest[0] != 255 {
        let length = 6 + Reader::new(&rest[2..]).u32().unwrap() as usize;
        if matches!(rest[0], 1 | 3 | 4 | 7) {
            sum = sum.wrapping_add(xxh3_128(&rest[..length]));
        }
        rest = &rest[length..];
    }
    sum
}

fn reply(applied: &Applied) -> model::Reply {
    let Applied { outcome, results, revision } = applied.clone();
    model::Reply { outcome, results, revision }
}

/// Returns everything that the tests compare between two stores. `compacted_bytes` is excluded,
/// because applying entries frees this memory gradually, whereas a restore frees it at once.
fn comparable_state(store: &Store) -> (super::super::Checkpoint, super::super::Stats, Vec<u8>) {
    let stats = super::super::Stats { compacted_bytes: 0, ..store.stats() };
    (store.checkpoint(), stats, snapshot(store))
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn the_store_matches_the_model(log in logs()) {
        let (mut store, mut model) = (Store::new(), Model::default());
        for_each_step(&log, |tag, time, command| {
            let applied = apply_entry(&mut store, Entry::command(tag, time, command));
            prop_assert_eq!(reply(&applied), model.apply(tag, time, command), "{:?}", command);
            Ok(())
        })?;
        let stats = store.stats();
        let bytes: usize = model.pairs(model.revision).map(|(key, (_, value))| key.len() + value.len()).sum();
        prop_assert_eq!((stats.revision, stats.cluster_time_micros), (model.revision, model.time));
        prop_assert_eq!((stats.keys, stats.bytes), (model.pairs(model.revision).count() as u64, bytes as u64));
        let sessions: BTreeMap<_, _> = store.state.sessions.iter().map(|(id, session)| {
            let replies = session.replies.iter().map(|kept| (kept.sequence, reply(&kept.applied))).collect();
            (id, model::Session { lowest: session.lowest, last_active: session.last_active, replies })
        }).collect();
        prop_assert_eq!(&sessions, &model.sessions);
        let lease = |lease: Lease| {
            let Lease { id, ttl_ms, granted, deadline, .. } = lease;
            (id, model::Lease { ttl_ms, granted, deadline })
        };
        prop_assert_eq!(&store.leases().map(lease).collect::<BTreeMap<_, _>>(), &model.leases);
        // A restored store has the same history.
        for store in [&store, &restored(&snapshot(&store))] {
            for revision in model.oldest..=stats.revision {
                let query = RangeQuery { revision, ..RangeQuery::default() };
                let (_, records) = model.read(&Query::Range(query.clone()));
                prop_assert_eq!(&store.range(&query).records[..], &records[..]);
                let start = KEYS[1].clone();
                let total = model.pairs(revision).filter(|(key, _)| key[..] >= start[..]).count() as u64;
                prop_assert_eq!(store.range(&RangeQuery { start, total: true, limit: 1, ..query }).total, total);
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn the_state_hash_is_the_hash_of_all_parts_of_the_state(log in logs()) {
        let mut store = Store::new();
        for entry in entries(&log) {
            apply_entry(&mut store, entry);
            prop_assert_eq!(store.checkpoint().hash, hash_of_parts(&store));
        }
    }

    #[test]
    #[ignore = "slow"]
    fn the_size_of_the_batches_has_no_effect(log in logs(), block_sizes in prop::collection::vec(1usize..20, 1..20)) {
        let entries = entries(&log);
        let (mut single_batch, mut multi_batch) = (Store::new(), Store::new());
        let expected = apply_all(&mut single_batch, &entries);
        let (mut replies, mut rest) = (Vec::new(), entries.as_slice());
        for (take, blocks) in block_sizes.iter().cycle().zip([1, 3, 2].into_iter().cycle()) {
            if rest.is_empty() {
                break;
            }
            // Each batch contains up to three blocks.
            let mut batch = Vec::new();
            let mut first = multi_batch.stats().applied_index.next().0;
            for _ in 0..blocks {
                let (now, later) = rest.split_at(rest.len().min(*take));
                if !now.is_empty() {
                    batch.push(block(first, now));
                }
                first += now.len() as u64;
                rest = later;
            }
            multi_batch.apply(&batch, &mut replies).unwrap();
        }
        prop_assert_eq!(replies, expected);
        prop_assert_eq!(comparable_state(&multi_batch), comparable_state(&single_batch));
        prop_assert!(multi_batch.checkpoints().eq(single_batch.checkpoints()));
    }

    #[test]
    #[ignore = "slow"]
    fn a_restored_store_continues_like_the_original(log in logs(), at in any::<prop::sample::Index>()) {
        let entries = entries(&log);
        let (before, after) = entries.split_at(at.index(entries.len() + 1));
        let mut original = Store::new();
        apply_all(&mut original, before);
        // The test freezes the store here, but writes the snapshot only after the store has
        // changed.
        let frozen = original.freeze();
        let snapshot_at_freeze = snapshot(&original);
        let expected = apply_all(&mut original, after);
        let mut bytes = Vec::new();
        frozen.write_to(&mut bytes).unwrap();
        prop_assert_eq!(&bytes, &snapshot_at_freeze);
        let mut restored_store = restored(&bytes);
        prop_assert_eq!(snapshot(&restored_store), bytes);
        prop_assert_eq!(apply_all(&mut restored_store, after), expected);
        prop_assert_eq!(comparable_state(&restored_store), comparable_state(&original));
    }
}
