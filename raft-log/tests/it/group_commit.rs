//! Tests which disk operations one step of the log needs, and in which order.

use std::path::Path;

use raft_core::fs::Fs;
use raft_core::snapshot::SnapshotMeta;
use raft_core::storage::{LogEvent, LogStore, Write};
use raft_core::testing::SimFs;
use raft_core::testing::sim_fs::OperationKind;
use raft_core::{EntryId, HardState, LogIndex, Term, WriteId};
use raft_log::{LogOptions, create};

use crate::support::{DIR, SMALL, TestLog, node_id, open_log};
use crate::world::block;

const LARGE_SEGMENTS: LogOptions = LogOptions { segment_bytes: 64 << 10, ..SMALL };

fn log(options: &LogOptions) -> (SimFs, TestLog<SimFs>) {
    let fs = SimFs::new(1);
    fs.create_dir_all(Path::new("/data")).unwrap();
    create(Path::new(DIR), fs.clone(), options, node_id()).unwrap();
    let opening = open_log(&fs, Path::new(DIR), options, &SnapshotMeta::NONE).unwrap();
    (fs, opening)
}

fn entry(id: u64) -> Write {
    let last = EntryId::new(Term(0), LogIndex(id - 1));
    Write { id: WriteId(id), append: vec![block(last, Term(0), 1, 50)].into(), ..Write::default() }
}

fn with_term(write: Write, term: u64) -> Write {
    let hard_state = HardState { current_term: Term(term), ..HardState::default() };
    Write { hard_state: Some(hard_state), ..write }
}

/// Runs one step. Returns its disk operations as letters: `m` is a metadata write, `M` a metadata sync, `w` a
/// segment write, `W` a segment sync, and `?` is anything else.
fn trace_step(fs: &SimFs, opening: &mut TestLog<SimFs>) -> (String, Vec<LogEvent>, bool) {
    let before = fs.operations() as usize;
    let more = opening.log.step();
    let letter = |operation: &raft_core::testing::sim_fs::Operation| {
        let metadata = operation.path.ends_with("meta");
        match operation.kind {
            OperationKind::Write if metadata => 'm',
            OperationKind::SyncData if metadata => 'M',
            OperationKind::Write => 'w',
            OperationKind::SyncData => 'W',
            _ => '?',
        }
    };
    let letters = fs.operation_log()[before..].iter().map(letter).collect();
    (letters, opening.events.take(), more)
}

fn durable(events: &[LogEvent]) -> Vec<u64> {
    let id = |event: &LogEvent| match event {
        LogEvent::Durable(id) => id.0,
        event => panic!("{event:?}"),
    };
    events.iter().map(id).collect()
}

#[test]
fn queued_writes_share_one_write_one_sync_and_one_event() {
    let (fs, mut opening) = log(&LARGE_SEGMENTS);
    (1..=200).for_each(|id| opening.log.submit(entry(id)));
    let (letters, events, more) = trace_step(&fs, &mut opening);
    assert_eq!((letters.as_str(), durable(&events), more), ("wW", vec![200], false));
    assert_eq!(opening.log.stats().batches.get(), 1);
    assert_eq!(trace_step(&fs, &mut opening).0, "", "an idle log does nothing");
}

#[test]
fn a_hard_state_is_durable_in_both_copies_before_the_entries_are_written() {
    let (fs, mut opening) = log(&LARGE_SEGMENTS);
    opening.log.submit(with_term(Write { id: WriteId(1), ..Write::default() }, 1));
    opening.log.submit(with_term(entry(1), 2));
    opening.log.submit(entry(2));
    let (letters, events, more) = trace_step(&fs, &mut opening);
    assert_eq!((letters.as_str(), durable(&events), more), ("mMmMwW", vec![2], false));
}

