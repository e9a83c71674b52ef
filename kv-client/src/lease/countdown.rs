//! Counts the time that is left of a lease, including the time for which the machine was suspended.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// The time between two readings of the clocks. A timer alone would not notice a suspension.
const CHECK: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(super) struct Countdown {
    pub(super) ttl: Duration,
    /// The start on the clock of tokio, which tests can pause.
    began: Instant,
    /// The value of [`suspended`] at the start.
    suspended: Duration,
}

impl Countdown {
    pub(super) fn start(ttl: Duration) -> Self {
        Self { ttl, began: Instant::now(), suspended: suspended() }
    }

    pub(super) fn left(&self) -> Duration {
        self.left_after(suspended())
    }

    fn left_after(&self, suspended: Duration) -> Duration {
        self.ttl.saturating_sub(self.began.elapsed() + suspended.saturating_sub(self.suspended))
    }

    pub(super) fn is_over(&self) -> bool {
        self.left().is_zero()
    }

    /// Waits until at most `margin` is left.
    pub(super) async fn reaches(self, margin: Duration) {
        while let wait = self.left().saturating_sub(margin)
            && !wait.is_zero()
        {
            sleep(wait.min(CHECK)).await;
        }
    }
}

/// The total time for which the machine was suspended. The monotonic clock omits this time.
#[cfg(target_os = "linux")]
fn suspended() -> Duration {
    use rustix::time::{ClockId, clock_gettime};

    let [all, awake] = [ClockId::Boottime, ClockId::Monotonic].map(clock_gettime);
    Duration::try_from(all - awake).unwrap_or_default()
}

/// Other systems do not have `CLOCK_BOOTTIME`.
#[cfg(not(target_os = "linux"))]
const fn suspended() -> Duration {
    Duration::ZERO
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(60);

    #[test]
    fn suspended_time_counts() {
        let countdown = Countdown::start(TTL);
        assert!(!countdown.is_over());
        assert_eq!(countdown.left_after(suspended() + 2 * TTL), Duration::ZERO);
    }
}
