//! Reads the CPU time of the nodes from `/proc`.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};

/// The time of all threads of a process, including those that have ended.
pub(crate) fn of_process(pid: u32) -> Result<Duration> {
    read(&format!("/proc/{pid}/stat"))
}

/// The time of the main thread, which is the consensus thread of kvd.
pub(crate) fn of_main_thread(pid: u32) -> Result<Duration> {
    read(&format!("/proc/{pid}/task/{pid}/stat"))
}

fn read(path: &str) -> Result<Duration> {
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    // The name can contain spaces. The user time and the system time are the fields 12 and 13 after it.
    let (_, fields) = text.rsplit_once(')').with_context(|| format!("{path} has no name in parentheses"))?;
    let ticks: Result<u64, _> = fields.split_whitespace().skip(11).take(2).map(str::parse::<u64>).sum();
    let ticks = ticks.with_context(|| format!("{path} has no CPU times"))?;
    Ok(Duration::from_micros(ticks * 1_000_000 / rustix::param::clock_ticks_per_second()))
}
