//! Tracks the remaining time of a lease. Time that the machine spends suspended counts as elapsed.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// How often a waiting task rechecks the remaining time. One long sleep would end too late, because timers
/// stop while the machine is suspended.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(super) struct Countdown {
    pub(super) ttl: Duration,
    /// The start of the countdown. It uses tokio's clock, which tests can pause.
    started_at: Instant,
    suspended_at_start: Duration,
}

impl Countdown {
    pub(super) fn start(ttl: Duration) -> Self {
        Self { ttl, started_at: Instant::now(), suspended_at_start: suspended() }
    }

    pub(super) fn remaining(&self) -> Duration {
        self.remaining_with(suspended())
    }

    fn remaining_with(&self, total_suspended: Duration) -> Duration {
        self.ttl.saturating_sub(
            self.started_at.elapsed() + total_suspended.saturating_sub(self.suspended_at_start),
        )
    }

    pub(super) fn is_expired(&self) -> bool {
        self.remaining().is_zero()
    }

    /// Waits until at most `margin` is left.
    pub(super) async fn wait_until_within(self, margin: Duration) {
        while let wait = self.remaining().saturating_sub(margin)
            && !wait.is_zero()
        {
            sleep(wait.min(POLL_INTERVAL)).await;
        }
    }
}

/// The total time for which the machine was suspended. The monotonic clock omits this time.
#[cfg(target_os = "linux")]
fn suspended() -> Duration {
    use rustix::time::{ClockId, clock_gettime};

    let [since_boot, awake] = [ClockId::Boottime, ClockId::Monotonic].map(clock_gettime);
    Duration::try_from(since_boot - awake).unwrap_or_default()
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
    fn suspended_time_counts_as_elapsed() {
        let countdown = Countdown::start(TTL);
        assert!(!countdown.is_expired());
        assert_eq!(countdown.remaining_with(suspended() + 2 * TTL), Duration::ZERO);
    }
}
