//! Tests the writes that bypass the page cache, on the real file system.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{fs, thread};

use raft_core::fs::{File, Fs, StdFs};
use raft_core::snapshot::SnapshotMeta;
use raft_core::storage::{LogStore, ReadRequest, Write};
use raft_core::{Block, EntryId, LogIndex, Term, WriteId};
use raft_log::{Inspection, LogOptions, LogReader, SegmentedLog, create, inspect};
use tempfile::TempDir;

use crate::hook_fs::{Call, HookFs};
use crate::support::{SMALL, node_id, open_log};
use crate::world::block;

/// A segment holds about 30 entries.
const OPTIONS: LogOptions = LogOptions { segment_bytes: 1 << 20, ..SMALL };

fn new_log<F: Fs>(options: &LogOptions, fs: &F) -> (TempDir, SegmentedLog<F>) {
    // The system's directory for temporary files is often in memory.
    let dir = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    create(dir.path(), fs.clone(), options, node_id()).unwrap();
    let log = open_log(fs, dir.path(), options, &SnapshotMeta::NONE).unwrap().log;
    (dir, log)
}

fn entry(index: u64) -> Block {
    block(EntryId::new(Term(0), LogIndex(index - 1)), Term(0), 1, 30_000)
}

fn append<F: Fs>(log: &mut SegmentedLog<F>, index: u64) {
    log.submit(Write { id: WriteId(index), append: vec![entry(index)].into(), ..Write::default() });
    while log.step() || log.prepare() {}
}

fn check<F: Fs>(reader: &LogReader<F>, index: u64) {
    let request =
        ReadRequest { id: 0, from: LogIndex(index), through: LogIndex(index), max_bytes: usize::MAX };
    assert!(reader.read(request).unwrap() == [entry(index)], "entry {index} has changed");
}

/// Reads a file. Returns how many bytes came from the device, or 0 if the kernel does not count them.
fn uncached_bytes(path: &Path) -> u64 {
    let total = || {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
        counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok()).unwrap_or(0)
    };
    let before = total();
    fs::read(path).unwrap();
    total() - before
}

#[test]
fn files_stay_out_of_the_page_cache_unless_the_option_asks_for_it() {
    let segment = "0000000000000002.seg";
    for (name, page_cache) in [(segment, false), ("spare", false), (segment, true)] {
        let (dir, mut log) = new_log(&LogOptions { page_cache, ..OPTIONS }, &StdFs);
        (1..=100).for_each(|index| append(&mut log, index));
        let path = dir.path().join(name);
        let uncached = uncached_bytes(&path);
        StdFs.open(&path, false).unwrap().drop_cache().unwrap();
        let all = uncached_bytes(&path);
        if all < OPTIONS.segment_bytes {
            return eprintln!("SKIPPED: {} is not an uncompressed file on a block device", path.display());
        }
        assert_eq!(uncached < all / 2, page_cache, "{name}: {uncached} of {all} bytes came from the device");
    }
}

#[test]
fn reused_files_return_the_new_entries_although_their_old_pages_were_cached() {
    let (_dir, mut log) = new_log(&OPTIONS, &StdFs);
    for last in (20..=400).step_by(20) {
        (last - 19..=last).for_each(|index| append(&mut log, index));
        (last - 19..=last).for_each(|index| check(&log.reader(), index));
        log.compact(LogIndex(last));
    }
    assert!(log.stats().segments_recycled.get() > 5);
}

#[test]
fn a_log_reuses_as_many_files_as_it_fills_between_snapshots_and_no_more() {
    let options = LogOptions { segment_bytes: 128 << 10, ..OPTIONS };
    let (dir, mut log) = new_log(&options, &StdFs);
    let files = || fs::read_dir(dir.path()).unwrap().count();
    let compact = |log: &mut SegmentedLog<StdFs>, through: u64, snapshot_segments: u64| {
        log.reserve().set(snapshot_segments * options.segment_bytes);
        log.compact(LogIndex(through));
        while log.step() || log.prepare() {}
    };
    // A segment holds three entries.
    (1..=90).for_each(|index| append(&mut log, index));
    let peak = files();
    compact(&mut log, 90, 30);
    assert!(log.stats().segments_recycled.get() >= 28);
    (91..=174).for_each(|index| append(&mut log, index));
    assert_eq!(files(), peak);

    compact(&mut log, 174, 30);
    assert_eq!(files(), peak);
    compact(&mut log, 174, 1);
    assert!(files() <= peak - 18, "a store that has shrunk keeps {} of {peak} files", files());
}

#[test]
fn the_first_read_waits_for_a_direct_write_and_later_writes_use_the_page_cache() {
    let shared = Arc::new((AtomicU64::new(0), AtomicBool::new(false)));
    let ((direct_writes, pause_next_write), hook_shared) = (&*shared, shared.clone());
    let (report_pause, paused) = mpsc::channel();
    let (_dir, mut log) = new_log(
        &OPTIONS,
        &HookFs::new(StdFs, move |call| {
            let (direct_writes, pause_next_write) = &*hook_shared;
            if call == Call::Write && pause_next_write.swap(false, SeqCst) {
                report_pause.send(()).unwrap();
                thread::sleep(Duration::from_millis(100));
            }
            direct_writes.fetch_add(u64::from(call == Call::Direct), SeqCst);
            Ok(())
        }),
    );
    append(&mut log, 1);
    direct_writes.store(0, SeqCst);
    pause_next_write.store(true, SeqCst);
    let reader = log.reader();
    thread::scope(|scope| {
        scope.spawn(|| append(&mut log, 2));
        paused.recv_timeout(Duration::from_secs(60)).unwrap();
        check(&reader, 1);
        assert_eq!(direct_writes.load(SeqCst), 1, "the read waits for the write");
    });
    append(&mut log, 3);
    assert_eq!(direct_writes.load(SeqCst), 1, "a segment with a reader gets no direct write");
}

#[test]
fn inspections_during_direct_writes_leave_no_outdated_page_in_the_cache() {
    let (dir, mut log) = new_log(&LogOptions { segment_bytes: 16 << 20, ..OPTIONS }, &StdFs);
    thread::scope(|scope| {
        let writer = scope.spawn(|| (1..=400).for_each(|index| append(&mut log, index)));
        while !writer.is_finished() {
            let Inspection { damage, refusals, .. } = inspect(dir.path(), StdFs).unwrap();
            assert!(damage.is_empty() && refusals.is_empty(), "{damage:?} {refusals:?}");
        }
    });
    (1..=400).for_each(|index| check(&log.reader(), index));
}

#[test]
fn an_unaligned_direct_write_succeeds_and_leaves_the_file_readable() {
    let file = tempfile::tempfile_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    file.write_direct_at(b"abc", 1).unwrap();
    let mut bytes = [1; 4];
    file.read_exact_at(&mut bytes, 0).unwrap();
    assert_eq!(&bytes, b"\0abc");
}
