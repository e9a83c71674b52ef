//! Measures appends per second, and compares them with the maximum rate of the disk. To find the rate of the
//! disk, a loop overwrites a file of zeros, with one write and one fdatasync at a time. Each write has as
//! many pages as a batch of the log. The measurements of the log and of the disk alternate within one run.
//!
//! `cargo bench -p raft-log [-- DIR]`: DIR is on the disk to measure. The default is the directory for
//! temporary files.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use raft_core::EntryId;
use raft_core::block::{Block, BlockBuilder, EntryKind};
use raft_core::fs::StdFs;
use raft_core::storage::{LogEvent, LogStore, Sink, Write};
use raft_core::{LogIndex, NodeId, Term, WriteId};
use raft_log::{LogOptions, LogThread, SegmentedLog, create, open};

const ENTRY_BYTES: usize = 256;
const ROUNDS: usize = 15;
const ROUND_DURATION: Duration = Duration::from_millis(300);
const IN_FLIGHT: u64 = 64;
const SEGMENT_BYTES: u64 = 64 << 20;

/// The throughput measured in one benchmark round.
#[derive(Clone, Copy)]
struct Rate {
    per_second: f64,
    syncs_per_second: f64,
}

impl Rate {
    fn new(count: u64, syncs: u64, since: Instant) -> Self {
        let seconds = since.elapsed().as_secs_f64();
        Self { per_second: count as f64 / seconds, syncs_per_second: syncs as f64 / seconds }
    }
}

/// Creates consecutive blocks of `entries` entries each.
struct Blocks {
    entries: u64,
    next: LogIndex,
}

impl Blocks {
    fn next(&mut self) -> Block {
        let payload = [0x5A; ENTRY_BYTES];
        let mut builder =
            BlockBuilder::with_capacity(self.entries as usize, self.entries as usize * ENTRY_BYTES);
        (0..self.entries).for_each(|_| builder.push(EntryKind::Normal, &[&payload]));
        let block = builder.finish(self.next, Term(0)).expect("at least one entry");
        self.next = block.last_index().next();
        block
    }
}

/// A log in its own directory, with its events.
struct Bench {
    log: SegmentedLog<StdFs>,
    events: Receiver<LogEvent>,
    dir: tempfile::TempDir,
}

fn new_log(directory: &Path) -> Bench {
    let dir = tempfile::tempdir_in(directory).expect("a directory to write to");
    let (path, options) =
        (dir.path().join("log"), LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::default() });
    let (sender, events) = channel();
    // Ignore send errors: they only mean that the benchmark has dropped the receiver.
    let sink: Sink<LogEvent> = Arc::new(move |event| drop(sender.send(event)));
    create(&path, StdFs, &options, NodeId::new(1).expect("not zero")).expect("a fresh directory");
    let (log, _) = open(&path, StdFs, &options, EntryId::ZERO, sink).expect("just created");
    Bench { log, events, dir }
}

fn wait_durable(events: &Receiver<LogEvent>) -> WriteId {
    match events.recv().expect("the log reports every write") {
        LogEvent::Durable(id) => id,
        event => panic!("{event:?}"),
    }
}

/// One benchmark variant. Each call of `round` writes for the duration [`ROUND_DURATION`] and returns the rate.
struct Variant {
    name: String,
    round: Box<dyn FnMut() -> Rate>,
    rates: Vec<Rate>,
}

impl Variant {
    fn new(name: String, round: impl FnMut() -> Rate + 'static) -> Self {
        Self { name, round: Box::new(round), rates: Vec::new() }
    }
}

/// Measures the maximum write rate of the disk, without the log.
fn raw_disk(directory: &Path, bytes: usize) -> Variant {
    let dir = tempfile::tempdir_in(directory).expect("a directory to write to");
    let file = File::create_new(dir.path().join("floor")).expect("a fresh file");
    for offset in (0..SEGMENT_BYTES).step_by(1 << 20) {
        file.write_all_at(&vec![0; 1 << 20], offset).expect("free disk space");
    }
    file.sync_all().expect("a disk that works");
    let pages = vec![0x5A; bytes];
    let mut offset = 0;
    Variant::new(format!("floor: write and fdatasync of {bytes} bytes"), move || {
        let _keep = &dir;
        let (started, mut writes) = (Instant::now(), 0);
        while started.elapsed() < ROUND_DURATION {
            offset = if offset + 2 * bytes as u64 > SEGMENT_BYTES { 0 } else { offset + bytes as u64 };
            file.write_all_at(&pages, offset).expect("space in the file");
            file.sync_data().expect("a disk that works");
            writes += 1;
        }
        Rate::new(writes, writes, started)
    })
}

