//! Latency histograms, accumulated since node startup.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The upper bound of the first bucket of [`Durations::counts`], in microseconds. Each following
/// bound is twice the previous one.
const FIRST_BOUND_MICROS: u64 = 16;

/// A histogram of durations. Its counts only increase, so use [`since`](Self::since) to get the histogram for a time
/// interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Durations {
    /// The number of samples in each bucket. The upper bounds of the buckets are 16 µs, 32 µs, 64 µs and so on. The
    /// last bucket has no upper bound.
    pub counts: Vec<u64>,
}

impl Durations {
    /// The total number of samples.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the durations that were measured after `earlier`, which must be an older histogram
    /// from the same process.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let before = earlier.counts.iter().copied().chain(std::iter::repeat(0));
        Self { counts: self.counts.iter().zip(before).map(|(now, then)| now.saturating_sub(then)).collect() }
    }

    /// Returns the upper bound of the bucket that contains `quantile` (0 to 1). The last bucket has
    /// no upper bound, so its lower bound is used. Returns `None` if the histogram is empty.
    #[must_use]
    pub fn quantile(&self, quantile: f64) -> Option<Duration> {
        let rank = (self.count() as f64 * quantile).ceil().max(1.0) as u64;
        let mut cumulative = 0;
        let bucket = self.counts.iter().position(|count| {
            cumulative += count;
            cumulative >= rank
        })?;
        let bounded_bucket = self.counts.len().saturating_sub(2).min(bucket);
        Some(Duration::from_micros(FIRST_BOUND_MICROS << bounded_bucket))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_returns_its_bucket_bound() {
        let durations = |counts: &[u64]| Durations { counts: counts.to_vec() };
        assert_eq!(durations(&[0, 0, 0]).quantile(0.5), None);
        let (before, after) = (durations(&[5, 0, 0]), durations(&[5, 99, 1]));
        let period = after.since(&before);
        assert_eq!(period.count(), 100);
        assert_eq!(period.quantile(0.99), Some(Duration::from_micros(32)));
        assert_eq!(period.quantile(1.0), Some(Duration::from_micros(32)));
        assert_eq!(after.quantile(0.04), Some(Duration::from_micros(16)));
    }
}
