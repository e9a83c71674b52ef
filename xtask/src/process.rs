//! Inspects processes through `/proc`, and sends signals to them.
//!
//! Invariant (own-process): a process is only signalled if its start time matches the recorded one, because the kernel
//! can reuse a pid after its process exits.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One process. The start time distinguishes it from later processes with the same pid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Process {
    pub(crate) pid: u32,
    /// Process start time, in clock ticks since boot.
    pub(crate) start_time: u64,
}

/// The fields of `/proc/PID/stat` that this program needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stat {
    /// `R`, `S`, `T` (stopped), `Z` (zombie), …
    state: char,
    /// User and system time of all threads, in clock ticks.
    cpu_ticks: u64,
    threads: u64,
    start_time: u64,
}

/// The result of `Process::terminate`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopOutcome {
    /// The process was not running.
    NotRunning,
    /// The process exited after SIGTERM.
    Terminated,
    /// The process did not exit in time and was sent SIGKILL.
    Killed,
}

impl Process {
    /// Looks up the process that currently has this pid.
    ///
    /// # Errors
    /// No process has this pid.
    pub(crate) fn from_pid(pid: u32) -> Result<Self> {
        let stat = Stat::read(pid).with_context(|| format!("no process has pid {pid}"))?;
        Ok(Self { pid, start_time: stat.start_time })
    }

    fn stat(self) -> Option<Stat> {
        let stat = Stat::read(self.pid).filter(|stat| stat.start_time == self.start_time)?;
        (!stat.has_exited()).then_some(stat)
    }

    /// Whether the process is alive, even if frozen.
    pub(crate) fn is_running(self) -> bool {
        self.stat().is_some()
    }

    /// Whether SIGSTOP has frozen the process.
    pub(crate) fn is_frozen(self) -> bool {
        self.stat().is_some_and(|stat| stat.state == 'T')
    }

    /// The CPU time that all threads of the process have used. `None` if the process is not running.
    pub(crate) fn cpu_time(self) -> Option<Duration> {
        let ticks = self.stat()?.cpu_ticks;
        Some(Duration::from_micros(ticks * 1_000_000 / rustix::param::clock_ticks_per_second()))
    }

    /// Sends a signal. Returns `false` if the process is not running.
    ///
    /// # Errors
    /// The kernel rejects the signal, for example because the process belongs to another user.
    pub(crate) fn signal(self, signal: Signal) -> Result<bool> {
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        let Some(pid) = pid.filter(|_| self.is_running()) else { return Ok(false) };
        match kill_process(pid, signal) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::SRCH) => Ok(false),
            Err(error) => Err(error).with_context(|| format!("cannot send {signal:?} to pid {}", self.pid)),
        }
    }

    /// Waits up to `timeout` for the process to exit. Returns whether it did.
    pub(crate) fn wait_for_exit(self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while self.is_running() {
            if Instant::now() >= deadline {
                return false;
            }
            thread::sleep(POLL_INTERVAL.min(timeout));
        }
        true
    }

    /// Sends SIGTERM, then SIGKILL if the process is still running after `grace`.
    ///
    /// # Errors
    /// The same as for [`signal`](Self::signal).
    pub(crate) fn terminate(self, grace: Duration) -> Result<StopOutcome> {
        if !self.signal(Signal::TERM)? {
            return Ok(StopOutcome::NotRunning);
        }
        // A frozen process handles SIGTERM only after it is resumed.
        self.signal(Signal::CONT)?;
        if self.wait_for_exit(grace) {
            return Ok(StopOutcome::Terminated);
        }
        self.kill()?;
        Ok(StopOutcome::Killed)
    }

    /// Sends SIGKILL and waits until the process has exited. Returns `false` if it was not running.
    ///
    /// # Errors
    /// The same as for [`signal`](Self::signal).
    pub(crate) fn kill(self) -> Result<bool> {
        let sent = self.signal(Signal::KILL)?;
        anyhow::ensure!(
            self.wait_for_exit(Duration::from_secs(5)),
            "pid {} is still running 5 s after SIGKILL",
            self.pid
        );
        Ok(sent)
    }
}

impl Stat {
    /// Whether all threads have exited. `state` only covers the main thread, which can be a zombie while other threads
    /// are still finishing I/O and holding the data directory lock and the ports.
    const fn has_exited(self) -> bool {
        matches!(self.state, 'Z' | 'X') && self.threads <= 1
    }

    fn read(pid: u32) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    /// Parses the content of `/proc/PID/stat`. The name of the program is in parentheses, and can
    /// contain spaces and parentheses itself. The other fields start after the last parenthesis.
    fn parse(text: &str) -> Option<Self> {
        let (_, fields) = text.rsplit_once(')')?;
        let fields: Vec<_> = fields.split_whitespace().collect();
        // proc(5) counts fields from 1, and the name is field 2. So field n is fields[n - 3].
        let number = |n: usize| fields.get(n - 3)?.parse::<u64>().ok();
        Some(Self {
            state: fields.first()?.chars().next()?,
            cpu_ticks: number(14)? + number(15)?,
            threads: number(20)?,
            start_time: number(22)?,
        })
    }
}

#[cfg(test)]
mod tests;
