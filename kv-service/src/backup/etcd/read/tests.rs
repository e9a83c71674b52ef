//! Tests reading snapshots from real etcd servers (`tests/etcd-snapshots`), and corrupted copies of them.

use std::fs;

use raft_core::state_machine::StateMachine;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ring::digest::digest;

use super::*;
use crate::backup::etcd::bbolt::checksum;
use crate::store::Store;
use crate::store::bcrypt;

const PAGE_BYTES: usize = 4096;

fn fixtures() -> [Vec<u8>; 3] {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/etcd-snapshots");
    ["3.4", "3.5", "3.6"].map(|version| fs::read(format!("{directory}/{version}.db")).unwrap())
}

/// Returns the store, or a description of the corruption.
fn load(bytes: &[u8], verify_hash: bool) -> Result<Store, String> {
    let file = tempfile::tempfile().unwrap();
    file.write_all_at(bytes, 0).unwrap();
    match read(&file, bytes.len() as u64, verify_hash, Keep::Everything) {
        Ok((loaded, _)) => Ok(loaded.store),
        Err(ReadError::Corrupt(reason)) => Err(reason),
        Err(other) => panic!("{other:?}"),
    }
}

/// Corrects the checksums of the meta pages, and the hash.
fn fix_checksums(bytes: &mut [u8]) {
    for page in bytes.chunks_mut(PAGE_BYTES).take(2) {
        let sum = checksum(&page[16..72]);
        page[72..80].copy_from_slice(&sum.to_le_bytes());
    }
    let (contents, hash) = bytes.split_last_chunk_mut::<32>().unwrap();
    hash.copy_from_slice(digest(&SHA256, contents).as_ref());
}

#[test]
fn keys_history_leases_and_users_load_from_each_etcd_version() {
    for bytes in fixtures() {
        let store = load(&bytes, true).unwrap();
        let stats = store.stats();
        assert_eq!((stats.oldest_revision, stats.revision, stats.keys), (3, 11, 8));
        let meta = KeyMeta { create_revision: 2, mod_revision: 4, version: 3, lease: 0 };
        assert_eq!(store.keys().next(), Some(KeyValue { meta, key: b"a", value: b"4" }));
        assert_eq!(store.keys().last().unwrap().value, [b'0'; 4500]);
        let lease = store.leases().next().unwrap();
        assert_eq!((lease.ttl_ms, store.keys_of_lease(lease.id).next()), (600_000, Some(&b"leased"[..])));
        assert!(store.access().awaits_secret());
        assert!(bcrypt::verify(store.access().find("ann").unwrap().1.unwrap(), "hers"));
        assert_eq!(load(&bytes[..bytes.len() - 32], false).unwrap().checkpoint(), store.checkpoint());
    }
}

#[test]
fn a_truncated_or_modified_file_is_rejected() {
    let [_, bytes, _] = fixtures();
    for at in
        (0..bytes.len()).step_by(512).flat_map(|at| [at, at + 31, at + 32]).filter(|at| *at < bytes.len())
    {
        let reason = load(&bytes[..at], true).unwrap_err();
        assert!(reason.contains("truncated"), "{at}: {reason}");
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert!(load(&changed, true).unwrap_err().contains("SHA-256"), "{at}");
    }
}

#[test]
fn a_branch_that_contains_itself_is_refused() {
    let [_, mut bytes, _] = fixtures();
    for branch in bytes.as_chunks_mut::<PAGE_BYTES>().0.iter_mut().filter(|page| page[8..10] == [1, 0]) {
        branch.copy_within(..8, 24);
    }
    assert!(load(&bytes, false).unwrap_err().contains("more than once"));
}

/// `FUZZ_ROUNDS` sets the number of files.
#[test]
#[ignore = "slow"]
fn random_corruption_with_valid_checksums_fails_or_yields_a_loadable_store() {
    let rounds = std::env::var("FUZZ_ROUNDS").map_or(3000, |text| text.parse().unwrap());
    let files = fixtures().map(|bytes| {
        // Pick the offsets that are worth corrupting. Most of a file is padding, or part of a long value.
        let is_used = |at: &usize| bytes[*at..at + 8].iter().any(|byte| ![0, b'0'].contains(byte));
        ((0..bytes.len() - 40).filter(is_used).collect::<Vec<_>>(), bytes)
    });
    let mut refused = 0;
    for seed in 0..rounds {
        let (mut random, (used, original)) =
            (StdRng::seed_from_u64(seed), &files[seed as usize % files.len()]);
        let mut bytes = original.clone();
        for _ in 0..random.random_range(1..=4) {
            let [at, other] = [(); 2].map(|()| used[random.random_range(..used.len())]);
            match random.random_range(0..4) {
                0 => bytes[at] ^= 1 << random.random_range(0..8),
                1 => bytes[at] = random.random_range(0..16),
                2 => bytes[at..at + random.random_range(1..=8)].fill(u8::MAX),
                _ => bytes.copy_within(other..other + 16, at),
            }
        }
        fix_checksums(&mut bytes);
        match load(&bytes, true) {
            Ok(store) => {
                let mut snapshot = Vec::new();
                store.freeze().write_to(&mut snapshot).unwrap();
                Store::new()
                    .restore(&mut &snapshot[..])
                    .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            }
            Err(reason) => {
                assert!(!reason.contains("SHA-256"), "seed {seed}");
                refused += 1;
            }
        }
    }
    assert!((rounds / 10..rounds * 9 / 10).contains(&refused), "{refused} of {rounds}");
}
