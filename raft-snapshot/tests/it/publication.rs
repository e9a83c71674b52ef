//! Creates snapshots, publishes received ones, removes old ones, and refuses invalid ones.

use std::assert_matches;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raft_core::fs::StdFs;
use raft_core::snapshot::{SnapshotMeta, SnapshotView};
use raft_core::storage::{SnapshotEvent, SnapshotStore};
use raft_core::testing::SimFs;
use raft_core::testing::sim_fs::OperationKind;
use raft_snapshot::Options;

use crate::support::*;

fn snapshots(fs: &SimFs) -> Vec<String> {
    fs.image(DIR).unwrap().into_keys().filter(|name| name != "lock").collect()
}

#[test]
fn a_new_directory_has_no_snapshot() {
    let store = Store::open(&disk());
    assert!(
        store.files.latest().is_none() && store.files.source().is_none() && store.files.reader().is_none()
    );
    assert!(store.report.latest.is_none() && store.report.damaged.is_empty());
}

#[test]
fn a_created_snapshot_is_the_newest_and_contains_the_bytes_of_the_view() {
    let mut store = Store::open(&disk());
    let info = store.create(10);
    assert_eq!(info.meta, meta_at(10));
    assert_eq!(store.files.latest(), Some(info));
    assert_eq!(store.files.reader().unwrap().0, meta_at(10));
    assert_eq!(store.read().unwrap(), state_at(10));
}

#[test]
fn the_store_does_nothing_before_the_first_step() {
    let fs = disk();
    let mut store = Store::open(&fs);
    let before = fs.operations();
    store.files.create(meta_at(10), Box::new(State(state_at(10))));
    let sink = store.sink(&remote_snapshot(20).0);
    drop(sink);
    assert_eq!((fs.operations(), store.latest_index()), (before, 0));
    assert!(store.files.step());
    assert_eq!(store.latest_index(), 10);
    assert!(!store.files.step());
}

#[test]
fn a_state_of_any_length_around_the_page_size_is_read_back() {
    let fs = disk();
    let mut store = Store::open(&fs);
    for length in 0..300 {
        let state: Vec<u8> = state_at(1).into_iter().cycle().take(length).collect();
        store.files.create(meta_at(10 + length as u64), Box::new(State(state.clone())));
        let SnapshotEvent::Created(info) = only(store.run()) else { panic!("{length}") };
        assert_eq!(store.read().unwrap(), state, "{length}");
        assert_eq!(
            fs.contents(format!("{DIR}/{}", file_name(10 + length as u64))).unwrap().len() as u64,
            info.length
        );
    }
}

#[test]
fn two_nodes_write_the_same_file_even_if_their_views_split_the_writes_differently() {
    struct SingleWrite(Vec<u8>);
    impl SnapshotView for SingleWrite {
        fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
            out.write_all(&self.0)?;
            out.flush()
        }
    }
    let (here, there) = (disk(), disk());
    let here_info = Store::open(&here).create(10);
    let mut store = Store::open(&there);
    store.files.create(meta_at(10), Box::new(SingleWrite(state_at(10))));
    let SnapshotEvent::Created(there_info) = only(store.run()) else { panic!() };
    assert_eq!(here_info, there_info);
    assert_eq!(here.image(DIR).unwrap(), there.image(DIR).unwrap());
}

#[test]
fn the_store_keeps_the_newest_two_snapshots() {
    let fs = disk();
    let mut store = Store::open(&fs);
    for index in [10, 20, 30, 40] {
        store.create(index);
    }
    assert_eq!(snapshots(&fs), [file_name(30), file_name(40)]);
    drop(store);
    let mut store = Store::open(&fs);
    store.create(50);
    assert_eq!(snapshots(&fs), [file_name(40), file_name(50)]);
}

#[test]
fn a_snapshot_with_the_same_last_entry_replaces_the_newest() {
    let mut store = Store::open(&disk());
    store.create(20);
    store.files.create(meta_at(20), Box::new(State(b"repaired".to_vec())));
    assert_matches!(only(store.run()), SnapshotEvent::Created { .. });
    assert_eq!(store.read().unwrap(), b"repaired");
    store.create(30);
    store.create(40);
}

