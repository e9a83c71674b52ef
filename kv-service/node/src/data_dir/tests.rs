use std::assert_matches;
use std::iter::once_with;

use raft_core::testing::SimFs;
use raft_core::testing::sim_fs::PowerLoss;
use raft_core::types::{LogIndex, Term};

use super::*;

#[test]
fn a_fresh_directory_gets_an_id_and_keeps_it() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("a/b");
    let (sinks, _events) = raft_core::node::channels();
    let open =
        || DataDirectory::lock(&path).unwrap().open(&LogOptions::default(), &sinks, Peers::Unknown).unwrap();
    let first = open();
    assert!(first.cluster_id().is_none());
    let id = first.node_id;
    drop(first);
    let reopened = open();
    assert_eq!(reopened.node_id, id);
}

#[test]
fn only_one_process_can_lock_a_directory() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("n1");
    let _held = DataDirectory::lock(&path).unwrap();
    let error = DataDirectory::lock(&path).unwrap_err();
    assert_matches!(error, DataDirError::InUse { .. });
}

#[test]
fn a_directory_cannot_be_created_inside_a_file() {
    let parent = tempfile::tempdir().unwrap();
    let file = parent.path().join("file");
    std::fs::write(&file, "here").unwrap();
    let error = DataDirectory::lock(&file.join("n1")).unwrap_err().to_string();
    assert!(error.contains("choose a directory") && error.contains("file"), "{error}");
    assert_eq!(std::fs::read(&file).unwrap(), b"here");
}

#[test]
fn existing_parent_directories_are_fsynced() {
    let fs = SimFs::new(7);
    // Another process created the directory, and was killed before it synced the parent directory.
    fs.create_dir_all(Path::new("/a/b/data")).unwrap();
    for path in ["/a/b/data", "/a/b/data/"] {
        make_directory(&fs, Path::new(path)).unwrap();
        for loss in fs.power_losses() {
            let after = fs.power_loss(loss);
            assert!(after.read_dir(Path::new("/a/b/data")).is_ok(), "{loss:?}");
        }
    }
}

#[test]
fn crash_during_adoption_leaves_the_original_or_the_reserved_id() {
    let (path, reserved) = (Path::new("/data"), NodeId::new(7).unwrap());
    let options = LogOptions { segment_bytes: 128 << 10, ..LogOptions::default() };
    let start = |fs: &SimFs| {
        let directory = DataDirectory::lock_on(fs.clone(), path).unwrap();
        directory.complete_adoption(&options).unwrap();
        (directory.open(&options, &error_sinks().0, Peers::Listed).unwrap().node_id, directory)
    };
    for operations in 0.. {
        let fs = SimFs::new(operations);
        let (original_id, directory) = start(&fs);
        fs.crash_during(fs.operations() + operations);
        let is_complete = directory.adopt(reserved, &options).is_ok();
        for after in (0..8).map(|seed| fs.power_loss(PowerLoss::Torn(seed))).chain(once_with(|| fs.kill())) {
            let (id, _) = start(&after);
            assert!(
                id == reserved || id == original_id && !is_complete,
                "{id} after {operations} operations"
            );
            // A node that has run and then loses its log must get a new id.
            let wiped = after.power_loss(PowerLoss::Torn(operations));
            for name in wiped.read_dir(&path.join(LOG)).unwrap() {
                wiped.remove_file(&path.join(LOG).join(name)).unwrap();
            }
            assert!(![original_id, reserved].contains(&start(&wiped).0));
        }
        if is_complete {
            return assert!(operations > 10);
        }
    }
}

const SEGMENT_BYTES: usize = 128 << 10;
const STATE_BYTES: usize = 8 * SEGMENT_BYTES;

struct State;

impl SnapshotView for State {
    fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
        out.write_all(&vec![7; STATE_BYTES])
    }
}

/// Returns the stores of a starting node, and the events of its log.
fn start_stores(fs: &SimFs) -> (SegmentedLog<SimFs>, SnapshotFiles<SimFs>, Receiver<LogEvent>) {
    let (sender, events) = channel();
    let sinks = Sinks { log: Arc::new(move |event| _ = sender.send(event)), ..error_sinks().0 };
    let options = LogOptions { segment_bytes: SEGMENT_BYTES as u64, ..LogOptions::default() };
    let directory = DataDirectory::lock_on(fs.clone(), Path::new("/data")).unwrap();
    let (_, log, mut snapshots) = directory.open(&options, &sinks, Peers::Listed).unwrap().into_stores();
    snapshots.disable_throttling();
    (log, snapshots, events)
}

fn take_snapshot(snapshots: &mut SnapshotFiles<SimFs>, index: u64) {
    let meta = SnapshotMeta { last: EntryId::new(Term(0), LogIndex(index)), ..SnapshotMeta::NONE };
    snapshots.create(meta, Box::new(State));
    while snapshots.step() {}
}

#[test]
fn startup_reserves_snapshot_space_unless_an_old_snapshot_is_reusable() {
    for (snapshot_count, is_full) in [(1, true), (2, false)] {
        let fs = SimFs::new(1);
        let (_, mut snapshots, _) = start_stores(&fs);
        (1..=snapshot_count).for_each(|index| take_snapshot(&mut snapshots, index));
        drop(snapshots);
        fs.set_capacity(Some(snapshot_count as usize * STATE_BYTES + 6 * SEGMENT_BYTES));
        let (mut log, _snapshots, events) = start_stores(&fs);
        while log.prepare() {}
        assert_eq!(events.try_iter().any(|event| matches!(event, LogEvent::Full(true))), is_full);
    }
}

#[test]
fn a_snapshot_that_does_not_fit_aborts_active_transfers_of_older_ones() {
    let fs = SimFs::new(1);
    let (_log, mut snapshots, _) = start_stores(&fs);
    let [mut older, mut newest] = [1, 2].map(|index| {
        take_snapshot(&mut snapshots, index);
        snapshots.source().unwrap().1
    });
    older.read_chunk(0).unwrap();
    fs.set_capacity(Some(0));
    take_snapshot(&mut snapshots, 3);
    let error = older.read_chunk(1).unwrap_err().to_string();
    assert!(error.contains("the disk is full"), "{error}");
    newest.read_chunk(0).unwrap();
}
