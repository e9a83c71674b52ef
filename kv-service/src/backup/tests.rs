//! Writes backups in etcd's format, and reads them back.

use std::assert_matches;
use std::fs;

use kv_client::command::{Command, Operation, ROOT, RangeQuery, Secret, Transaction};
use proptest::prelude::*;
use raft_core::state_machine::StateMachine;
use sha2::{Digest, Sha256};

use super::*;
use crate::backup::etcd::bbolt::checksum;
use crate::backup::format::write;
use crate::store::testing::samples::stores;
use crate::store::testing::{apply_at, snapshot};
use crate::store::{Store, bcrypt};

const PAGE_BYTES: usize = 4096;

fn backup_bytes(store: &Store) -> Vec<u8> {
    let (contents, mut bytes) = (etcd::contents(store, None).unwrap(), Vec::new());
    write(&contents, &mut bytes).unwrap();
    assert_eq!(bytes.len() as u64, contents.length());
    bytes
}

fn load(bytes: &[u8], verify_hash: bool) -> Result<Backup, BackupError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), bytes).unwrap();
    if verify_hash { Backup::read(file.path()) } else { Backup::read_without_hash(file.path()) }
}

fn fix_hash(bytes: &mut [u8]) {
    let (contents, hash) = bytes.split_last_chunk_mut::<32>().unwrap();
    hash.copy_from_slice(&Sha256::digest(contents));
}

/// Makes a backup look as if etcd had written to it, by advancing the transaction ID in bbolt's first meta page.
fn changed_by_etcd(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes[64] = 2;
    let sum = checksum(&bytes[16..72]);
    bytes[72..80].copy_from_slice(&sum.to_le_bytes());
    fix_hash(&mut bytes);
    bytes
}

fn with_keys(count: u32, value: &[u8]) -> Store {
    let mut store = Store::new();
    for number in 0..count {
        let key = number.wrapping_mul(0x9e37_79b9).to_be_bytes();
        apply_at(&mut store, 0, &Command::Transaction(Transaction::of(Operation::put(&key, value))));
    }
    store
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn a_backup_round_trips(store in stores()) {
        let backup = load(&backup_bytes(&store), true).unwrap();
        prop_assert!(!backup.is_from_etcd && backup.warnings.is_empty());
        prop_assert_eq!(backup.store.checkpoint(), store.checkpoint());
        prop_assert!(snapshot(&backup.store) == snapshot(&store));
    }

    #[test]
    #[ignore = "slow"]
    fn partial_loads_match_a_full_load_in_each_format(store in stores()) {
        let mut native = Vec::new();
        write(&format::Contents::measure(store.freeze()).unwrap(), &mut native).unwrap();
        let options = RestoreOptions { without_history: true, ..RestoreOptions::default() };
        for bytes in [native, backup_bytes(&store), changed_by_etcd(backup_bytes(&store))] {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(file.path(), bytes).unwrap();
            let mut full = Backup::read(file.path()).unwrap();
            prop_assert_eq!(Backup::verify(file.path(), true).unwrap().to_string(), full.to_string());
            let newest = Backup::read_for(file.path(), &options, true).unwrap();
            prop_assert_eq!(newest.summary.stats.history_bytes, full.store.stats().history_bytes);
            full.store.compact_to_newest();
            prop_assert!(snapshot(&newest.store) == snapshot(&full.store));
        }
    }

    #[test]
    #[ignore = "slow"]
    fn etcd_buckets_suffice_to_restore_history_leases_and_users(store in stores()) {
        let backup = load(&changed_by_etcd(backup_bytes(&store)), true).unwrap();
        let (copy, expected, actual) = (&backup.store, store.stats(), backup.store.stats());
        prop_assert!(backup.is_from_etcd && backup.warnings.is_empty());
        prop_assert_eq!((actual.oldest_revision, actual.revision), (expected.oldest_revision, expected.revision));
        prop_assert_eq!((actual.sessions, copy.access().secret()), (0, None));
        for revision in expected.oldest_revision..=expected.revision {
            let query = RangeQuery { revision, ..RangeQuery::default() };
            prop_assert_eq!(copy.range(&query).records, store.range(&query).records);
        }
        let rounded = store.leases().map(|lease| (lease.id, lease.ttl_ms.next_multiple_of(1000), 0));
        prop_assert!(copy.leases().map(|lease| (lease.id, lease.ttl_ms, lease.deadline)).eq(rounded));
        prop_assert_eq!(copy.access().is_enabled(), store.access().is_enabled());
        prop_assert_eq!(copy.access().users_by_name(), store.access().users_by_name());
        prop_assert!(copy.access().roles_by_name().eq(store.access().roles_by_name()));
    }
}

