//! Reads the clock of the operating system. All times that a node passes to `Raft` come from this clock.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::time::Time;

/// The clock `CLOCK_BOOTTIME`. This clock keeps running while the machine is suspended, so a lease expires on
/// time even across a suspension.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock(());

impl Clock {
    /// Creates the clock.
    #[must_use]
    pub const fn new() -> Self {
        Self(())
    }

    /// Returns the current time.
    #[must_use]
    pub fn now(self) -> Time {
        let now = clock_gettime(ClockId::Boottime);
        let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
        let nanos = u32::try_from(now.tv_nsec).unwrap_or(0);
        Time::ZERO + Duration::new(seconds, nanos)
    }
}
