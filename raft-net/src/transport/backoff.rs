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
    pub(crate) fn pause(&mut self) -> Duration {
        let nominal = self.next.min(self.bounds.longest);
        self.next = nominal.saturating_mul(2);
        let half = nominal / 2;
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
    fn pauses_double_up_to_the_longest_and_a_success_resets_them() {
        let millis = Duration::from_millis;
        let bounds = BackoffBounds { shortest: millis(50), longest: millis(1000) };
        let mut backoff = Backoff::new(bounds, Rng::new(1));
        for nominal in [50, 100, 200, 400, 800, 1000, 1000] {
            let pause = backoff.pause();
            assert!(millis(nominal / 2) <= pause && pause < millis(nominal), "{pause:?} of {nominal} ms");
        }
        backoff.reset();
        assert!(backoff.pause() < millis(50));
        let pauses = |seed| {
            let mut backoff = Backoff::new(bounds, Rng::new(seed));
            [backoff.pause(), backoff.pause(), backoff.pause()]
        };
        assert_eq!(pauses(7), pauses(7));
        assert_ne!(pauses(7), pauses(8));
    }
}
