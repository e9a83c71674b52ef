//! Tests that the log reports a full disk and loses no write. The spare is the preallocated next segment, the reserve
//! is space kept for the next snapshot, and a mark is a batch that records earlier batches as durable.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

use raft_core::fs::{Fs, StdFs};
use raft_core::snapshot::SnapshotMeta;
use raft_core::storage::{LogEvent, LogStore, Write};
use raft_core::testing::SimFs;
use raft_core::testing::sim_fs::PowerLoss;
use raft_core::{EntryId, HardState, LogIndex, Term, WriteId};
use raft_log::{LogOptions, LogThread, create, identify, open};

use crate::hook_fs::{Call, HookFs};
use crate::support::{DIR, SMALL, TestLog, node_id, open_log};
use crate::world::block;

const EVENT_TIMEOUT: Duration = Duration::from_secs(30);

fn disk() -> SimFs {
    let fs = SimFs::new(1);
    fs.create_dir_all(Path::new("/data")).unwrap();
    create(Path::new(DIR), fs.clone(), &SMALL, node_id()).unwrap();
    fs
}

fn log(fs: &SimFs) -> TestLog<SimFs> {
    open_log(fs, Path::new(DIR), &SMALL, &SnapshotMeta::NONE).unwrap()
}

/// A write with one entry. A segment has space for two such writes.
fn entry(id: u64) -> Write {
    let append = vec![block(EntryId::new(Term(0), LogIndex(id - 1)), Term(0), 1, 50)].into();
    Write { id: WriteId(id), append, ..Write::default() }
}

fn vote(id: u64, term: u64) -> Write {
    let hard_state = Some(HardState { current_term: Term(term), ..HardState::default() });
    Write { id: WriteId(id), hard_state, ..Write::default() }
}

/// Events as text: `D3` for a durable write, `full` for a full disk, and `room` when the disk has free space
/// again.
fn format_events(events: &[LogEvent]) -> String {
    let labels = events.iter().map(|event| match event {
        LogEvent::Durable(id) => format!("D{}", id.0),
        LogEvent::Full(true) => "full".into(),
        LogEvent::Full(false) => "room".into(),
        event => panic!("{event:?}"),
    });
    labels.collect::<Vec<_>>().join(" ")
}

#[test]
fn the_log_reports_a_full_disk_when_it_has_no_next_spare_and_uses_the_one_it_has() {
    let fs = disk();
    let mut opening = log(&fs);
    while opening.log.prepare() {}
    fs.fill_up();
    let mut events = String::new();
    for id in 1..=6 {
        opening.log.submit(entry(id));
        events += &format!("{} | ", format_events(&opening.run()));
        while opening.log.prepare() {}
    }
    // Entries 3 and 4 become durable despite the full disk, because they fit into the preallocated segment.
    assert_eq!(events, "D1 | D2 | D3 | full D4 |  |  | ");
    opening.log.submit(vote(7, 1));
    assert_eq!(format_events(&opening.run()), "", "a vote after entries that wait must wait as well");
    fs.set_capacity(None);
    assert_eq!(format_events(&opening.run()), "room D5 D6 D7");
}

#[test]
fn a_vote_is_durable_on_a_full_disk() {
    let fs = disk();
    let mut opening = log(&fs);
    fs.fill_up();
    opening.log.submit(entry(1));
    assert_eq!(format_events(&opening.run()), "D1");
    opening.log.submit(entry(2));
    opening.log.submit(vote(3, 1));
    assert_eq!(format_events(&opening.run()), "D2 D3");
    opening.log.submit(Write { id: WriteId(4), hard_state: vote(4, 2).hard_state, ..entry(3) });
    assert_eq!(format_events(&opening.run()), "full");
    let (_, hard_state) = identify(Path::new(DIR), fs).unwrap().unwrap();
    assert_eq!(hard_state.current_term, Term(2), "only the entries wait");
}

#[test]
fn compaction_frees_space_for_pending_writes() {
    let fs = disk();
    let mut opening = log(&fs);
    (1..=4).for_each(|id| {
        opening.log.submit(entry(id));
        opening.run();
    });
    fs.fill_up();
    opening.log.submit(entry(5));
    assert_eq!(format_events(&opening.run()), "full");
    opening.log.compact(LogIndex(2));
    assert_eq!(format_events(&opening.run()), "");
    while opening.log.prepare() {}
    assert_eq!(format_events(&opening.run()), "room D5");
}