#[test]
fn an_older_snapshot_is_refused() {
    let mut store = Store::open(&disk());
    store.create(20);
    for index in [10, 0] {
        let event = store.try_create(index);
        assert_matches!(event, SnapshotEvent::Failed { received: false, last, .. } if last == meta_at(index).last);
        assert!(
            reason(&event).contains("not newer than the published snapshot of entry 20@2"),
            "{}",
            reason(&event)
        );
    }
    let mut lower_term = meta_at(30);
    lower_term.last.term = meta_at(10).last.term;
    store.files.create(lower_term, Box::new(State(Vec::new())));
    assert!(reason(&only(store.run())).contains("not newer"));
    assert_eq!((store.latest_index(), store.read().unwrap()), (20, state_at(20)));
}

#[test]
fn a_snapshot_without_a_last_entry_is_refused() {
    let mut store = Store::open(&disk());
    store.files.create(SnapshotMeta::NONE, Box::new(State(Vec::new())));
    assert!(reason(&only(store.run())).contains("not newer"));
}

#[test]
fn a_failing_or_panicking_view_publishes_nothing_and_leaves_no_file() {
    struct Failing;
    impl SnapshotView for Failing {
        fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
            out.write_all(&[1; 1000])?;
            Err(io::Error::other("the view fails"))
        }
    }
    struct Panicking;
    impl SnapshotView for Panicking {
        fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
            out.write_all(&[1; 1000])?;
            panic!("the view panics")
        }
    }
    let fs = disk();
    let mut store = Store::open(&fs);
    store.create(10);
    let views: [(Box<dyn SnapshotView>, &str); 2] =
        [(Box::new(Failing), "the view fails"), (Box::new(Panicking), "panicked: the view panics")];
    for (view, expected) in views {
        store.files.create(meta_at(20), view);
        let event = only(store.run());
        assert!(reason(&event).contains(expected), "{}", reason(&event));
        assert_eq!(snapshots(&fs), [file_name(10)]);
    }
    store.create(20);
    assert_eq!(store.read().unwrap(), state_at(20));
}

#[test]
fn a_view_that_ignores_a_failed_write_publishes_nothing() {
    struct Ignoring(Vec<u8>);
    impl SnapshotView for Ignoring {
        fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
            self.0.chunks(50).for_each(|piece| _ = out.write_all(piece));
            Ok(())
        }
    }
    let fs = disk();
    let mut store = Store::open(&fs);
    // The first operation creates the file, and the second writes the page with the header. Pages of the body
    // follow.
    for page in 2..5 {
        fs.fail_at(fs.operations() + page);
        store.files.create(meta_at(10), Box::new(Ignoring(state_at(10))));
        let event = only(store.run());
        assert!(reason(&event).contains("ignored the error"), "{}", reason(&event));
    }
    store.create(10);
}

#[test]
fn the_view_is_dropped_before_the_event_is_reported() {
    struct DropFlag(Arc<AtomicBool>);
    impl SnapshotView for DropFlag {
        fn write_to(&self, _: &mut dyn io::Write) -> io::Result<()> {
            Ok(())
        }
    }
    impl Drop for DropFlag {
        fn drop(&mut self) {
            self.0.store(true, Ordering::SeqCst);
        }
    }
    let (dropped, seen) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let (at_drop, at_event) = (Arc::clone(&dropped), Arc::clone(&seen));
    let events = Arc::new(move |_| at_event.store(at_drop.load(Ordering::SeqCst), Ordering::SeqCst));
    let (mut files, _) = raft_snapshot::SnapshotFiles::open(DIR.as_ref(), disk(), SMALL, events).unwrap();
    files.create(meta_at(10), Box::new(DropFlag(dropped)));
    assert!(files.step());
    assert!(seen.load(Ordering::SeqCst));
}

#[test]
fn too_many_jobs_fail_at_once_and_the_others_are_done_in_order() {
    let mut store = Store::open(&disk());
    for index in (10..).step_by(10).take(18) {
        store.files.create(meta_at(index), Box::new(State(state_at(index))));
    }
    let events = store.run();
    assert!(
        reason(&events[0]).contains("16 jobs are already waiting")
            && reason(&events[1]).contains("already waiting")
    );
    let created = events[2..].iter().map(|event| match event {
        SnapshotEvent::Created(info) => info.meta.last.index.0,
        other => panic!("{other:?}"),
    });
    assert!(created.eq((10..=160).step_by(10)));
}

