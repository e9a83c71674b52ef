//! Measures how many commands three nodes commit and apply in one thread, with their logs in memory. The
//! measurements alternate between raft-core and the crate `raft` (TiKV's raft-rs), to compare the two.
//!
//! Usage: `cargo run --release --manifest-path xtask/raft-rs/Cargo.toml [SECONDS]`. In each round, the benchmark
//! proposes a batch of new 256-byte commands to the leader. The round ends when the leader has applied the batch.
//! At the end of a measurement all nodes have applied all commands and have them in their logs.

mod ours;
mod theirs;

use std::time::{Duration, Instant};

/// The size of one command.
const COMMAND_BYTES: usize = 256;
const BATCHES: [usize; 3] = [1, 16, 256];
/// The number of measurements for each crate and batch size. The result is the median of these measurements.
const TURNS: usize = 7;
/// The maximum number of entries in a log. At this length, the benchmark creates a new cluster, to limit
/// memory use.
const LONGEST_LOG: usize = 400_000;

/// A cluster of three nodes with a leader.
trait Cluster {
    fn new() -> Self;

    /// Proposes `batch` commands and delivers messages until the leader has applied them.
    fn round(&mut self, batch: usize);

    /// Delivers messages until all nodes have applied all commands. Returns the number of applied commands
    /// for each node.
    fn finish(&mut self) -> [usize; 3];
}

/// Creates a command in newly allocated memory. The measured time includes the allocation, as in a server.
fn command(number: usize) -> Vec<u8> {
    let mut bytes = vec![0x5A; COMMAND_BYTES];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    bytes
}

/// Returns the number of commands per second.
fn measure<C: Cluster>(batch: usize, duration: Duration) -> f64 {
    let (mut commands, mut spent) = (0, Duration::ZERO);
    while spent < duration {
        let mut cluster = C::new();
        let (mut proposed, began) = (0, Instant::now());
        while proposed < LONGEST_LOG && (proposed % 1024 != 0 || spent + began.elapsed() < duration) {
            cluster.round(batch);
            proposed += batch;
        }
        assert_eq!(cluster.finish(), [proposed; 3], "all nodes have applied all commands");
        spent += began.elapsed();
        commands += proposed;
    }
    commands as f64 / spent.as_secs_f64()
}

fn median(mut rates: Vec<f64>) -> f64 {
    rates.sort_by(f64::total_cmp);
    rates[rates.len() / 2]
}

fn main() {
    let seconds = std::env::args().skip(1).find_map(|argument| argument.parse().ok());
    let duration = Duration::from_secs_f64(seconds.unwrap_or(0.5));
    println!(
        "commands of {COMMAND_BYTES} bytes, 3 nodes, 1 thread, medians of {TURNS} turns of {duration:?}"
    );
    println!("{:>6}  {:>14}  {:>14}  {:>6}", "batch", "raft-core /s", "raft 0.7 /s", "ratio");
    for batch in BATCHES {
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for _ in 0..TURNS {
            ours.push(measure::<ours::Ours>(batch, duration));
            theirs.push(measure::<theirs::Theirs>(batch, duration));
        }
        let (ours, theirs) = (median(ours), median(theirs));
        println!("{batch:>6}  {ours:>14.0}  {theirs:>14.0}  {:>6.2}", ours / theirs);
    }
}
