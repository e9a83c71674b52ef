//! Reads the clock of the operating system. All times that a node passes to `Raft` come from this clock.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

use crate::time::Time;

#[cfg(target_os = "linux")]
const SYSTEM_CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const SYSTEM_CLOCK: ClockId = ClockId::Monotonic;

/// A clock based on `CLOCK_BOOTTIME`, which keeps running while the machine is suspended, so leases still expire on time.
///
/// Systems other than Linux use `CLOCK_MONOTONIC`, which can stop during a suspension. On these systems, do not
/// enable [leases](crate::Lease) if the machine can be suspended.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// If set, the clock reports tokio time elapsed since this instant instead of reading the OS clock.
    tokio_epoch: Option<Instant>,
}

impl Clock {
    /// Creates the clock.
    #[must_use]
    pub const fn new() -> Self {
        Self { tokio_epoch: None }
    }

    /// Creates a clock based on tokio's time, which a simulation can pause and advance. Do not use it with leases outside
    /// a simulation, because it stops while the machine is suspended.
    #[must_use]
    pub fn of_runtime() -> Self {
        Self { tokio_epoch: Some(Instant::now()) }
    }

    /// Returns the calling thread's CPU time, or zero in a simulation.
    pub(super) fn thread_cpu_time(self) -> Duration {
        match self.tokio_epoch {
            Some(_) => Duration::ZERO,
            None => clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default(),
        }
    }

    /// Returns the current time.
    #[must_use]
    pub fn now(self) -> Time {
        if let Some(since) = self.tokio_epoch {
            return Time::ZERO + since.elapsed();
        }
        let now = clock_gettime(SYSTEM_CLOCK);
        let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
        let nanos = u32::try_from(now.tv_nsec).unwrap_or(0);
        Time::ZERO + Duration::new(seconds, nanos)
    }
}
