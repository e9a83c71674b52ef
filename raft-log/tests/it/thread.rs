//! Tests of `LogThread`, which runs the log on background threads. A mark is an empty batch that records earlier
//! batches as durable, and the spare is the preallocated next segment.

use std::assert_matches;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use raft_core::fs::{Fs, StdFs};
use raft_core::snapshot::SnapshotMeta;
use raft_core::storage::{LogEvent, LogStore, ReadRequest, Recovered, StoreError, Write};
use raft_core::testing::SimFs;
use raft_core::testing::log_store_suite::{LogHarness, check_log_store};
use raft_core::{EntryId, LogIndex, Term, WriteId};
use raft_log::{LogOptions, LogThread, OpenError, create, open};

use crate::hook_fs::{Call, HookFs};
use crate::support::{DIR, SMALL, node_id, open_log};
use crate::world::{block, contents, entries_of};

/// Segments that have space for all writes of a test.
const LARGE_SEGMENTS: LogOptions = LogOptions { segment_bytes: 64 << 10, ..SMALL };

const EVENT_TIMEOUT: Duration = Duration::from_secs(30);

fn spawn<F: Fs>(fs: &F, dir: &Path, floor: &SnapshotMeta) -> (LogThread, Recovered, Receiver<LogEvent>) {
    spawn_with(fs, dir, floor, &LARGE_SEGMENTS)
}

fn spawn_with<F: Fs>(
    fs: &F,
    dir: &Path,
    floor: &SnapshotMeta,
    options: &LogOptions,
) -> (LogThread, Recovered, Receiver<LogEvent>) {
    let (sender, events): (Sender<LogEvent>, _) = channel();
    let sender = Mutex::new(sender);
    // Ignore send errors, because the test may drop the receiver before the log has closed.
    let sink = Arc::new(move |event| drop(sender.lock().unwrap().send(event)));
    let (log, opened) = open(dir, fs.clone(), options, floor.last, sink).unwrap();
    (LogThread::spawn(log).unwrap(), opened.recovered, events)
}

fn appends(count: u64) -> Vec<Write> {
    let write = |index: u64| Write {
        id: WriteId(index),
        append: vec![block(EntryId::new(Term(0), LogIndex(index - 1)), Term(0), 1, 100)].into(),
        ..Write::default()
    };
    (1..=count).map(write).collect()
}

fn request(id: u64, from: u64, through: u64) -> ReadRequest {
    ReadRequest { id, from: LogIndex(from), through: LogIndex(through), max_bytes: usize::MAX }
}

#[test]
fn dropping_the_thread_finishes_the_queued_work_and_marks_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    create(&path, StdFs, &LARGE_SEGMENTS, node_id()).unwrap();
    let (mut log, _, events) = spawn(&StdFs, &path, &SnapshotMeta::NONE);
    for write in appends(300) {
        log.submit(write);
    }
    let stats = log.stats();
    drop(log);
    let durable = events.iter().map(|event| match event {
        LogEvent::Durable(id) => id,
        event => panic!("{event:?}"),
    });
    let durable: Vec<_> = durable.collect();
    assert!(durable.is_sorted() && durable.last() == Some(&WriteId(300)), "{durable:?}");
    assert_eq!((stats.writes.get(), stats.entries.get()), (300, 300));
    assert!(stats.syncs.read().count() < 300, "{} syncs", stats.syncs.read().count());

    let reopened = open_log(&StdFs, &path, &SMALL, &SnapshotMeta::NONE).unwrap();
    assert_eq!(contents(&reopened.log, &reopened.opened.recovered).unwrap().entries.len(), 300);
    let report = &reopened.opened.report;
    assert_eq!(report.watermark + 1, report.batches, "only the mark is above the watermark");
    assert_eq!(report.torn_tail, None);
}

/// Creates a log that already has a file for its next segment. The background thread then has nothing to do.
fn create_with_spare(fs: &SimFs, options: &LogOptions) {
    fs.create_dir_all(Path::new("/data")).unwrap();
    create(Path::new(DIR), fs.clone(), options, node_id()).unwrap();
    let mut opening = open_log(fs, Path::new(DIR), options, &SnapshotMeta::NONE).unwrap();
    while opening.log.prepare() {}
}

/// A simulated disk with a log. The receiver gets a message at the start of each sync.
fn sync_reporting_disk(options: &LogOptions) -> (SimFs, HookFs<SimFs>, Receiver<()>) {
    let (sender, syncs) = channel();
    let fs = SimFs::new(1);
    create_with_spare(&fs, options);
    let sender = Mutex::new(sender);
    let hooked = HookFs::new(fs.clone(), move |call| {
        if call == Call::Sync {
            _ = sender.lock().unwrap().send(());
        }
        Ok(())
    });
    (fs, hooked, syncs)
}

