//! Tests the migration of data directories from format 0.

use std::fs;
use std::path::Path;
use std::process::Command;

use raft_core::fs::File;
use raft_core::node::channels;
use raft_core::state_machine::StateMachine;
use raft_core::testing::SimFs;
use raft_log::LogOptions;
use tempfile::TempDir;

use super::*;
use crate::node::data_dir::Peers;
use crate::store::{Checkpoint, Store};

const DIR: &str = "/data";

fn unpack(fixture: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive = format!("{}/tests/fixtures/{fixture}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let mut tar = Command::new("tar");
    assert!(
        tar.args(["--strip-components=1", "-xzf", &archive, "-C"])
            .arg(dir.path())
            .status()
            .unwrap()
            .success()
    );
    dir
}

/// Copies the directory of the fixture's first node to a simulated disk.
fn disk(fixture: &TempDir) -> SimFs {
    let disk = SimFs::new(1);
    for directory in [LOG, SNAPSHOTS] {
        let to = Path::new(DIR).join(directory);
        disk.create_dir_all(&to).unwrap();
        for file in fs::read_dir(fixture.path().join("n1").join(directory)).unwrap().map(Result::unwrap) {
            let copy = disk.create_new(&to.join(file.file_name())).unwrap();
            copy.write_all_at(&fs::read(file.path()).unwrap(), 0).unwrap();
        }
    }
    disk.settle();
    disk
}

/// Performs the same file operations as a node does at startup.
fn start(disk: &SimFs) -> Result<Migration, DataDirError> {
    let directory = DataDirectory::lock_on(disk.clone(), Path::new(DIR))?;
    let migration = Migration::detect(&directory)?;
    directory.open(
        &LogOptions { segment_bytes: 64 << 10, ..LogOptions::default() },
        &channels().0,
        Peers::Unknown,
    )?;
    migration.complete(&directory)?;
    Ok(migration)
}

/// Applies the log to each snapshot, or to an empty store if there is no snapshot.
fn replay_stores(disk: &SimFs) -> Vec<Store> {
    let snapshots =
        raft_snapshot::inspect(&Path::new(DIR).join(SNAPSHOTS), disk, raft_snapshot::Options::default());
    let restore = |snapshot: raft_snapshot::Inspected| {
        let mut store = Store::new();
        store.restore(&mut snapshot.contents.unwrap().1).unwrap();
        store
    };
    let mut stores: Vec<_> = snapshots.unwrap().into_iter().map(restore).collect();
    if stores.is_empty() {
        stores.push(Store::new());
    }
    let log = raft_log::inspect(&Path::new(DIR).join(LOG), disk.clone()).unwrap();
    for block in log.entries().flat_map(Result::unwrap) {
        for entry in block.entries() {
            let mut builder = raft_core::BlockBuilder::new();
            builder.push(entry.kind, &[entry.payload]);
            let blocks = [builder.finish(entry.id.index, entry.id.term).unwrap()];
            for store in
                stores.iter_mut().filter(|store| store.stats().applied_index.next() == entry.id.index)
            {
                store.apply(&blocks, &mut Vec::new()).unwrap();
            }
        }
    }
    stores
}

fn state(disk: &SimFs) -> Checkpoint {
    replay_stores(disk).last().unwrap().checkpoint()
}

#[test]
#[ignore = "slow"]
fn a_crash_at_any_point_in_the_migration_loses_no_data() {
    for name in ["cd7c1a0-log", "cd7c1a0-snapshot"] {
        let fixture = unpack(name);
        let baseline = disk(&fixture);
        let (expected, first_operation) = (state(&baseline), baseline.operations());
        let keys = fs::read_to_string(fixture.path().join("expected.jsonl")).unwrap().lines().count();
        assert_eq!(replay_stores(&baseline)[0].stats().keys, keys as u64);
        assert_eq!(start(&baseline).unwrap(), Migration { has_format_0: true, is_complete: false });
        assert!(baseline.operations() >= first_operation + 4);
        for operation in first_operation..baseline.operations() {
            let disk = disk(&fixture);
            disk.crash_during(operation);
            drop(start(&disk));
            assert!(disk.crashed().is_some(), "{name}, operation {operation}");
            let losses = disk.power_losses().into_iter().map(|loss| disk.power_loss(loss));
            for after in losses.chain([disk.kill()]) {
                assert!(start(&after).unwrap().has_format_0, "{name}, operation {operation}");
                assert_eq!(start(&after).unwrap(), Migration { has_format_0: true, is_complete: true });
                assert_eq!(state(&after), expected, "{name}, operation {operation}");
            }
        }
    }
}

#[test]
fn nodes_with_different_snapshots_of_format_0_reach_the_same_state() {
    let stores = replay_stores(&disk(&unpack("cd7c1a0-snapshot")));
    assert_eq!(stores.len(), 2);
    assert_eq!(stores[0].checkpoint(), stores[1].checkpoint());
}

#[test]
fn a_directory_of_format_1_is_not_taken_for_format_0() {
    for name in ["1b1be66-log", "1b1be66-snapshot"] {
        let disk = disk(&unpack(name));
        start(&disk).unwrap();
        assert_eq!(start(&disk).unwrap(), Migration { has_format_0: false, is_complete: true });
    }
}
