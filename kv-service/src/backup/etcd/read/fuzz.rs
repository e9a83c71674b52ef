//! Fuzzes the import of a bbolt database. The input is a list of pages joined by `SEPARATOR`, each without its trailing
//! zeros.
//!
//! The harness fills in valid checksums and a valid hash. Any store that loads must round-trip through a snapshot and a
//! backup.

use std::{env, fs};

use raft_core::state_machine::StateMachine;
use ring::digest::digest;

use super::*;
use crate::backup::etcd::bbolt::checksum;
use crate::backup::format;
use crate::fuzz::{SEPARATOR, Target, parts};
use crate::store::Store;
use crate::store::fuzz::{block, check_snapshot, empty_store, sample_logs};

const PAGE_BYTES: usize = 4096;

impl Target {
    /// etcd snapshots, and kvd backups in the same format.
    pub const BBOLT: Self = Self { check, seeds };
}

fn check(input: &[u8]) -> bool {
    let pages = parts(input);
    let mut bytes = vec![0; pages.len().min(32) * PAGE_BYTES];
    for (page, part) in bytes.chunks_mut(PAGE_BYTES).zip(pages) {
        let length = part.len().min(PAGE_BYTES);
        page[..length].copy_from_slice(&part[..length]);
    }
    for meta in bytes.chunks_mut(PAGE_BYTES).take(2) {
        let sum = checksum(&meta[16..72]);
        meta[72..80].copy_from_slice(&sum.to_le_bytes());
    }
    bytes.extend_from_slice(digest(&SHA256, &bytes).as_ref());
    let Ok(store) = load(&bytes) else { return false };
    check_snapshot(&store);
    assert_eq!(
        load(&backup_bytes(&store)).expect("kvd reads its own backup").checkpoint(),
        store.checkpoint()
    );
    true
}

fn load(bytes: &[u8]) -> Result<Store, ReadError> {
    thread_local!(static FILE: File = unnamed_file().expect("the temporary directory is writable"));
    FILE.with(|file| {
        let length = bytes.len() as u64;
        file.write_all_at(bytes, 0).and_then(|()| file.set_len(length)).expect("the disk has space");
        if is_backup(file, length) {
            Ok(read_backup(file, length, Keep::Everything)?.store)
        } else {
            Ok(read(file, length, false, Keep::Everything)?.0.store)
        }
    })
}

/// Creates an unlinked file without `tempfile`, which is available only to tests.
fn unnamed_file() -> io::Result<File> {
    let path = env::temp_dir().join(format!("kvd-fuzz-{:x}", rand::random::<u64>()));
    let file = File::create_new(&path)?;
    fs::remove_file(path).map(|()| file)
}

fn backup_bytes(store: &Store) -> Vec<u8> {
    let mut bytes = Vec::new();
    crate::backup::etcd::contents(store, None)
        .and_then(|contents| format::write(&contents, &mut bytes))
        .expect("writing to memory cannot fail");
    bytes
}

fn seeds() -> Vec<Vec<u8>> {
    let input = |file: &[u8]| {
        let trimmed_len = |page: &[u8]| page.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        file.as_chunks::<PAGE_BYTES>()
            .0
            .iter()
            .map(|page| &page[..trimmed_len(page)])
            .collect::<Vec<_>>()
            .join(SEPARATOR)
    };
    // Each long value fills a leaf, so the tree has a branch.
    let ([with_branch, ..], mut seeds) = (sample_logs(&[0; 4010]), Vec::new());
    for log in sample_logs(b"1").into_iter().chain([with_branch]) {
        let mut store = empty_store(crate::CLUSTER_VERSION);
        store.apply(&[block(1, &log)], &mut Vec::new()).expect("the samples are valid");
        let mut file = backup_bytes(&store);
        seeds.push(input(&file));
        // Raise the transaction ID so that the file is treated as an etcd snapshot.
        file[64] = 2;
        seeds.push(input(&file));
    }
    seeds
}