#[test]
fn a_smaller_segment_size_shortens_the_existing_spare_file() {
    let fs = disk();
    let spare_bytes = || fs.image(DIR).unwrap()["spare"].len() as u64;
    let large = LogOptions { segment_bytes: 8 * SEGMENT, ..SMALL };
    let mut earlier = open_log(&fs, Path::new(DIR), &large, &SnapshotMeta::NONE).unwrap();
    while earlier.log.prepare() {}
    drop(earlier);
    assert_eq!(spare_bytes(), large.segment_bytes);

    let mut opening = log(&fs);
    while opening.log.prepare() {}
    assert_eq!(spare_bytes(), SEGMENT);
    // The third entry turns the shortened file into a segment.
    for id in 1..=3 {
        opening.log.submit(entry(id));
        assert_eq!(format_events(&opening.run()), format!("D{id}"));
    }
    drop(opening);
    assert_eq!(log(&fs).opened.recovered.last.index, LogIndex(3));
}

/// Like many in-memory file systems, `/proc` reports a total capacity of zero bytes.
#[test]
fn a_file_system_without_a_size_is_not_full() {
    assert_eq!(StdFs.available(Path::new("/proc")).unwrap(), u64::MAX);
}

/// An unfinished segment would fill the disk and use the space that the next snapshot needs.
#[test]
fn a_spare_that_does_not_fit_stays_empty() {
    let fs = disk();
    let full_fs = HookFs::new(fs.clone(), |call| match call {
        Call::FreeSpace => Err(ErrorKind::StorageFull.into()),
        _ => Ok(()),
    });
    let mut opening = open_log(&full_fs, Path::new(DIR), &SMALL, &SnapshotMeta::NONE).unwrap();
    assert!(!opening.log.prepare());
    assert_eq!(format_events(&opening.run()), "full");
    assert_eq!(fs.image(DIR).unwrap()["spare"].len(), 0);
}

/// The log can remove old entries only after a snapshot. So on a small disk, a segment that is created in
/// advance must not use the space for the snapshot.
#[test]
fn the_spare_is_released_if_the_next_snapshot_needs_the_space() {
    let disk = disk();
    let fs = HookFs::new(disk.clone(), |_| Ok(()));
    let mut opening = open_log(&fs, Path::new(DIR), &SMALL, &SnapshotMeta::NONE).unwrap();
    let reserve = opening.log.reserve();
    let mut prepare = |free: u64, needed: u64| {
        fs.free.store(free, Ordering::SeqCst);
        reserve.set(needed);
        while opening.log.prepare() {}
        (format_events(&opening.events.take()), disk.image(DIR).unwrap()["spare"].len() as u64)
    };
    let segment_bytes = SMALL.segment_bytes;
    // A reserve smaller than a segment gets an equally large margin, hence `2 *`.
    assert_eq!(prepare(segment_bytes + 2 * 99, 100), ("full".into(), 0));
    assert_eq!(prepare(segment_bytes + 2 * 99, 99), ("room".into(), segment_bytes));
    assert_eq!(prepare(2 * 98, 98), (String::new(), segment_bytes));
    assert_eq!(prepare(2 * 98, 99), ("full".into(), 0));
    // When its segment is full, the log uses the space reserved for the snapshot. Otherwise the application
    // could not commit the commands that delete data.
    fs.free.store(segment_bytes, Ordering::SeqCst);
    let events = (1..=3).map(|id| {
        opening.log.submit(entry(id));
        format_events(&opening.run())
    });
    assert_eq!(events.collect::<Vec<_>>(), ["D1", "D2", "D3"]);
}

/// The reserve leaves room for one short segment, which holds one entry.
#[test]
fn the_log_continues_with_short_segments_and_needs_a_permit_for_the_reserve() {
    const SHORT: u64 = 6 * 4096;
    let fs = disk();
    fs.set_capacity(Some(100 * 4096));
    let mut opening = log(&fs);
    let (reserve, free) = (opening.log.reserve(), || fs.available(Path::new(DIR)).unwrap());
    let reserved = free() - SHORT;
    // The reserve grows by the two pages of the first two entries, and by its margin.
    reserve.set(reserved - 2 * 4096 - SHORT);
    reserve.set_permits(0);
    let events = [1, 2, 3, 4].map(|id| {
        opening.log.submit(entry(id));
        let events = format_events(&opening.run());
        // The disk is reported as full one write before a write has to wait.
        assert_eq!(opening.log.stats().is_waiting_for_space(), id == 4);
        format!("{events} {}", reserve.take_shortage())
    });
    assert_eq!(events, ["D1 false", "D2 false", "full D3 true", " true"]);
    assert_eq!(free(), reserved);
    reserve.set_permits(1);
    assert_eq!((format_events(&opening.run()), free()), ("D4".into(), reserved - SHORT));
    assert!(!opening.log.stats().is_waiting_for_space());
    opening.log.submit(entry(5));
    assert_eq!(format_events(&opening.run()), "", "the permit is used");
}