#[test]
fn a_hard_state_after_entries_waits_until_they_are_durable() {
    let (fs, mut opening) = log(&LARGE_SEGMENTS);
    opening.log.submit(entry(1));
    opening.log.submit(with_term(entry(2), 1));
    opening.log.submit(with_term(entry(3), 1));
    let (letters, events, more) = trace_step(&fs, &mut opening);
    assert_eq!((letters.as_str(), durable(&events), more), ("wW", vec![1], true));
    // The third write has the same hard state as the second, so both writes share one sync.
    let (letters, events, more) = trace_step(&fs, &mut opening);
    assert_eq!((letters.as_str(), durable(&events), more), ("mMmMwW", vec![3], false));
}

#[test]
fn consecutive_hard_states_are_stored_as_one() {
    let (fs, mut opening) = log(&LARGE_SEGMENTS);
    for term in 1..=50 {
        opening.log.submit(with_term(Write { id: WriteId(term), ..Write::default() }, term));
    }
    let (letters, events, _) = trace_step(&fs, &mut opening);
    assert_eq!((letters.as_str(), durable(&events)), ("mMmM", vec![50]));
    assert_eq!(opening.log.stats().metadata_syncs.get(), 2);
}

#[test]
fn the_size_of_a_group_is_limited() {
    let (fs, mut opening) = log(&LogOptions { group_bytes: 10_000, ..LARGE_SEGMENTS });
    (1..=200).for_each(|id| opening.log.submit(entry(id)));
    let (letters, events, more) = trace_step(&fs, &mut opening);
    assert_eq!((letters.as_str(), more), ("wW", true));
    assert!(durable(&events)[0] < 200, "{events:?}");
}

#[test]
fn a_full_segment_is_sealed_after_the_next_one_exists() {
    let (fs, mut opening) = log(&SMALL);
    for id in 1..=2 {
        opening.log.submit(entry(id));
        assert_eq!(trace_step(&fs, &mut opening).0, "wW");
    }
    opening.log.submit(entry(3));
    // The log creates a file and fills it with zeros. It writes the header, renames the file, and syncs the
    // directory. Then it writes the batch that closes the old segment, and finally the entry.
    let (letters, events, _) = trace_step(&fs, &mut opening);
    assert_eq!((letters.as_str(), durable(&events)), ("?wWwW??wWwW", vec![3]));
    assert_eq!(opening.log.stats().unprepared_segments.get(), 1);
}

#[test]
fn rotating_to_a_preallocated_segment_needs_only_a_header_and_a_rename() {
    let (fs, mut opening) = log(&SMALL);
    let before = fs.operations();
    while opening.log.prepare() {}
    assert_eq!(fs.operations() - before, 3, "created, filled, synced");
    assert!(!opening.log.prepare() && fs.operations() - before == 3, "the next segment is created only once");
    for id in 1..=2 {
        opening.log.submit(entry(id));
        assert_eq!(trace_step(&fs, &mut opening).0, "wW");
    }
    opening.log.submit(entry(3));
    let (letters, events, _) = trace_step(&fs, &mut opening);
    assert_eq!((letters.as_str(), durable(&events)), ("wW??wWwW", vec![3]));
    assert_eq!(opening.log.stats().unprepared_segments.get(), 0);
}

/// Writes entries until the log has started a new segment. `id` is the last entry of the log.
fn rotate(opening: &mut TestLog<SimFs>, id: &mut u64) {
    let before = opening.log.stats().segments_created.get();
    while opening.log.stats().segments_created.get() == before {
        *id += 1;
        opening.log.submit(entry(*id));
        opening.run();
    }
}

#[test]
fn the_log_prepares_the_next_segment_directly_after_a_rotation() {
    let (fs, mut opening) = log(&LARGE_SEGMENTS);
    while opening.log.prepare() {}
    rotate(&mut opening, &mut 0);
    assert!(!fs.image(DIR).unwrap().contains_key("spare"));
    while opening.log.prepare() {}
    assert_eq!(fs.image(DIR).unwrap()["spare"].len() as u64, LARGE_SEGMENTS.segment_bytes);
}