#[test]
fn a_corrupt_last_batch_of_an_idle_log_is_not_mistaken_for_a_torn_tail() {
    let options = LogOptions { idle_mark: Duration::from_millis(1), ..LARGE_SEGMENTS };
    let (fs, hooked, syncs) = sync_reporting_disk(&options);
    let (mut log, _, events) = spawn_with(&hooked, Path::new(DIR), &SnapshotMeta::NONE, &options);
    let stats = log.stats();
    for (write, number) in appends(2).into_iter().zip(1..) {
        syncs.try_iter().for_each(drop);
        log.submit(write);
        assert_matches!(events.recv_timeout(EVENT_TIMEOUT).unwrap(), LogEvent::Durable(WriteId(id)) if id == number);
        for what in ["the append", "the mark"] {
            syncs.recv_timeout(EVENT_TIMEOUT).unwrap_or_else(|_| panic!("{what} was not synced"));
        }
        // Simulate killing the process while the log is idle, so that the log gets no clean shutdown.
        let corrupted = fs.kill();
        let payload = (number * 2 - 1) * 4096 + 160;
        corrupted.flip_bit("/data/log/0000000000000001.seg", payload as usize * 8).unwrap();
        let opening = open_log(&corrupted, Path::new(DIR), &options, &SnapshotMeta::NONE).unwrap();
        let recovered = &opening.opened.recovered;
        assert_eq!((recovered.last.index.0, &recovered.damaged[..]), (number, &[LogIndex(number)][..]));
    }
    drop(log);
    assert_eq!(
        (stats.marks.get(), stats.batches.get()),
        (2, 4),
        "the log writes one mark each time it is idle"
    );
}

#[test]
fn a_failed_log_writes_no_mark() {
    let options = LogOptions { idle_mark: Duration::from_millis(1), ..LARGE_SEGMENTS };
    let (fs, hooked, syncs) = sync_reporting_disk(&options);
    let (mut log, _, events) = spawn_with(&hooked, Path::new(DIR), &SnapshotMeta::NONE, &options);
    syncs.try_iter().for_each(drop);
    fs.fail_at(fs.operations() + 1);
    log.submit(appends(1).remove(0));
    assert_matches!(events.recv_timeout(EVENT_TIMEOUT).unwrap(), LogEvent::Failed(_));
    drop(log);
    assert_eq!(syncs.try_iter().count(), 1, "a failed sync is never retried");
}

#[test]
fn the_next_segment_is_created_while_the_log_writes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    create(&path, StdFs, &LARGE_SEGMENTS, node_id()).unwrap();
    let (mut log, _, events) = spawn(&StdFs, &path, &SnapshotMeta::NONE);
    log.submit(appends(1).remove(0));
    assert_matches!(events.recv_timeout(EVENT_TIMEOUT).unwrap(), LogEvent::Durable(WriteId(1)));
    let started = Instant::now();
    let spare_is_complete =
        || std::fs::metadata(path.join("spare")).is_ok_and(|file| file.len() == LARGE_SEGMENTS.segment_bytes);
    while !spare_is_complete() {
        assert!(started.elapsed() < EVENT_TIMEOUT, "no segment was created in advance");
        std::thread::yield_now();
    }
    drop(log);
    let segments = std::fs::read_dir(&path)
        .unwrap()
        .filter(|file| file.as_ref().unwrap().path().extension().is_some_and(|extension| extension == "seg"));
    assert_eq!(segments.count(), 1, "the spare gets the name of a segment only when the log needs it");
    drop(open_log(&StdFs, &path, &LARGE_SEGMENTS, &SnapshotMeta::NONE).unwrap());
    assert!(spare_is_complete(), "the next process keeps the spare");
}

