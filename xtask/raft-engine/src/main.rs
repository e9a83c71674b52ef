//! Compares the durable write throughput of raft-log and the `raft-engine` crate.
//!
//! Usage: `cargo run --release --manifest-path xtask/raft-engine/Cargo.toml`. The logs are stored in the temporary
//! directory, and each write is one entry. All logs compact old entries and recycle their files, as on a long-running
//! node. raft-engine preallocates these files on open, while raft-log creates them during the warm-up.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use raft::eraftpb::Entry;
use raft_core::EntryId;
use raft_core::block::{BlockBuilder, EntryKind};
use raft_core::fs::StdFs;
use raft_core::storage::{LogEvent, LogStore, Sink, Write};
use raft_core::{LogIndex, NodeId, Term, WriteId};
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};
use raft_log::{LogOptions, LogThread, SegmentedLog, create, open};

const ROUNDS: usize = 7;
/// The logs take turns at writing, and each log gets this many turns per round. The turns are short, so that
/// a temporary slowdown of the disk affects all logs alike.
const TURNS: usize = 5;
const TURN: Duration = Duration::from_millis(100);
/// Number of unmeasured warm-up turns, during which raft-log starts recycling its segment files.
const WARM_UP: usize = 80;
/// After every `KEPT` writes, a log removes old entries and keeps the newest `KEPT` entries.
const KEPT: u64 = 1024;

/// A function that writes to one log for the duration of one [`TURN`]. It returns the total number of durable
/// writes so far.
type Turn = Box<dyn FnMut(Instant) -> u64>;

struct Entries;

impl MessageExt for Entries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

fn new_engine(directory: &Path) -> Engine {
    let dir = directory.to_str().expect("a UTF-8 path").to_owned();
    let config = Config {
        dir,
        prefill_for_recycle: true,
        purge_threshold: ReadableSize::mb(256),
        ..Config::default()
    };
    Engine::open(config).expect("a new directory")
}

fn write(engine: &Engine, batch: &mut LogBatch, group: u64, index: u64, payload: &[u8]) {
    let entry = Entry { index, data: payload.to_vec().into(), ..Entry::default() };
    batch.add_entries::<Entries>(group, &[entry]).expect("a small batch");
    engine.write(batch, true).expect("a disk that works");
    if index.is_multiple_of(KEPT) {
        engine.compact_to(group, index - KEPT);
    }
}

/// Benchmarks raft-engine. Its writes block the calling thread, so the benchmark uses `in_flight` threads,
/// each with its own Raft group.
fn engine(directory: &Path, payload: Vec<u8>, in_flight: u64) -> Turn {
    let (engine, mut written) = (new_engine(directory), vec![0; in_flight as usize]);
    Box::new(move |end| {
        let write_all = |group: u64, index: &mut u64| {
            let mut batch = LogBatch::default();
            while Instant::now() < end {
                *index += 1;
                write(&engine, &mut batch, group, *index, &payload);
            }
        };
        thread::scope(|scope| {
            for (group, index) in (1..).zip(&mut written) {
                scope.spawn(move || write_all(group, index));
            }
        });
        engine.purge_expired_files().expect("a disk that works");
        written.iter().sum()
    })
}

/// Benchmarks raft-engine on a background thread, with one write in flight. A node needs such a thread if it
/// must not block on its disk.
fn threaded_engine(directory: &Path, payload: Vec<u8>) -> Turn {
    let (engine, mut written) = (Arc::new(new_engine(directory)), 0);
    let ((submit, submitted), (report, reports), shared) = (channel(), channel(), Arc::clone(&engine));
    thread::spawn(move || {
        let mut batch = LogBatch::default();
        for index in submitted {
            write(&shared, &mut batch, 1, index, &payload);
            report.send(index).expect("the caller waits");
        }
    });
    Box::new(move |end| {
        while Instant::now() < end {
            submit.send(written + 1).expect("the thread runs");
            written = reports.recv().expect("the thread runs");
        }
        engine.purge_expired_files().expect("a disk that works");
        written
    })
}

