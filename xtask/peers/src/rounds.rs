//! Benchmarks the consensus logic alone: three Raft nodes in one thread, without an async runtime.
//!
//! Each round proposes a batch of commands to the leader, and ends when no message is in transit.

use std::time::{Duration, Instant};

use crate::workload::{MAX_LOG, Sample, Tally, command};

/// How often to check the deadline. Reading the clock after every command would skew the result.
const COMMANDS_PER_CLOCK_READING: usize = 1024;

/// Three Raft state machines, one of which is the leader.
pub(crate) trait Cluster {
    fn new() -> Self;

    /// Proposes the commands and delivers all messages. Returns the total number that the leader has applied.
    fn round(&mut self, commands: impl Iterator<Item = Vec<u8>>) -> usize;

    /// Sends a heartbeat, which tells the followers the commit index. Returns the state of each node.
    fn finish(&mut self) -> [Tally; 3];
}

pub(crate) fn measure<C: Cluster>(batch: usize, duration: Duration) -> Sample {
    let mut commands = 0;
    let mut spent = Duration::ZERO;
    while spent < duration {
        let mut cluster = C::new();
        let mut proposed = Tally::default();
        let began = Instant::now();
        while proposed.commands < MAX_LOG {
            let numbers = proposed.commands..proposed.commands + batch;
            numbers.clone().for_each(|number| proposed.count(number));
            let applied = cluster.round(numbers.map(command));
            assert_eq!(applied, proposed.commands, "the leader has applied the batch");
            if applied.is_multiple_of(COMMANDS_PER_CLOCK_READING) && spent + began.elapsed() >= duration {
                break;
            }
        }
        assert_eq!(cluster.finish(), [proposed; 3], "each node has applied exactly the proposed commands");
        spent += began.elapsed();
        commands += proposed.commands;
    }
    Sample { writes_per_second: commands as f64 / spent.as_secs_f64(), latency: None, cpu_time: None }
}
