//! Simulates the clock of a node. The clock can run fast or slow, and can jump forward.
//!
//! Invariant (monotonic): the clock never goes back.

use std::time::Duration;

use crate::time::Time;

/// A clock that advances at a constant rate from its last jump or change of rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Clock {
    /// The true (global) time of the last jump or change of rate, and the time that the clock showed then.
    anchor: (Time, Time),
    /// The speed of the clock in thousandths: 1000 is normal speed.
    permille: u32,
}

impl Clock {
    pub(super) const EXACT: Self = Self { anchor: (Time::ZERO, Time::ZERO), permille: 1000 };

    /// The time that the clock shows at the true time `at`.
    pub(super) fn read(&self, at: Time) -> Time {
        let elapsed = at.as_nanos().saturating_sub(self.anchor.0.as_nanos());
        if self.permille == 1000 {
            return Time::from_nanos(self.anchor.1.as_nanos() + elapsed);
        }
        let elapsed = u128::from(elapsed) * u128::from(self.permille) / 1000;
        self.anchor.1 + Duration::from_nanos(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }

    /// The earliest true time, not before `at`, when the clock shows `reading` or later.
    pub(super) fn true_time_of(&self, reading: Time, at: Time) -> Time {
        if reading <= self.read(at) {
            return at;
        }
        let ahead = u128::from(reading.as_nanos().saturating_sub(self.anchor.1.as_nanos()));
        let elapsed = (ahead * 1000).div_ceil(u128::from(self.permille.max(1)));
        self.anchor.0 + Duration::from_nanos(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }

    pub(super) fn set_rate(&mut self, at: Time, permille: u32) {
        *self = Self { anchor: (at, self.read(at)), permille: permille.max(1) };
    }

    /// Jumps forward to `reading`, if this is later than the time of the clock.
    pub(super) fn advance_to(&mut self, at: Time, reading: Time) {
        self.anchor = (at, self.read(at).max(reading));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_clock_never_goes_back() {
        let mut clock = Clock::EXACT;
        let mut last = Time::ZERO;
        for step in 1..100 {
            let at = Time::ZERO + SECOND * step;
            match step % 3 {
                0 => clock.set_rate(at, 100 * step % 3000),
                1 => clock.advance_to(at, clock.read(at) + SECOND / 7),
                _ => clock.advance_to(at, Time::ZERO + SECOND * 30),
            }
            assert!(clock.read(at) >= last);
            last = clock.read(at);
        }
    }

    #[test]
    fn true_time_of_is_the_inverse_of_read() {
        for permille in [333, 500, 1000, 1700] {
            let mut clock = Clock::EXACT;
            clock.set_rate(Time::ZERO + SECOND, permille);
            let reading = Time::ZERO + SECOND * 9;
            let true_time = clock.true_time_of(reading, Time::ZERO);
            assert!(clock.read(true_time) >= reading);
            assert!(clock.read(true_time - Duration::from_nanos(10)) < reading);
        }
    }
}