fn new_log(directory: &Path) -> (SegmentedLog<StdFs>, Receiver<LogEvent>) {
    let (options, (sender, events)) = (LogOptions::default(), channel());
    let sink: Sink<LogEvent> = Arc::new(move |event| drop(sender.send(event)));
    create(directory, StdFs, &options, NodeId::new(1).expect("not zero")).expect("a new directory");
    let (log, _) = open(directory, StdFs, &options, EntryId::ZERO, sink).expect("just created");
    (log, events)
}

fn submit(log: &mut impl LogStore, index: u64, payload: &[u8]) {
    let mut builder = BlockBuilder::with_capacity(1, payload.len());
    builder.push(EntryKind::Normal, &[payload]);
    let block = builder.finish(LogIndex(index), Term(0)).expect("one entry");
    log.submit(Write { id: WriteId(index), append: vec![block].into(), ..Write::default() });
    if index.is_multiple_of(KEPT) {
        log.compact(LogIndex(index - KEPT));
    }
}

fn durable(events: &Receiver<LogEvent>) -> u64 {
    match events.recv().expect("the log reports every write") {
        LogEvent::Durable(id) => id.0,
        event => panic!("{event:?}"),
    }
}

/// Benchmarks raft-log without a background thread: the calling thread does all I/O, as with raft-engine.
fn stepped(directory: &Path, payload: Vec<u8>) -> Turn {
    let ((mut log, events), mut written) = (new_log(directory), 0);
    Box::new(move |end| {
        while Instant::now() < end {
            submit(&mut log, written + 1, &payload);
            log.step();
            written = durable(&events);
            while log.prepare() {}
        }
        written
    })
}

fn threaded(directory: &Path, payload: Vec<u8>, in_flight: u64) -> Turn {
    let (log, events) = new_log(directory);
    let (mut log, mut submitted, mut written) = (LogThread::spawn(log).expect("a thread"), 0, 0);
    Box::new(move |end| {
        loop {
            while submitted < written + in_flight && Instant::now() < end {
                submitted += 1;
                submit(&mut log, submitted, &payload);
            }
            if written == submitted {
                return written;
            }
            written = durable(&events);
        }
    })
}

/// One of the compared logs.
struct Contender {
    name: &'static str,
    turn: Turn,
    written: u64,
    /// The writes per second in each round.
    rates: [f64; ROUNDS],
}

impl Contender {
    fn new(name: &'static str, turn: Turn) -> Self {
        Self { name, turn, written: 0, rates: [0.0; ROUNDS] }
    }

    /// Runs one turn. Returns the writes per second.
    fn run(&mut self) -> f64 {
        let (began, before) = (Instant::now(), self.written);
        self.written = (self.turn)(began + TURN);
        (self.written - before) as f64 / began.elapsed().as_secs_f64()
    }
}

fn median(mut values: [f64; ROUNDS]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[ROUNDS / 2]
}

fn compare(in_flight: u64, bytes: usize) {
    let dir = tempfile::tempdir().expect("a directory for temporary files");
    let directory = |name| dir.path().join(name);
    let payload = || (0..bytes).map(|at| (at * 7919 % 251) as u8).collect();
    let mut logs = vec![
        Contender::new("raft-engine", engine(&directory("engine"), payload(), in_flight)),
        Contender::new("LogThread", threaded(&directory("threaded"), payload(), in_flight)),
    ];
    if in_flight == 1 {
        logs.push(Contender::new("SegmentedLog", stepped(&directory("stepped"), payload())));
        logs.push(Contender::new("raft-engine on a thread", threaded_engine(&directory("behind"), payload())));
    }
    for log in &mut logs {
        (0..WARM_UP).for_each(|_| _ = log.run());
    }
    let count = logs.len();
    for turn in 0..ROUNDS * TURNS {
        for at in turn..turn + count {
            let log = &mut logs[at % count];
            log.rates[turn / TURNS] += log.run() / TURNS as f64;
        }
    }
    for Contender { name, rates, .. } in &logs {
        let ratio = median(std::array::from_fn(|round| rates[round] / logs[0].rates[round]));
        println!("{in_flight:>2} in flight, {bytes:>4} B  {name:<23} {:>7.0}/s  {ratio:.2}x", median(*rates));
    }
}

fn main() {
    for in_flight in [1, 64] {
        for bytes in [128, 1024] {
            compare(in_flight, bytes);
        }
    }
}