/// The disk hangs while the log creates the next segment. The log must still write entries, and must still
/// report a failure.
#[test]
fn creating_the_next_segment_delays_no_write_and_no_failure() {
    let (notify_blocked, creating) = channel();
    let (release, gate) = channel::<()>();
    let (notify_blocked, gate) = (Mutex::new(notify_blocked), Mutex::new(gate));
    let fs = SimFs::new(1);
    fs.create_dir_all(Path::new("/data")).unwrap();
    create(Path::new(DIR), fs.clone(), &LARGE_SEGMENTS, node_id()).unwrap();
    let hanging = HookFs::new(fs.clone(), move |call| {
        if call == Call::Write && std::thread::current().name() == Some("raft-log-files") {
            _ = notify_blocked.lock().unwrap().send(());
            // This call blocks until the test drops the sender.
            _ = gate.lock().unwrap().recv();
        }
        Ok(())
    });
    let (mut log, _, events) = spawn(&hanging, Path::new(DIR), &SnapshotMeta::NONE);
    let release = release; // Drop this before the log, which waits for its threads.
    let mut writes = appends(10).into_iter();
    for write in writes.by_ref().take(8) {
        log.submit(write);
        assert_matches!(events.recv_timeout(EVENT_TIMEOUT).unwrap(), LogEvent::Durable(_));
    }
    creating.recv_timeout(EVENT_TIMEOUT).unwrap();
    log.submit(writes.next().unwrap());
    assert_matches!(events.recv_timeout(EVENT_TIMEOUT).unwrap(), LogEvent::Durable(WriteId(9)));
    fs.fail_at(fs.operations() + 1);
    log.submit(writes.next().unwrap());
    assert_matches!(events.recv_timeout(EVENT_TIMEOUT), Ok(LogEvent::Failed(_)));
    drop(release);
}

#[test]
fn removing_a_segment_delays_no_write() {
    let (notify_blocked, removing) = channel();
    let (release, gate) = channel::<()>();
    let (notify_blocked, gate, blocking) =
        (Mutex::new(notify_blocked), Mutex::new(gate), Arc::new(AtomicBool::new(false)));
    let fs = SimFs::new(1);
    create_with_spare(&fs, &LARGE_SEGMENTS);
    let mut writes = appends(21).into_iter();
    let mut opening = open_log(&fs, Path::new(DIR), &LARGE_SEGMENTS, &SnapshotMeta::NONE).unwrap();
    for write in writes.by_ref().take(20) {
        opening.log.submit(write);
        opening.run();
    }
    while opening.log.prepare() {}
    drop(opening);
    let hook_blocking = blocking.clone();
    let hanging = HookFs::new(fs, move |call| {
        if call == Call::Change && hook_blocking.load(Ordering::SeqCst) {
            _ = notify_blocked.lock().unwrap().send(());
            // This call blocks until the test drops the sender.
            _ = gate.lock().unwrap().recv();
        }
        Ok(())
    });
    let (mut log, _, events) = spawn(&hanging, Path::new(DIR), &SnapshotMeta::NONE);
    let release = release; // Drop this before the log, which waits for its threads.
    let stats = log.stats();
    blocking.store(true, Ordering::SeqCst);
    log.compact(LogIndex(20));
    removing.recv_timeout(EVENT_TIMEOUT).unwrap();
    log.submit(writes.next().unwrap());
    assert_matches!(events.recv_timeout(EVENT_TIMEOUT).unwrap(), LogEvent::Durable(WriteId(21)));
    drop((release, log));
    assert_eq!(stats.segments_removed.get(), 1);
}

#[test]
fn a_slow_read_delays_no_write() {
    let blocking = Arc::new(AtomicBool::new(false));
    let (release, gate) = channel::<()>();
    let gate = Mutex::new(gate);
    let hook_blocking = blocking.clone();
    let fs = SimFs::new(1);
    fs.create_dir_all(Path::new("/data")).unwrap();
    let fs = HookFs::new(fs, move |call| {
        if matches!(call, Call::Read { .. }) && hook_blocking.load(Ordering::SeqCst) {
            // This call blocks until the test drops the sender.
            let _ = gate.lock().unwrap().recv();
        }
        Ok(())
    });
    create(Path::new(DIR), fs.clone(), &SMALL, node_id()).unwrap();
    let (mut log, _, events) = spawn(&fs, Path::new(DIR), &SnapshotMeta::NONE);
    let wait_durable = |id: u64| {
        while !matches!(events.recv_timeout(EVENT_TIMEOUT).unwrap(), LogEvent::Durable(WriteId(up_to)) if up_to >= id)
        {
        }
    };
    let mut writes = appends(20).into_iter();
    log.submit(writes.next().unwrap());
    wait_durable(1);

    blocking.store(true, Ordering::SeqCst);
    log.read(request(7, 1, 1));
    for write in writes {
        log.submit(write);
    }
    wait_durable(20);
    drop(release);
    let LogEvent::Read { id: 7, answer } = events.recv_timeout(EVENT_TIMEOUT).unwrap() else {
        panic!("no answer")
    };
    assert_eq!(entries_of(&answer.unwrap()).len(), 1);
}

