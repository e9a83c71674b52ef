//! Defines the time that callers pass to [`Raft`](crate::Raft), which never reads a clock itself.
//!
//! The `node` module reads `CLOCK_BOOTTIME`, while the simulator uses drifting simulated clocks. Only timestamps from the
//! same clock are comparable. Some messages carry the sender's timestamp, but the receiver never compares it with its own
//! clock: it only echoes the timestamp back, unchanged or with a duration added.

use std::ops::{Add, Sub};
use std::time::Duration;

/// A monotonic timestamp, in nanoseconds since the clock's origin. The origin can differ between nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Time(u64);

impl Time {
    /// The latest possible time, which means "never".
    pub const MAX: Self = Self(u64::MAX);

    /// The origin of the clock.
    pub const ZERO: Self = Self(0);

    /// Returns the time that is `nanos` nanoseconds after the origin.
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the nanoseconds since the origin.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// The duration since `earlier`, or zero if `earlier` is later than `self`.
    #[must_use]
    pub const fn saturating_since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Time {
    type Output = Self;

    /// Saturates at [`Time::MAX`], which is about 584 years after the origin of the clock.
    fn add(self, duration: Duration) -> Self {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }
}

impl Sub<Duration> for Time {
    type Output = Self;

    /// Returns [`Time::ZERO`] if the difference would be before the origin of the clock.
    fn sub(self, duration: Duration) -> Self {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_sub(nanos))
    }
}
