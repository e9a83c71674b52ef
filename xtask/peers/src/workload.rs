//! Defines what all libraries share: the commands, the work of the state machine, and the length of the logs.

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) const COMMAND_BYTES: usize = 256;

/// No library takes snapshots or compacts its log in memory. To limit memory use, a measurement continues with a
/// new cluster after this many commands.
pub(crate) const MAX_LOG: usize = 100_000;

/// The logs in memory reserve this many entries, so that no measurement includes their reallocation.
pub(crate) const LOG_CAPACITY: usize = MAX_LOG + 1024;

/// Short, because the check of each cluster waits for a heartbeat.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(20);

/// Long enough that a busy machine causes no election.
pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates a command in newly allocated memory. The measured time includes the allocation, as in a server.
pub(crate) fn command(number: usize) -> Vec<u8> {
    let mut bytes = vec![0x5A; COMMAND_BYTES];
    bytes[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
    bytes
}

/// The state machine. The sum of the commands' numbers reveals a lost command even beside a repeated one.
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
    /// The median latency in microseconds. Only a single caller measures it.
    pub(crate) latency: Option<f64>,
}

pub(crate) fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}