/// Shrinks the disk, so that only `bytes` are free.
fn leave_free(fs: &SimFs, bytes: usize) {
    let used: usize = fs.image(DIR).unwrap().values().map(Vec::len).sum();
    fs.set_capacity(Some(used + bytes));
}

#[test]
fn a_full_disk_fails_the_job_and_its_file_is_removed() {
    let fs = disk();
    let mut store = Store::open(&fs);
    store.create(10);
    leave_free(&fs, 200);
    let event = store.try_create(20);
    assert!(reason(&event).contains(".part: writing the snapshot failed after"), "{}", reason(&event));
    assert_eq!(snapshots(&fs), [file_name(10)]);
    fs.set_capacity(None);
    store.create(20);
}

/// The free space is twice the size of the last snapshot, but the new snapshot is larger still.
#[test]
fn the_oldest_snapshot_is_removed_if_a_new_one_needs_the_space() {
    let fs = disk();
    let mut store = Store::open(&fs);
    store.create(10);
    let newest = store.create(20);
    let free = 2 * newest.length as usize;
    leave_free(&fs, free);
    store.files.create(meta_at(30), Box::new(State(vec![7; free])));
    let event = only(store.run());
    assert_matches!(event, SnapshotEvent::Created(_));
    assert_eq!(snapshots(&fs), [file_name(30)]);
}

#[test]
fn on_a_small_disk_the_older_snapshot_is_removed_before_the_next_one_is_written() {
    struct AssertsOlderRemoved(SimFs);
    impl SnapshotView for AssertsOlderRemoved {
        fn write_to(&self, _: &mut dyn io::Write) -> io::Result<()> {
            let names = snapshots(&self.0);
            assert!(names.contains(&file_name(20)) && !names.contains(&file_name(10)), "{names:?}");
            Ok(())
        }
    }
    let fs = disk();
    let mut store = Store::open(&fs);
    store.create(10);
    let newest = store.create(20);
    leave_free(&fs, newest.length as usize);
    store.files.create(meta_at(30), Box::new(AssertsOlderRemoved(fs)));
    let event = only(store.run());
    assert_matches!(event, SnapshotEvent::Created(_));
}

/// A removed file occupies disk space while a source has it open.
#[test]
fn a_full_disk_closes_the_stalled_sources_of_older_snapshots() {
    for is_received in [false, true] {
        let fs = disk();
        let mut store = Store::open(&fs);
        let [mut stalled, mut active, mut newest] = [10, 20, 30].map(|index| {
            store.create(index);
            store.files.source().unwrap().1
        });
        fs.set_capacity(Some(0));
        for _ in 0..2 {
            if is_received {
                let (info, mut source) = remote_snapshot(40);
                transfer(&info, &mut *source, &mut *store.sink(&info)).unwrap_err();
            } else {
                store.files.create(meta_at(40), Box::new(State(vec![7; 700])));
                assert_matches!(only(store.run()), SnapshotEvent::Failed { .. });
            }
            active.read_chunk(0).unwrap();
        }
        let error = stalled.read_chunk(0).unwrap_err().to_string();
        assert!(error.contains("the disk is full"), "{error}");
        newest.read_chunk(0).unwrap();
    }
}

#[test]
fn a_partial_file_is_removed_when_a_newer_snapshot_makes_it_useless() {
    let fs = disk();
    let mut store = Store::open(&fs);
    let parts = || snapshots(&fs).iter().filter(|name| name.ends_with(".part")).count();
    for index in [20, 40] {
        let (info, mut source) = remote_snapshot(index);
        let mut sink = store.sink(&info);
        sink.have().unwrap();
        sink.write_chunk(0, &source.read_chunk(0).unwrap()).unwrap();
        drop(sink);
        store.create(index - 10);
        assert_eq!(parts(), 1, "a later transfer can continue the file");
    }
    store.create(50);
    assert_eq!(parts(), 0);
}

