//! Measures the latency of single appends over several segments, to show whether the log pauses at the end of
//! a segment.
//!
//! `cargo bench -p raft-log --bench rotation [-- DIR]`: measures the disk that holds DIR. The default
//! is the directory for temporary files. Needs 768 MiB of free space.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use raft_core::EntryId;
use raft_core::block::{BlockBuilder, EntryKind};
use raft_core::fs::StdFs;
use raft_core::storage::{LogEvent, LogStore, Sink, Write};
use raft_core::{LogIndex, NodeId, Term, WriteId};
use raft_log::{LogOptions, LogThread, create, open};

/// Entry sizes in bytes, each with the number of appends that fill eight segments.
const WORKLOADS: [(usize, u64); 2] = [(30 << 10, 16 << 10), (250 << 10, 2 << 10)];
const ROUNDS: usize = 3;

/// Appends `count` entries one at a time, and returns the duration of each append.
fn time_appends(directory: &PathBuf, entry_bytes: usize, count: u64) -> Vec<Duration> {
    let dir = tempfile::tempdir_in(directory).expect("a directory to write to");
    let (path, options) = (dir.path().join("log"), LogOptions::default());
    let (sender, events) = channel();
    // Ignore send errors: they only mean that the benchmark has dropped the receiver.
    let sink: Sink<LogEvent> = Arc::new(move |event| drop(sender.send(event)));
    create(&path, StdFs, &options, NodeId::new(1).expect("not zero")).expect("a fresh directory");
    let (log, _) = open(&path, StdFs, &options, EntryId::ZERO, sink).expect("just created");
    let mut log = LogThread::spawn(log).expect("a thread");
    let payload = vec![0x5A; entry_bytes];
    let append = |index: u64| {
        let mut builder = BlockBuilder::with_capacity(1, entry_bytes);
        builder.push(EntryKind::Normal, &[&payload]);
        let append = builder.finish(LogIndex(index), Term(0)).into_iter().collect();
        let started = Instant::now();
        log.submit(Write { id: WriteId(index), append, ..Write::default() });
        assert!(
            matches!(events.recv().expect("the log runs"), LogEvent::Durable(WriteId(id)) if id == index)
        );
        started.elapsed()
    };
    (1..=count).map(append).collect()
}

fn main() {
    let directory = std::env::args().skip(1).find(|argument| !argument.starts_with('-'));
    let directory = directory.map_or_else(std::env::temp_dir, PathBuf::from);
    for (entry_bytes, count) in WORKLOADS {
        println!(
            "{count} appends of {entry_bytes} bytes, one at a time, 8 segments; in {}",
            directory.display()
        );
        for _ in 0..ROUNDS {
            let started = Instant::now();
            let mut latencies = time_appends(&directory, entry_bytes, count);
            let rate = count as f64 / started.elapsed().as_secs_f64();
            latencies.sort();
            let quantile =
                |fraction: f64| latencies[((count as f64 * fraction) as usize).min(latencies.len() - 1)];
            let [p50, p99, p999, max] = [0.5, 0.99, 0.999, 1.0].map(quantile);
            println!(
                "  {rate:>6.0}/s  p50 {p50:>9.1?}  p99 {p99:>9.1?}  p99.9 {p999:>9.1?}  max {max:>9.1?}"
            );
        }
    }
}