#[test]
fn a_tree_with_three_levels_is_read_back() {
    let mut store = with_keys(8000, b"value");
    apply_at(&mut store, 0, &Command::Compact { revision: 5000 });
    assert!(snapshot(&load(&backup_bytes(&store), true).unwrap().store) == snapshot(&store));
}

#[test]
fn corruption_is_detected_even_with_skip_hash_check() {
    let bytes = backup_bytes(&with_keys(3, b"value"));
    assert!(load(&bytes, false).unwrap().warnings.is_empty());
    for at in (0..bytes.len()).step_by(PAGE_BYTES).map(|page| page + 24) {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert_matches!(load(&changed, false), Err(BackupError::Damaged { .. }), "byte {at}");
    }
    for length in [3 * PAGE_BYTES, bytes.len() - 32, bytes.len() - 1] {
        assert_matches!(load(&bytes[..length], false), Err(BackupError::Length { .. }), "{length}");
    }
}

#[test]
fn a_backup_with_a_corrupt_marker_is_not_read_as_an_etcd_snapshot() {
    let bytes = backup_bytes(&with_keys(3, b"value"));
    for at in (0..bytes.len() - 3).filter(|at| bytes[*at..].starts_with(b"kvd")) {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert_matches!(load(&changed, false), Err(BackupError::Damaged { .. }), "byte {at}");
    }
}

#[test]
fn a_changed_value_or_newer_format_is_detected_despite_a_valid_hash() {
    let store = with_keys(3, b"value");
    let changed = |part: &[u8]| {
        let mut bytes = backup_bytes(&store);
        let at = bytes.windows(part.len()).position(|found| found == part).unwrap();
        bytes[at + 1] = 9;
        fix_hash(&mut bytes);
        load(&bytes, true).unwrap_err()
    };
    assert!(changed(b"value").to_string().contains("state hash"));
    assert_matches!(changed(&snapshot(&store)[..30]), BackupError::Newer { found: 9, .. });
}

#[test]
fn etcd_snapshots_convert_to_both_formats() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("converted");
    for version in ["3.4", "3.5", "3.6"] {
        let source = format!("{}/tests/etcd-snapshots/{version}.db", env!("CARGO_MANIFEST_DIR"));
        let backup = Backup::read(source.as_ref()).unwrap();
        for conversion in [Conversion::ToKvd, Conversion::ToEtcd { root_password: None }] {
            convert(&backup, &file, &conversion).unwrap();
            assert_eq!(Backup::read(&file).unwrap().store.checkpoint(), backup.store.checkpoint());
        }
        let etcd = |password: &str| Conversion::ToEtcd { root_password: Some(Secret(password.to_owned())) };
        let error = convert(&backup, &file, &etcd(&"p".repeat(73))).err().unwrap();
        assert!(error.to_string().contains("(73 bytes): it must be 1 to 72 bytes long"), "{error}");
        convert(&backup, &file, &etcd("new")).unwrap();
        let in_etcd = load(&changed_by_etcd(fs::read(&file).unwrap()), true).unwrap();
        assert!(bcrypt::verify(in_etcd.store.access().find(ROOT).unwrap().1.unwrap(), "new"));
        assert_eq!(Backup::read(&file).unwrap().store.access(), backup.store.access());
    }
}

#[test]
fn a_restore_warns_only_if_it_keeps_the_revisions() {
    let bytes = backup_bytes(&with_keys(3, b"value"));
    let warns = |initial_cluster: &[&str], bump_revision, keep_revisions| {
        let dir = tempfile::tempdir().unwrap();
        let [name, peer_address, client_address] = ["a", "a:1", "a:2"].map(str::to_owned);
        let initial_cluster =
            initial_cluster.iter().map(|name| ((*name).to_owned(), "a:1".to_owned())).collect();
        let node = NewNode { dir: dir.path().join("data"), name, peer_address, client_address };
        let options =
            RestoreOptions { initial_cluster, bump_revision, keep_revisions, ..RestoreOptions::default() };
        let instructions = restore(load(&bytes, true).unwrap(), &node, &options).unwrap();
        let text = format!("{instructions}");
        assert!(text.contains("no node of the old cluster"), "{text}");
        text.contains("fencing tokens will repeat")
    };
    assert!(warns(&["a"], 0, true) && warns(&[], 0, true));
    assert!(!warns(&["a"], 0, false) && !warns(&[], 0, false) && !warns(&["a"], 9, false));
}

#[test]
fn verify_detects_a_value_corrupted_before_hashing() {
    let mut bytes = backup_bytes(&with_keys(3, b"a value"));
    let at = bytes.windows(7).position(|found| found == b"a value").unwrap();
    bytes[at] ^= 1;
    fix_hash(&mut bytes);
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), bytes).unwrap();
    let error = Backup::verify(file.path(), true).err().unwrap();
    assert!(error.to_string().contains("state hash"), "{error}");
}