#[test]
fn a_reused_segment_is_not_filled_with_zeros() {
    let ((fs, mut opening), mut last) = (log(&LARGE_SEGMENTS), 0);
    rotate(&mut opening, &mut last);
    opening.log.compact(LogIndex(last));
    opening.run();
    let before = fs.operation_log().len();
    while opening.log.prepare() {}
    assert!(fs.operation_log()[before..].iter().all(|operation| operation.kind != OperationKind::Write));
    rotate(&mut opening, &mut last);
    assert_eq!(opening.log.stats().unprepared_segments.get(), 1, "only the first rotation had no spare");
}

/// The driver takes a snapshot when the log occupies much space. A repair must not hide that space.
#[test]
fn recovery_counts_the_bytes_from_the_original_batch_of_a_repaired_entry() {
    let (fs, mut opening) = log(&LARGE_SEGMENTS);
    let repair = Write { id: WriteId(4), fill: entry(1).append.into_iter().collect(), ..Write::default() };
    for write in [entry(1), entry(2), entry(3), repair] {
        opening.log.submit(write);
        opening.run();
    }
    drop(opening);
    let opening = open_log(&fs, Path::new(DIR), &LARGE_SEGMENTS, &SnapshotMeta::NONE).unwrap();
    assert!(opening.log.stats().bytes_recovered.get() >= 4 * 4096, "four batches of one page");
}

#[test]
fn a_segment_created_in_advance_is_extended_if_it_is_too_small() {
    let (fs, mut opening) = log(&SMALL);
    for id in 1..=2 {
        opening.log.submit(entry(id));
        opening.run();
    }
    while opening.log.prepare() {}
    let append = vec![block(EntryId::new(Term(0), LogIndex(2)), Term(0), 1, 30_000)];
    opening.log.submit(Write { id: WriteId(3), append: append.into(), ..Write::default() });
    assert_eq!(durable(&opening.run()), [3]);
    let names: Vec<_> = fs.image(DIR).unwrap().into_keys().collect();
    assert_eq!(names, ["0000000000000001.seg", "0000000000000002.seg", "lock", "meta"]);
}

/// A failed preallocation stops the log only if the retry at rotation fails too.
#[test]
fn a_segment_that_cannot_be_created_in_advance_is_created_when_it_is_needed() {
    for operation in 0..3 {
        for retry_succeeds in [true, false] {
            let (fs, mut opening) = log(&SMALL);
            for id in 1..=2 {
                opening.log.submit(entry(id));
                opening.run();
            }
            fs.fail_at(fs.operations() + operation);
            while opening.log.prepare() {}
            assert_eq!(opening.log.stats().failed_preparations.get(), 1);
            assert!(fs.image(DIR).unwrap().get("spare").is_none_or(Vec::is_empty), "operation {operation}");
            assert_eq!(opening.events.take().len(), 0);
            if !retry_succeeds {
                fs.fail_at(fs.operations() + operation);
            }
            opening.log.submit(entry(3));
            match &opening.run()[..] {
                [LogEvent::Durable(WriteId(3))] => assert!(retry_succeeds),
                [LogEvent::Failed(_)] => assert!(!retry_succeeds),
                events => panic!("{events:?}"),
            }
        }
    }
}

#[test]
fn only_background_preallocation_takes_an_fsync_per_mebibyte() {
    let (fs, mut opening) = log(&LogOptions { segment_bytes: 2 << 20, ..SMALL });
    let spare_syncs = || {
        let syncs =
            fs.operation_log().into_iter().filter(|operation| operation.kind == OperationKind::SyncData);
        syncs.filter(|operation| operation.path.ends_with("spare")).count()
    };
    assert_eq!(spare_syncs(), 2, "the zeros and the header of the first segment");
    let append = vec![block(EntryId::ZERO, Term(0), 1, 2 << 20)].into();
    opening.log.submit(Write { append, ..entry(1) });
    assert_eq!(durable(&trace_step(&fs, &mut opening).1), [1]);
    assert_eq!(spare_syncs(), 5, "the same for the awaited segment, and then the entry");
    while opening.log.prepare() {}
    assert_eq!(spare_syncs(), 7);
}
