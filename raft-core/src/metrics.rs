//! Lock-free counters and histograms that any thread can read.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A thread-safe event counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// The current value.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Adds `count` to the value.
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }
}

/// The number of [`Histogram`] buckets, excluding the overflow bucket.
const BOUNDED_BUCKETS: usize = 21;

/// The upper bound of the first bucket in microseconds. The bound of each bucket is twice the previous one,
/// so the last bound is about 16.8 seconds.
const FIRST_BOUND_MICROS: u64 = 16;

/// Counts durations in buckets. The upper bound of each bucket is twice the bound of the previous one.
#[derive(Debug, Default)]
pub struct Histogram {
    /// The number of durations in each bucket. The last bucket counts all durations above the largest bound.
    buckets: [AtomicU64; BOUNDED_BUCKETS + 1],
    total_nanos: AtomicU64,
}

impl Histogram {
    /// Records a duration.
    pub fn record(&self, duration: Duration) {
        self.record_many(duration, 1);
    }

    /// Records the same duration `count` times.
    pub fn record_many(&self, duration: Duration, count: u64) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.buckets[bucket(nanos)].fetch_add(count, Ordering::Relaxed);
        self.total_nanos.fetch_add(nanos.saturating_mul(count), Ordering::Relaxed);
    }

    /// Returns the current counts and their total duration. The read is not atomic: a duration that another
    /// thread is recording may appear only in the counts, or only in the total.
    #[must_use]
    pub fn read(&self) -> Durations {
        let counts = self.buckets.each_ref().map(|count| count.load(Ordering::Relaxed));
        Durations { counts, total: Duration::from_nanos(self.total_nanos.load(Ordering::Relaxed)) }
    }
}

/// Returns the first bucket whose bound is at least this duration.
fn bucket(nanos: u64) -> usize {
    let multiple = nanos.div_ceil(1000).div_ceil(FIRST_BOUND_MICROS).max(1);
    (multiple.next_power_of_two().trailing_zeros() as usize).min(BOUNDED_BUCKETS)
}

/// A point-in-time copy of a [`Histogram`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Durations {
    counts: [u64; BOUNDED_BUCKETS + 1],
    /// The sum of all durations.
    pub total: Duration,
}

impl Durations {
    /// The number of durations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns each bucket: its inclusive upper bound, and the number of durations in it. The last bucket has
    /// no bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<Duration>, u64)> {
        let bound = |at| (at < BOUNDED_BUCKETS).then(|| Duration::from_micros(FIRST_BOUND_MICROS << at));
        self.counts.iter().enumerate().map(move |(at, count)| (bound(at), *count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_upper_bounds_are_inclusive() {
        for (at, bound) in [(0, 16), (1, 32), (2, 64), (20, 16 << 20)] {
            assert_eq!(bucket(bound * 1000), at);
            assert_eq!(bucket(bound * 1000 + 1), at + 1);
        }
        assert_eq!(bucket(0), 0);
        assert_eq!(bucket(u64::MAX), BOUNDED_BUCKETS);
    }

    #[test]
    fn a_histogram_counts_durations_and_adds_them() {
        let histogram = Histogram::default();
        histogram.record_many(Duration::from_micros(20), 99);
        histogram.record(Duration::from_secs(60));
        let read = histogram.read();
        assert_eq!((read.count(), read.total), (100, Duration::from_micros(99 * 20 + 60_000_000)));
        let used: Vec<_> = read.buckets().filter(|(_, count)| *count > 0).collect();
        assert_eq!(used, [(Some(Duration::from_micros(32)), 99), (None, 1)]);
    }
}