#[test]
fn a_single_disk_error_never_loses_a_published_snapshot() {
    let dry_run = disk();
    let mut store = Store::open(&dry_run);
    store.create(10);
    store.create(20);
    let first = dry_run.operations();
    store.create(30);
    let log = dry_run.operation_log().split_off(first as usize);
    for (number, operation) in (first..).zip(log) {
        let fs = disk();
        let mut store = Store::open(&fs);
        store.create(10);
        store.create(20);
        fs.fail_at(number);
        let event = store.try_create(30);
        let expected = if operation.kind == OperationKind::RemoveFile { 30 } else { 20 };
        assert_eq!(store.latest_index(), expected, "{operation:?}: {event:?}");
        assert_eq!(store.read().unwrap(), state_at(expected), "{operation:?}");
        assert_eq!(store.files.fatal_error().is_some(), operation.kind == OperationKind::SyncDir);
        if operation.kind == OperationKind::SyncDir {
            let again = store.try_create(40);
            assert!(
                reason(&again).contains("an earlier fsync of the directory failed"),
                "{}",
                reason(&again)
            );
        } else {
            store.create(40);
            assert_eq!(snapshots(&fs).len(), 2, "{operation:?}");
        }
        drop(store);
        assert!(Store::open(&fs.power_loss(fs.power_losses()[0])).latest_index() >= expected);
    }
}

#[test]
fn the_files_are_the_same_on_real_and_simulated_disks() {
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path().join("snapshots");
    let simulated = disk();
    let mut store = Store::open_in(&dir, StdFs);
    let mut twin = Store::open(&simulated);
    for index in [10, 20, 30] {
        assert_eq!(store.create(index), twin.create(index));
    }
    drop(store);
    let store = Store::open_in(&dir, StdFs);
    assert_eq!((store.latest_index(), store.read().unwrap()), (30, state_at(30)));
    for index in [20, 30] {
        let real = std::fs::read(dir.join(file_name(index))).unwrap();
        assert_eq!(real, simulated.contents(format!("{DIR}/{}", file_name(index))).unwrap());
    }
    assert!(!dir.join(file_name(10)).exists());
}

#[test]
fn a_large_state_is_read_back_with_default_options() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = Store::try_open(directory.path(), StdFs, Options::default()).unwrap();
    let state: Vec<u8> = (0..3_000_000u32).map(|at| (at ^ (at >> 7)) as u8).collect();
    store.files.create(meta_at(10), Box::new(State(state.clone())));
    let SnapshotEvent::Created(info) = only(store.run()) else { panic!() };
    assert_eq!(info.chunk_count(), 12);
    assert_eq!(store.read().unwrap(), state);
}

#[test]
fn the_older_snapshot_is_removed_if_a_received_one_needs_the_space() {
    let fs = disk();
    let mut store = Store::open(&fs);
    store.create(10);
    store.create(20);
    let (info, mut source) = remote_snapshot(30);
    leave_free(&fs, info.length as usize / 2);
    transfer(&info, &mut *source, &mut *store.sink(&info)).unwrap_err();
    assert_eq!(snapshots(&fs), [file_name(20)]);
    transfer(&info, &mut *source, &mut *store.sink(&info)).unwrap();
    store.publish(&info);
    assert_eq!(store.read().unwrap(), state_at(30));
}

#[test]
fn an_unpublished_received_file_is_removed_on_a_full_disk() {
    for is_received in [false, true] {
        let fs = disk();
        let mut store = Store::open(&fs);
        let (unused, mut source) = remote_snapshot(20);
        transfer(&unused, &mut *source, &mut *store.sink(&unused)).unwrap();
        let (info, mut source) = remote_snapshot(30);
        fs.set_capacity(Some((info.length + unused.length - 1) as usize));
        if is_received {
            transfer(&info, &mut *source, &mut *store.sink(&info)).unwrap_err();
            transfer(&info, &mut *source, &mut *store.sink(&info)).unwrap();
            store.publish(&info);
        } else {
            store.create(30);
        }
        assert_eq!(snapshots(&fs), [file_name(30)]);
    }
}