const SEGMENT: u64 = SMALL.segment_bytes;
const SNAPSHOT: u64 = 10 * SEGMENT;

/// A log that must leave space for a snapshot of [`SNAPSHOT`] bytes.
struct SharedDisk {
    opening: TestLog<HookFs<SimFs>>,
    free: Arc<AtomicU64>,
    reusable: Arc<AtomicU64>,
}

impl SharedDisk {
    fn new() -> Self {
        let fs = HookFs::new(disk(), |_| Ok(()));
        let opening = open_log(&fs, Path::new(DIR), &SMALL, &SnapshotMeta::NONE).unwrap();
        let reusable = Arc::new(AtomicU64::new(0));
        let measured = reusable.clone();
        let reserve = opening.log.reserve();
        reserve.count_reusable(move || measured.load(Ordering::SeqCst));
        reserve.set(SNAPSHOT);
        reserve.set_permits(0);
        Self { opening, free: fs.free, reusable }
    }

    /// Changes the space on the disk, and lets the log work. Returns the log's events.
    fn run_with(&mut self, free: u64, reusable: u64) -> String {
        self.free.store(free, Ordering::SeqCst);
        self.reusable.store(reusable, Ordering::SeqCst);
        let mut events = self.opening.run();
        while self.opening.log.prepare() {}
        events.extend(self.opening.events.take());
        format_events(&events)
    }
}

#[test]
fn the_space_of_a_removed_snapshot_stays_reserved_for_the_next_one() {
    let mut disk = SharedDisk::new();
    assert_eq!(disk.run_with(0, SNAPSHOT), "full");
    for (id, expected) in [(1, "D1"), (2, "D2"), (3, "")] {
        disk.opening.log.submit(entry(id));
        assert_eq!(disk.run_with(SNAPSHOT, 0), expected);
    }
    assert_eq!(disk.run_with(3 * SEGMENT, SNAPSHOT), "room D3");
}

/// Otherwise the application would accept new data near the end of each snapshot.
#[test]
fn the_disk_stays_full_while_a_snapshot_fills_its_reserve() {
    let mut disk = SharedDisk::new();
    let too_little = SNAPSHOT + 2 * SEGMENT - 1;
    assert_eq!(disk.run_with(too_little, 0), "full");
    for written in [SNAPSHOT / 2, SNAPSHOT - 1, SNAPSHOT] {
        assert_eq!(disk.run_with(too_little - written, written), "");
    }
    assert_eq!(disk.run_with(2 * SEGMENT, SNAPSHOT), "room");
}

#[test]
fn a_file_that_grows_or_disappears_during_the_measurement_counts_once() {
    for (free_before, free_after) in [(SNAPSHOT, 0), (0, SNAPSHOT)] {
        let mut disk = SharedDisk::new();
        let free = disk.free.clone();
        disk.opening.log.reserve().count_reusable(move || {
            free.store(free_after, Ordering::SeqCst);
            SNAPSHOT
        });
        assert_eq!(disk.run_with(free_before, 0), "full");
    }
}

/// The name of a large file disappears before its space is free.
#[test]
fn compaction_during_the_removal_of_a_snapshot_reports_no_full_disk() {
    let mut disk = SharedDisk::new();
    for id in 1..=3 {
        disk.opening.log.submit(entry(id));
        assert_eq!(disk.run_with(3 * SEGMENT, SNAPSHOT), format!("D{id}"));
    }
    disk.opening.log.compact(LogIndex(2));
    assert_eq!(disk.run_with(3 * SEGMENT, 0), "");
    assert_eq!(disk.opening.log.stats().segments_removed.get(), 1);
}

