//! The workload shared by all benchmarked libraries: commands, state machine and log length.

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) const COMMAND_BYTES: usize = 256;

/// Commands per cluster. Snapshots and log compaction are off, so a measurement switches to a fresh cluster at this point
/// to bound memory use.
pub(crate) const MAX_LOG: usize = 100_000;

/// Entries preallocated for each in-memory log, so that it never reallocates during a measurement.
pub(crate) const LOG_CAPACITY: usize = MAX_LOG + 1024;

/// Kept short, because verifying a cluster's final state has to wait for a heartbeat.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(20);

/// Long enough to avoid spurious elections on a busy machine.
pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Allocates a command. The allocation is deliberately timed, since a real server would pay for it too.
pub(crate) fn command(number: usize) -> Vec<u8> {
    let mut bytes = vec![0x5A; COMMAND_BYTES];
    bytes[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
    bytes
}

/// The state machine. It sums the command numbers to detect a lost command even if a duplicate keeps the count right.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tally {
    pub(crate) commands: usize,
    sum: usize,
}

impl Tally {
    /// Applies a command, and returns its reply.
    pub(crate) fn apply(&mut self, command: &[u8]) -> usize {
        assert_eq!(command.len(), COMMAND_BYTES, "the command is complete");
        let number = command.first_chunk().expect("a command starts with its number");
        self.count(usize::from_le_bytes(*number));
        self.commands
    }

    pub(crate) fn count(&mut self, number: usize) {
        self.commands += 1;
        self.sum += number;
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.commands += other.commands;
        self.sum += other.sum;
    }
}

/// The result of one measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) writes_per_second: f64,
    /// Median latency in microseconds. Only measured in single-caller runs.
    pub(crate) latency: Option<f64>,
    /// The process's CPU time per write, in microseconds. Only measured on a runtime.
    pub(crate) cpu_time: Option<f64>,
}

pub(crate) fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}
