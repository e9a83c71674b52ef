//! Tests snapshots that take several reads, on the real file system, where those reads bypass the page cache.

use std::assert_matches;
use std::fs;
use std::io::Read;
use std::path::Path;

use raft_core::fs::StdFs;
use raft_core::storage::{SnapshotEvent, SnapshotStore};
use raft_snapshot::internal::load_newest;
use raft_snapshot::{Options, SnapshotThread};
use tempfile::TempDir;

use crate::support::{State, Store, file_name, meta_at, only};

const MIB: usize = 1 << 20;

fn store_with(options: Options, length: usize) -> (TempDir, Store<StdFs>, Vec<u8>) {
    // The system's directory for temporary files is often in memory.
    let dir = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let state: Vec<u8> = (0..=250).collect::<Vec<u8>>().repeat(length / 251 + 1)[..length].to_vec();
    let mut store = Store::try_open(dir.path(), StdFs, options).unwrap();
    store.files.disable_throttling();
    store.files.create(meta_at(20), Box::new(State(state.clone())));
    assert_matches!(only(store.run()), SnapshotEvent::Created(_));
    (dir, store, state)
}

fn load(dir: &Path) -> Option<Vec<u8>> {
    let read_all = |body: &mut dyn Read| {
        let mut state = Vec::new();
        body.read_to_end(&mut state).ok().map(|_| state)
    };
    load_newest(dir, &StdFs, Options::default(), read_all).map(|(state, _)| state)
}

#[test]
fn every_reader_returns_the_state_whatever_the_page_size() {
    for page_bytes in [1000, 4096, 64 << 10, 700_001, 1 << 20] {
        for length in [0, MIB - 300, MIB, 6 * MIB + 1] {
            let (dir, store, state) = store_with(Options { page_bytes, ..Options::default() }, length);
            assert!(store.read().unwrap() == state && load(dir.path()).unwrap() == state);
            let (_, mut reader) = SnapshotThread::spawn(store.files).unwrap().reader().unwrap();
            let mut read = Vec::new();
            reader.read_to_end(&mut read).unwrap();
            assert!(read == state && reader.read(&mut [0]).unwrap() == 0);
        }
    }
}

#[test]
fn a_corrupt_page_ends_the_intact_bytes_with_an_error_that_never_looks_like_the_end() {
    let (dir, store, state) = store_with(Options::default(), 3 * MIB);
    let path = dir.path().join(file_name(20));
    let intact = fs::read(&path).unwrap();
    let thread = SnapshotThread::spawn(store.files).unwrap();
    for page in [1, 15, 16, 21, 48] {
        let offset = page << 16;
        let mut corrupt = intact.clone();
        corrupt[offset] ^= 1;
        fs::write(&path, corrupt).unwrap();
        assert_eq!(load(dir.path()), None);

        let (_, mut reader) = thread.reader().unwrap();
        let mut read = Vec::new();
        let error = reader.read_to_end(&mut read).unwrap_err().to_string();
        assert!(error.contains(&format!("checksum of page {page} ")), "{error}");
        assert!(state.starts_with(&read) && offset - read.len() < 1000, "{} of {offset}", read.len());
        assert!(reader.read(&mut [0]).is_err());
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_load_leaves_the_file_out_of_the_page_cache() {
    use raft_core::fs::File;

    let bytes_from_device = |path: &Path| {
        let total = || {
            let counters = fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
            counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok()).unwrap_or(0)
        };
        let before: usize = total();
        fs::read(path).unwrap();
        total() - before
    };
    let (dir, _store, _) = store_with(Options::default(), 16 * MIB);
    let path = dir.path().join(file_name(20));
    let file = fs::File::open(&path).unwrap();
    if file.open_direct_reader().is_none() || bytes_from_device(&path) < 16 * MIB {
        return eprintln!("SKIPPED: {} is not an uncompressed file on a block device", path.display());
    }
    load(dir.path()).unwrap();
    assert!(bytes_from_device(&path) > 8 * MIB);
}