/// On some file systems, every write needs new disk space. A write to a sparse or reflinked segment file
/// needs new space on any file system. After a failed sync, the kernel does not write the bytes again, so the
/// log must repeat the write.
#[test]
fn a_write_to_an_existing_file_is_retried_after_enospc() {
    for failing_operation in 0..2 {
        let fs = disk();
        fs.settle();
        let mut opening = log(&fs);
        fs.full_at(fs.operations() + failing_operation);
        opening.log.submit(entry(1));
        assert_eq!(format_events(&opening.run()), "full");
        assert_eq!(format_events(&opening.run()), "room D1");
        fs.full_at(fs.operations() + failing_operation);
        opening.log.submit(vote(2, 1));
        assert_eq!(format_events(&opening.run()), "full");
        assert_eq!(format_events(&opening.run()), "room D2");
        drop(opening);
        let recovered = log(&fs.power_loss(PowerLoss::NothingUnsynced)).opened.recovered;
        assert_eq!((recovered.last.index, recovered.hard_state.current_term), (LogIndex(1), Term(1)));
    }
}

#[test]
fn the_threads_retry_until_the_disk_has_free_space() {
    let is_full = Arc::new(AtomicBool::new(true));
    let full = is_full.clone();
    let fs = HookFs::new(disk(), move |call| match call {
        Call::FreeSpace if full.load(Ordering::SeqCst) => Err(ErrorKind::StorageFull.into()),
        _ => Ok(()),
    });
    let (sender, events) = channel();
    let sink = Arc::new(move |event| drop(sender.send(event)));
    let (log, _) = open(Path::new(DIR), fs, &SMALL, SnapshotMeta::NONE.last, sink).unwrap();
    let mut log = LogThread::spawn(log).unwrap();
    let mut received = Vec::new();
    let mut wait_for = |expected: &str| {
        while !received.iter().any(|event| event == expected) {
            received.push(format_events(&[events.recv_timeout(EVENT_TIMEOUT).unwrap()]));
        }
    };
    for id in 1..=2 {
        log.submit(entry(id));
        wait_for(&format!("D{id}"));
    }
    log.submit(entry(3));
    wait_for("full");
    is_full.store(false, Ordering::SeqCst);
    wait_for("room");
    wait_for("D3");
}

/// Returns a full disk with a log whose entries 1 and 2 are durable. Entry 3 waits for a new segment.
fn waiting_for_a_segment() -> (SimFs, TestLog<SimFs>) {
    let fs = disk();
    let mut opening = log(&fs);
    fs.fill_up();
    let events = [1, 2, 3].map(|id| {
        opening.log.submit(entry(id));
        format_events(&opening.run())
    });
    assert_eq!(events, ["D1", "D2", "full"]);
    (fs, opening)
}

/// The wait can be long. Without a mark, recovery would remove a corrupt entry 2 as an incomplete write.
#[test]
fn the_log_writes_a_mark_before_it_waits_for_a_segment() {
    let (fs, opening) = waiting_for_a_segment();
    drop(opening);
    fs.flip_bit(Path::new(DIR).join("0000000000000001.seg"), (2 * 4096 + 8) * 8).unwrap();
    let recovered = log(&fs).opened.recovered;
    assert_eq!((recovered.last.index, recovered.damaged), (LogIndex(2), vec![LogIndex(2)]));
}

/// The node has received a snapshot, and has crashed before it could reset its log.
#[test]
fn a_full_segment_with_a_mark_has_room_for_a_reset() {
    let (fs, mut opening) = waiting_for_a_segment();
    opening.log.mark();
    drop(opening);
    let received = SnapshotMeta { last: EntryId::new(Term(0), LogIndex(9)), ..SnapshotMeta::NONE };
    for _ in 0..3 {
        let opening = open_log(&fs, Path::new(DIR), &SMALL, &received).unwrap();
        assert_eq!(opening.opened.recovered.base, received.last);
    }
}

/// Without a mark, recovery would discard a corrupt reset and revive the old log, whose segments may be gone.
#[test]
fn a_full_segment_has_room_for_a_mark_after_a_reset() {
    let fs = waiting_for_a_segment().0;
    let received = SnapshotMeta { last: EntryId::new(Term(0), LogIndex(9)), ..SnapshotMeta::NONE };
    open_log(&fs, Path::new(DIR), &SMALL, &received).unwrap().log.mark();
    let report = open_log(&fs, Path::new(DIR), &SMALL, &received).unwrap().opened.report;
    assert_eq!(report.watermark, 4, "two entries, a mark and the reset");
}
