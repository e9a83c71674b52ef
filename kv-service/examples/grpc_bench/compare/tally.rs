//! Counts the operations of a measurement.

use std::iter::Sum;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::{Instant, timeout_at};

/// The time for which a load runs before it is measured.
const WARM_UP: Duration = Duration::from_millis(200);

/// The time limit for the preparation of a load, and for its last answers.
pub(super) const PATIENCE: Duration = Duration::from_secs(15);

/// The measured part of a load. The clients start no operation after its end.
#[derive(Clone, Copy)]
pub(super) struct Window {
    pub(super) from: Instant,
    pub(super) end: Instant,
}

#[derive(Default)]
pub(super) struct Tally {
    /// The number of operations that have succeeded in the window.
    pub(super) successes: usize,
    /// Includes the operations that succeed after the window, because they may be the slowest.
    pub(super) latencies: Vec<Duration>,
    pub(super) failures: usize,
    /// The reason of one failure.
    pub(super) error: Option<anyhow::Error>,
}

impl Window {
    pub(super) fn after_warm_up(duration: Duration) -> Self {
        let from = Instant::now() + WARM_UP;
        Self { from, end: from + duration }
    }

    pub(super) fn is_over(self) -> bool {
        Instant::now() >= self.end
    }

    /// Runs `client` until [`PATIENCE`] after the end at the latest.
    pub(super) async fn limit(self, client: impl Future<Output = Result<()>>) -> Result<()> {
        let result = timeout_at(self.end + PATIENCE, client).await.ok();
        result.with_context(|| format!("no response within {PATIENCE:?}"))?
    }
}

impl Tally {
    pub(super) fn succeed(&mut self, window: Window, began: Instant, now: Instant) {
        if now >= window.from {
            self.successes += usize::from(now < window.end);
            self.latencies.push(now - began);
        }
    }

    pub(super) fn fail(&mut self, operations: usize, error: anyhow::Error) {
        self.failures += operations;
        self.error.get_or_insert(error);
    }
}

impl Sum for Tally {
    fn sum<I: Iterator<Item = Self>>(tallies: I) -> Self {
        tallies.fold(Self::default(), |mut sum, tally| {
            sum.successes += tally.successes;
            sum.latencies.extend(tally.latencies);
            sum.failures += tally.failures;
            sum.error = sum.error.or(tally.error);
            sum
        })
    }
}
