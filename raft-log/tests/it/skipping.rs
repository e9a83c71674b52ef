//! Tests `open_recent`, which skips the segments that a snapshot covers.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_core::fs::Fs;
use raft_core::storage::{LogStore, ReadFailure, ReadRequest};
use raft_core::testing::SimFs;
use raft_core::{EntryId, LogIndex, Options, Term};
use raft_log::{LogOptions, OpenError, Opened, SegmentedLog, Verify, open_recent};

use crate::hook_fs::{Call, HookFs};
use crate::support::{DIR, SMALL, open_log};
use crate::world::{Step, World, contents, snapshot};

/// A closed log of 40 entries, each in its own batch. A segment holds two of them.
fn forty_entries() -> SimFs {
    written(SMALL, 40, 30)
}

fn written(options: LogOptions, entries: usize, bytes: usize) -> SimFs {
    let mut world = World::new(SimFs::new(1));
    world.options = options;
    let mut script = vec![Step::Vote];
    script.extend([Step::Append(1, bytes), Step::Settle].repeat(entries));
    world.run(&script).unwrap();
    world.close();
    world.fs
}

fn entry(index: u64) -> EntryId {
    EntryId::new(Term(1), LogIndex(index))
}

fn retaining(retained_entries: u64) -> Options {
    Options { retained_entries, ..Options::default() }
}

fn open_after<F: Fs>(
    fs: &F,
    options: &LogOptions,
    floor: u64,
    raft: &Options,
) -> Result<(SegmentedLog<F>, Opened), OpenError> {
    open_recent(Path::new(DIR), fs.clone(), options, entry(floor), raft, Arc::new(drop))
}

fn finish_background_work(log: &mut SegmentedLog<SimFs>) {
    while log.step() {}
    while log.prepare() {}
}

/// The entry before the first one that the files hold.
fn base_on_disk(fs: &SimFs, floor: EntryId) -> u64 {
    open_log(fs, Path::new(DIR), &SMALL, &snapshot(floor)).unwrap().opened.recovered.base.index.0
}

#[test]
fn the_retained_entries_are_read_and_earlier_ones_are_not_served() {
    let fs = forty_entries();
    for (retained, base) in [(0, 28), (2, 28), (3, 26), (10, 20), (100, 0)] {
        let (log, opened) = open_after(&fs, &SMALL, 30, &retaining(retained)).unwrap();
        assert_eq!(opened.recovered.base.index.0, base, "{retained} retained entries");
        assert_eq!(opened.report.skipped_segments as u64, base / 2);
        assert_eq!(contents(&log, &opened.recovered).unwrap().entries.len() as u64, 40 - base);
        let first = ReadRequest { id: 0, from: LogIndex(1), through: LogIndex(1), max_bytes: 1 };
        assert_eq!(matches!(log.reader().read(first), Err(ReadFailure::Compacted { .. })), base > 0);
    }
}

#[test]
fn the_byte_limit_caps_the_retained_entries_and_full_verification_skips_nothing() {
    let fs = forty_entries();
    let capped = Options { max_lag_bytes: 2 * SMALL.segment_bytes, ..retaining(100) };
    assert_eq!(open_after(&fs, &SMALL, 30, &capped).unwrap().1.recovered.base, entry(24));
    let all = LogOptions { verify: Verify::All, ..SMALL };
    assert_eq!(open_after(&fs, &all, 30, &retaining(0)).unwrap().1.report.skipped_segments, 0);
}

#[test]
fn skipped_segments_stay_until_a_compaction_covers_them() {
    let fs = forty_entries();
    for (through, base) in [(0, 0), (27, 0), (30, 30)] {
        let (mut log, _) = open_after(&fs, &SMALL, 30, &retaining(0)).unwrap();
        log.compact(LogIndex(through));
        finish_background_work(&mut log);
        drop(log);
        assert_eq!(base_on_disk(&fs, entry(30)), base, "after a compaction through {through}");
    }
}

#[test]
fn a_reset_frees_the_skipped_segments() {
    let fs = forty_entries();
    let (log, opened) = open_after(&fs, &SMALL, 50, &retaining(0)).unwrap();
    assert_eq!(opened.report.reset_to, Some(entry(50)));
    let crashed = fs.kill();
    let (reopened, _) = open_after(&crashed, &SMALL, 50, &retaining(0)).unwrap();
    for (mut log, fs) in [(log, fs), (reopened, crashed)] {
        finish_background_work(&mut log);
        assert!(fs.contents(Path::new(DIR).join("0000000000000001.seg")).is_err());
    }
}

#[test]
fn a_missing_segment_is_noticed_among_the_skipped_ones() {
    let fs = forty_entries();
    fs.remove_file(&Path::new(DIR).join("0000000000000003.seg")).unwrap();
    assert!(matches!(open_after(&fs, &SMALL, 30, &retaining(0)), Err(OpenError::MissingSegment { .. })));
}

#[test]
fn a_corrupt_first_batch_makes_recovery_start_a_segment_earlier() {
    let fs = forty_entries();
    fs.flip_bit(Path::new(DIR).join("000000000000000f.seg"), (4096 + 9) * 8).unwrap();
    let (_, opened) = open_after(&fs, &SMALL, 30, &retaining(0)).unwrap();
    assert!(opened.recovered.base < entry(28));
    assert_eq!((opened.recovered.damaged, opened.recovered.last), (vec![LogIndex(29)], entry(40)));
}

/// The replay reads the payloads, so recovery would read them a second time.
#[test]
fn recovery_reads_only_the_headers_of_large_batches() {
    let options = LogOptions { segment_bytes: 512 << 10, ..SMALL };
    let bytes_read = |entries| {
        let total = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&total);
        let fs = HookFs::new(written(options, entries, 100_000), move |call| {
            if let Call::Read { start, end } = call {
                counted.fetch_add(end - start, Ordering::Relaxed);
            }
            Ok(())
        });
        open_after(&fs, &options, 1, &retaining(0)).unwrap();
        total.load(Ordering::Relaxed)
    };
    assert!(bytes_read(32) - bytes_read(12) < 20 * 100_000 / 10);
}