#[test]
fn a_panic_of_a_thread_is_reported_as_a_failure() {
    let armed = Arc::new(AtomicBool::new(false));
    let trigger = armed.clone();
    let fs = SimFs::new(1);
    create_with_spare(&fs, &LARGE_SEGMENTS);
    let fs = HookFs::new(fs, move |call| {
        assert!(call != Call::Sync || !trigger.load(Ordering::SeqCst), "planned");
        Ok(())
    });
    let (mut log, _, events) = spawn(&fs, Path::new(DIR), &SnapshotMeta::NONE);
    armed.store(true, Ordering::SeqCst);
    for write in appends(3) {
        log.submit(write);
    }
    let LogEvent::Failed(reason) = events.recv_timeout(EVENT_TIMEOUT).unwrap() else { panic!("no failure") };
    assert_eq!(reason.to_string(), "thread raft-log panicked: planned; restart the node and report this bug");
    log.compact(LogIndex(1));
    drop(log);
    assert_eq!(events.recv_timeout(EVENT_TIMEOUT).unwrap_err(), RecvTimeoutError::Disconnected);
}

#[test]
fn a_disk_error_is_reported_once_and_names_the_file() {
    let fs = SimFs::new(1);
    create_with_spare(&fs, &LARGE_SEGMENTS);
    let (mut log, _, events) = spawn(&fs, Path::new(DIR), &SnapshotMeta::NONE);
    fs.fail_at(fs.operations() + 1);
    for write in appends(3) {
        log.submit(write);
    }
    let LogEvent::Failed(reason) = events.recv_timeout(EVENT_TIMEOUT).unwrap() else { panic!("no failure") };
    let segment = "/data/log/0000000000000001.seg";
    let expected = format!("{segment}: cannot sync: {}; check", io::Error::from_raw_os_error(5));
    assert!(reason.to_string().starts_with(&expected), "{reason}");
    drop(log);
    assert_eq!(events.iter().count(), 0, "the log reports nothing after a failure");
}

/// Adapts `LogThread` to the conformance suite. The log counts as idle when all requests are answered.
struct Threaded {
    dir: tempfile::TempDir,
}

struct Running {
    log: LogThread,
    events: Receiver<LogEvent>,
    submitted: WriteId,
    durable: WriteId,
    pending_reads: usize,
    compaction_pending: bool,
}

impl LogStore for Running {
    fn submit(&mut self, write: Write) {
        self.submitted = write.id;
        self.log.submit(write);
    }

    fn read(&mut self, request: ReadRequest) {
        self.pending_reads += 1;
        self.log.read(request);
    }

    fn compact(&mut self, through: LogIndex) {
        self.compaction_pending = true;
        self.log.compact(through);
    }
}

impl LogHarness for Threaded {
    type Store = Running;

    fn open(&mut self, floor: &SnapshotMeta) -> Result<(Self::Store, Recovered), StoreError> {
        let path = self.dir.path().join("log");
        match create(&path, StdFs, &SMALL, node_id()) {
            Err(OpenError::AlreadyInitialised { .. }) | Ok(()) => {}
            Err(error) => return Err(Arc::new(error)),
        }
        let (log, recovered, events) = spawn(&StdFs, &path, floor);
        let (submitted, durable) = (WriteId(0), WriteId(0));
        Ok((
            Running { log, events, submitted, durable, pending_reads: 0, compaction_pending: false },
            recovered,
        ))
    }

    fn run(&mut self, store: &mut Self::Store) -> Vec<LogEvent> {
        let mut events = Vec::new();
        // Compaction sends no event. To know when it has finished, submit an empty write and wait until that
        // write is durable.
        let last_write = if store.compaction_pending { store.submitted.next() } else { store.submitted };
        if std::mem::take(&mut store.compaction_pending) {
            store.log.submit(Write { id: last_write, ..Write::default() });
        }
        while store.durable < last_write || store.pending_reads > 0 {
            let event = store.events.recv_timeout(EVENT_TIMEOUT).unwrap();
            match event {
                LogEvent::Durable(id) => {
                    let is_new = store.durable < store.submitted;
                    store.durable = id;
                    events.extend(is_new.then_some(LogEvent::Durable(id.min(store.submitted))));
                }
                LogEvent::Read { .. } => {
                    store.pending_reads -= 1;
                    events.push(event);
                }
                LogEvent::Failed(_) | LogEvent::Full(_) => events.push(event),
            }
        }
        store.durable = store.submitted;
        events
    }
}

#[test]
fn the_log_meets_the_contract_on_its_threads() {
    let fresh = || Threaded { dir: tempfile::tempdir().unwrap() };
    check_log_store(fresh).unwrap_or_else(|failure| panic!("{failure}"));
}
