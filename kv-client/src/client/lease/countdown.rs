//! Tracks the remaining time of a lease. Time that the machine spends suspended counts as elapsed.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// How often a waiting task rechecks the remaining time. One long sleep would end too late, because timers
/// stop while the machine is suspended.
const CHECK: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(super) struct Countdown {
    pub(super) ttl: Duration,
    /// The start of the countdown. It uses tokio's clock, which tests can pause.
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

/// Always zero: measuring the suspended time needs Linux's `CLOCK_BOOTTIME`.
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
