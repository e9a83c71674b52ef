//! Computes the delay before reconnecting.

use std::time::Duration;

use raft_core::rng::Rng;

/// Minimum and maximum delay between connection attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackoffBounds {
    /// Delay after the first failure, before jitter.
    pub shortest: Duration,
    /// Maximum delay, before jitter.
    pub longest: Duration,
}

/// Exponential backoff with jitter. Each delay is a random 50% to 100% of a base delay, which doubles after each failure.
/// The jitter keeps nodes from all reconnecting at the same time after a partition.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    bounds: BackoffBounds,
    next: Duration,
    rng: Rng,
}

impl Backoff {
    pub(crate) const fn new(bounds: BackoffBounds, rng: Rng) -> Self {
        Self { bounds, next: bounds.shortest, rng }
    }

    /// Returns the delay before the next attempt, and doubles the base delay up to `bounds.longest`.
    pub(crate) fn next_delay(&mut self) -> Duration {
        let base = self.next.min(self.bounds.longest);
        self.next = base.saturating_mul(2);
        let half = base / 2;
        let jitter = self.rng.below(u64::try_from(half.as_nanos()).unwrap_or(u64::MAX));
        half + Duration::from_nanos(jitter)
    }

    /// Resets the delay to its minimum. Call this after a successful attempt.
    pub(crate) const fn reset(&mut self) {
        self.next = self.bounds.shortest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_and_reset_on_success() {
        let millis = Duration::from_millis;
        let bounds = BackoffBounds { shortest: millis(50), longest: millis(1000) };
        let mut backoff = Backoff::new(bounds, Rng::new(1));
        for base in [50, 100, 200, 400, 800, 1000, 1000] {
            let delay = backoff.next_delay();
            assert!(millis(base / 2) <= delay && delay < millis(base), "{delay:?} of {base} ms");
        }
        backoff.reset();
        assert!(backoff.next_delay() < millis(50));
        let delays = |seed| {
            let mut backoff = Backoff::new(bounds, Rng::new(seed));
            [backoff.next_delay(), backoff.next_delay(), backoff.next_delay()]
        };
        assert_eq!(delays(7), delays(7));
        assert_ne!(delays(7), delays(8));
    }
}
