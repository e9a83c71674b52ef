//! Reads the clock of the operating system. All times that a node passes to `Raft` come from this clock.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

use crate::time::Time;

#[cfg(target_os = "linux")]
const SYSTEM_CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const SYSTEM_CLOCK: ClockId = ClockId::Monotonic;

/// The clock `CLOCK_BOOTTIME`. This clock keeps running while the machine is suspended, so a lease expires on
/// time even across a suspension.
///
/// Systems other than Linux use `CLOCK_MONOTONIC`, which can stop during a suspension. On these systems, do not
/// enable [leases](crate::Lease) if the machine can be suspended.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// If set, the clock counts the time of the tokio runtime since this instant instead.
    runtime_since: Option<Instant>,
}

impl Clock {
    /// Creates the clock.
    #[must_use]
    pub const fn new() -> Self {
        Self { runtime_since: None }
    }

    /// Creates a clock that follows the time of the tokio runtime, which a simulation can pause and advance. Do
    /// not use it with real time and leases, because it stands still while the machine is suspended.
    #[must_use]
    pub fn of_runtime() -> Self {
        Self { runtime_since: Some(Instant::now()) }
    }

    /// Returns the CPU time that the calling thread has used. In a simulation, work takes no time.
    pub(super) fn thread_time(self) -> Duration {
        match self.runtime_since {
            Some(_) => Duration::ZERO,
            None => clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default(),
        }
    }

    /// Returns the current time.
    #[must_use]
    pub fn now(self) -> Time {
        if let Some(since) = self.runtime_since {
            return Time::ZERO + since.elapsed();
        }
        let now = clock_gettime(SYSTEM_CLOCK);
        let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
        let nanos = u32::try_from(now.tv_nsec).unwrap_or(0);
        Time::ZERO + Duration::new(seconds, nanos)
    }
}