/// Measures the log without threads, with one write at a time. This shows the cost of the log itself.
fn single_threaded(directory: &Path, entries: u64) -> Variant {
    let Bench { mut log, events, dir } = new_log(directory);
    let mut blocks = Blocks { entries, next: LogIndex(1) };
    let mut id = WriteId(0);
    Variant::new(format!("log: batches of {entries}, one at a time"), move || {
        let _keep = &dir;
        let (started, syncs, first) = (Instant::now(), log.stats().syncs.read().count(), id);
        while started.elapsed() < ROUND_DURATION {
            id = id.next();
            log.submit(Write { id, append: vec![blocks.next()].into(), ..Write::default() });
            log.step();
            assert_eq!(wait_durable(&events), id);
        }
        Rate::new((id.0 - first.0) * entries, log.stats().syncs.read().count() - syncs, started)
    })
}

/// Measures the log on its threads, with many writes in flight. Several writes share each sync (group
/// commit).
fn pipelined(directory: &Path, entries: u64) -> Variant {
    let Bench { log, events, dir } = new_log(directory);
    let mut log = LogThread::spawn(log).expect("a thread");
    let mut blocks = Blocks { entries, next: LogIndex(1) };
    let (mut id, mut done) = (WriteId(0), WriteId(0));
    Variant::new(format!("log thread: batches of {entries}, {IN_FLIGHT} in flight"), move || {
        let _keep = &dir;
        let (started, syncs, first) = (Instant::now(), log.stats().syncs.read().count(), done);
        let mut submitting = true;
        while done < id || submitting {
            while submitting && id.0 - done.0 < IN_FLIGHT {
                id = id.next();
                log.submit(Write { id, append: vec![blocks.next()].into(), ..Write::default() });
            }
            done = wait_durable(&events);
            submitting = started.elapsed() < ROUND_DURATION;
        }
        Rate::new((done.0 - first.0) * entries, log.stats().syncs.read().count() - syncs, started)
    })
}

/// Median, lower quartile and upper quartile.
fn quartiles(mut values: Vec<f64>) -> [f64; 3] {
    values.sort_by(f64::total_cmp);
    [values.len() / 2, values.len() / 4, 3 * values.len() / 4].map(|at| values[at])
}

fn report(variant: &Variant) {
    let [median, low, high] = quartiles(variant.rates.iter().map(|rate| rate.per_second).collect());
    let [syncs, ..] = quartiles(variant.rates.iter().map(|rate| rate.syncs_per_second).collect());
    let per_sync = median / syncs;
    let name = &variant.name;
    println!("{name:<44} {median:>9.0}/s ({low:.0}..{high:.0}), {syncs:.0} syncs/s, {per_sync:.1} per sync");
}

fn main() {
    let directory = std::env::args().skip(1).find(|argument| !argument.starts_with('-'));
    let directory = directory.map_or_else(std::env::temp_dir, PathBuf::from);
    println!(
        "entries of {ENTRY_BYTES} bytes in {}; medians and quartiles of {ROUNDS} rounds",
        directory.display()
    );
    for entries in [1, 16, 256] {
        // The encoded size of a batch: the batch and block headers, plus a table row and a payload per entry.
        let batch = 72 + 36 + entries * (12 + ENTRY_BYTES);
        let bytes = batch.next_multiple_of(4096);
        let entries = entries as u64;
        let mut variants = [
            raw_disk(&directory, bytes),
            single_threaded(&directory, entries),
            pipelined(&directory, entries),
        ];
        for round in 0..ROUNDS {
            // Rotate the order of the measurements, so that a temporarily busy disk affects all of them.
            for at in 0..variants.len() {
                let variant = &mut variants[(at + round) % 3];
                let rate = (variant.round)();
                variant.rates.push(rate);
            }
        }
        variants.iter().for_each(report);
    }
}