#[test]
fn a_corrupt_snapshot_is_removed_on_a_full_disk() {
    for is_received in [false, true] {
        let fs = disk();
        Store::open(&fs).create(10);
        fs.flip_bit(format!("{DIR}/{}", file_name(10)), 1000).unwrap();
        let mut store = Store::open(&fs);
        let corrupt_bytes = fs.contents(format!("{DIR}/{}.damaged", file_name(10))).unwrap().len();
        assert_eq!(raft_snapshot::reusable_bytes(DIR.as_ref(), &fs), corrupt_bytes as u64);
        let (info, mut source) = remote_snapshot(20);
        fs.set_capacity(Some(info.length as usize + corrupt_bytes - 1));
        if is_received {
            transfer(&info, &mut *source, &mut *store.sink(&info)).unwrap_err();
            transfer(&info, &mut *source, &mut *store.sink(&info)).unwrap();
            store.publish(&info);
        } else {
            store.create(20);
        }
        assert_eq!(snapshots(&fs), [file_name(20)]);
    }
}

#[test]
fn large_snapshots_are_written_and_received_with_a_sync_after_every_4_mib() {
    let disks = [disk(), disk()];
    let [mut sender, mut receiver] =
        disks.clone().map(|fs| Store::try_open(DIR, fs, Options::default()).unwrap());
    sender.files.create(meta_at(10), Box::new(State(vec![7; 9 << 20])));
    sender.run();
    let (info, mut source) = sender.files.source().unwrap();
    transfer(&info, &mut *source, &mut *receiver.sink(&info)).unwrap();
    for fs in disks {
        assert_eq!(
            fs.operation_log().iter().filter(|operation| operation.kind == OperationKind::SyncData).count(),
            3
        );
    }
}

#[test]
fn without_throttling_the_writer_syncs_the_same_file_once() {
    let [throttled, unthrottled] = [(true, 3), (false, 1)].map(|(is_throttled, syncs)| {
        let fs = disk();
        let mut store = Store::try_open(DIR, fs.clone(), Options::default()).unwrap();
        if !is_throttled {
            store.files.disable_throttling();
        }
        store.files.create(meta_at(10), Box::new(State(vec![7; 9 << 20])));
        store.run();
        assert_eq!(
            fs.operation_log().iter().filter(|operation| operation.kind == OperationKind::SyncData).count(),
            syncs
        );
        store.files.latest().unwrap()
    });
    assert_eq!(throttled, unthrottled);
}

#[test]
fn the_writer_pauses_for_as_long_as_it_has_worked() {
    const WORK: Duration = Duration::from_millis(100);
    /// A view that takes the time `WORK` to write its first 4 MiB.
    struct Slow;
    impl SnapshotView for Slow {
        fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
            out.write_all(&vec![7; 3 << 20])?;
            std::thread::sleep(WORK);
            let began = Instant::now();
            out.write_all(&vec![7; 2 << 20])?;
            assert!(began.elapsed() >= WORK, "no pause after 4 MiB");
            Ok(())
        }
    }
    let mut store = Store::try_open(DIR, disk(), Options::default()).unwrap();
    store.files.create(meta_at(10), Box::new(Slow));
    let event = only(store.run());
    assert_matches!(event, SnapshotEvent::Created(_));
}

#[test]
fn a_full_disk_removes_the_file_of_a_transfer_only_after_the_transfer_has_ended() {
    let fs = disk();
    let mut store = Store::open(&fs);
    let (info, _) = remote_snapshot(40);
    fs.set_capacity(Some(info.length as usize + 200));
    let mut sink = store.sink(&info);
    sink.have().unwrap();
    assert_matches!(store.try_create(10), SnapshotEvent::Failed { .. });
    drop(sink);
    store.create(10);
    assert_eq!(snapshots(&fs), [file_name(10)]);
}

#[test]
fn the_older_snapshot_is_not_removed_in_advance_if_the_newest_is_corrupt() {
    struct Failing;
    impl SnapshotView for Failing {
        fn write_to(&self, _: &mut dyn io::Write) -> io::Result<()> {
            Err(io::Error::other("interrupted"))
        }
    }
    let fs = disk();
    let mut store = Store::open(&fs);
    store.create(10);
    let newest = store.create(20);
    leave_free(&fs, newest.length as usize);
    fs.flip_bit(format!("{DIR}/{}", file_name(20)), 300 * 8).unwrap();
    store.files.source().unwrap().1.read_chunk(1).unwrap_err();
    store.files.create(meta_at(30), Box::new(Failing));
    store.run();
    assert_eq!(Store::open(&fs.kill()).latest_index(), 10);
}
