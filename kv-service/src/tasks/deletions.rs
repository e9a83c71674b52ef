//! Lets the history exceed its size limit for a while after a large deletion, so that the deletion can be undone.
//!
//! The extra space, or *allowance*, is proportional to the largest recent drop (*fall*) in live data size. It is
//! therefore bounded by the store's earlier size, and does not grow when writes and deletes balance out. The quota and
//! the full-disk limit take precedence.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// How long deleted values are retained under the default history limit, so that an operator can notice and undo a
/// mistake.
pub(crate) const UNDO_RETENTION: Duration = Duration::from_secs(3600);

/// How long deleted values are retained under an explicit history limit. Without this grace period, a large deletion
/// would trigger a compaction that aborts all watches and scans.
pub(crate) const WATCH_RETENTION: Duration = Duration::from_secs(30);

/// How long deleted values are retained if the history is compacted at the revision that deleted them. They are not
/// freed at once, because watches can still read that revision.
const COMPACTED_RETENTION: Duration = Duration::from_secs(10);

/// The minimum sampling interval while the store is shrinking.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    revision: u64,
    bytes: u64,
}

/// Tracks the largest live data size, and the largest fall in that size, within the retention period. Each queue keeps
/// only the samples that are larger than all later ones, so its first sample is the maximum.
#[derive(Debug)]
pub(super) struct Deletions {
    retention: Duration,
    started_at: Instant,
    sizes: VecDeque<Sample>,
    /// Decreases in size. `at` and `revision` identify a peak in `sizes`, and `bytes` is the decrease from that peak.
    falls: VecDeque<Sample>,
    /// A fall from before this process started.
    inherited: Option<Sample>,
}

impl Deletions {
    pub(super) const fn new(retention: Duration, now: Instant) -> Self {
        Self { retention, started_at: now, sizes: VecDeque::new(), falls: VecDeque::new(), inherited: None }
    }

    /// Records a sample. `live` is the total size of the current keys and values.
    pub(super) fn record_size(&mut self, now: Instant, live: u64, revision: u64, oldest_revision: u64) {
        if let Some(inherited) = self.inherited.as_mut().filter(|fall| fall.revision < oldest_revision) {
            inherited.bytes = 0;
        }
        let retention = self.retention;
        let is_expired = |sample: &mut Sample| {
            sample.at + if sample.revision < oldest_revision { COMPACTED_RETENTION } else { retention } < now
        };
        while self.sizes.pop_front_if(is_expired).is_some() {}
        while self.falls.pop_front_if(is_expired).is_some() {}
        while self.sizes.pop_back_if(|sample| sample.bytes <= live).is_some() {}
        if self.sizes.back().is_none_or(|last| now >= last.at + SAMPLE_INTERVAL) {
            self.sizes.push_back(Sample { at: now, revision, bytes: live });
        }
        let fall = Sample { bytes: self.sizes[0].bytes - live, ..self.sizes[0] };
        while self.falls.pop_back_if(|sample| sample.bytes <= fall.bytes).is_some() {}
        if self.falls.back().is_none_or(|last| last.at < fall.at) {
            self.falls.push_back(fall);
        }
    }

    /// Whether the history may contain a deletion from before startup that should still be kept.
    pub(super) fn may_inherit(&self) -> bool {
        self.retention == UNDO_RETENTION
            && self.inherited.is_none()
            && self.started_at.elapsed() < self.retention
    }

    /// Records a fall that happened before startup, at or before `revision`. Its time is unknown, so retention is
    /// measured from startup.
    pub(super) const fn inherit(&mut self, fall: u64, revision: u64) {
        self.inherited = Some(Sample { at: self.started_at, revision, bytes: fall });
    }

    /// The bytes by which the history may exceed its limit.
    pub(super) fn allowance(&self, now: Instant) -> u64 {
        let seen = self.falls.front().map(|fall| fall.bytes);
        let inherited = self.inherited.filter(|fall| now < fall.at + self.retention).map(|fall| fall.bytes);
        // A key takes up to a third more memory in the history than it did before its deletion.
        seen.max(inherited).unwrap_or(0) / 3 * 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples the size once a second, and returns the allowances. The revision equals the elapsed seconds.
    fn allowances(
        retention: Duration,
        seconds: u64,
        compacted_at: u64,
        live: impl Fn(u64) -> u64,
    ) -> Vec<u64> {
        let start = Instant::now();
        let mut deletions = Deletions::new(retention, start);
        let measure = |second| {
            let now = start + Duration::from_secs(second);
            deletions.record_size(
                now,
                live(second),
                second,
                if second >= compacted_at { compacted_at } else { 0 },
            );
            deletions.allowance(now)
        };
        (0..seconds).map(measure).collect()
    }

    #[test]
    fn a_large_deletion_stays_for_an_hour_even_if_the_store_grows_again() {
        let by_second =
            allowances(
                UNDO_RETENTION,
                4000,
                u64::MAX,
                |second| if (10..20).contains(&second) { 0 } else { 3000 },
            );
        assert_eq!([9, 10, 3609, 3610].map(|second| by_second[second]), [0, 4000, 4000, 0]);
    }

    #[test]
    fn an_explicit_limit_or_a_compaction_shortens_retention() {
        let live = |second| if second < 10 { 3000 } else { 0 };
        let limited = allowances(WATCH_RETENTION, 100, u64::MAX, live);
        let compacted = allowances(UNDO_RETENTION, 100, 10, live);
        assert_eq!([limited[39], limited[40], compacted[19], compacted[20]], [4000, 0, 4000, 0]);
    }

    #[test]
    fn steady_churn_does_not_accumulate_allowance() {
        let by_second = allowances(UNDO_RETENTION, 20_000, u64::MAX, |second| 1_000_000 + second % 7 * 50);
        assert_eq!(by_second.into_iter().max(), Some(400));
    }

    #[test]
    fn a_deletion_from_before_a_restart_is_retained() {
        let start = Instant::now();
        assert!(!Deletions::new(WATCH_RETENTION, start).may_inherit());
        let mut deletions = Deletions::new(UNDO_RETENTION, start);
        deletions.inherit(300, 7);
        assert!(!deletions.may_inherit());
        assert_eq!([start, start + UNDO_RETENTION].map(|now| deletions.allowance(now)), [400, 0]);
        deletions.record_size(start, 0, 9, 8);
        assert_eq!(deletions.allowance(start), 0, "a compaction has removed the deletion");
    }
}
