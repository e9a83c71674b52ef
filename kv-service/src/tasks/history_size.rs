//! Decides how large the history may be. The smallest of three bounds applies, where *free* means not used by live
//! data:
//!
//! | bound | after a large deletion |
//! |---|---|
//! | `--history-size` | raised for an hour (by default) to keep the deleted values |
//! | 3/8 of the free memory | raised for an hour to keep the deleted values |
//! | 7/8 of the free quota or free memory, whichever is less | unchanged |
//!
//! The second bound is the history's *memory share*. The remaining memory absorbs bursts of range reads, watches and
//! connections. The share is small enough that a node with few keys can restart with only two thirds of its memory
//! limit, or run in the same container as a tool that loads a second copy of the store. It is large enough for the
//! default history size on a node with 1 GiB of memory.

use std::time::Duration;

use tokio::time::Instant;

use super::deletions::{Deletions, UNDO_RETENTION};
use super::retention::{Limits, live_bytes};
use crate::store::Stats;

/// The minimum memory share of the history, capped at half the capacity on very small nodes. A compaction leaves three
/// quarters of it, which is more than the 16 MiB of writes that can be in flight. A watch that keeps up therefore
/// misses nothing.
const MIN_SHARE_BYTES: u64 = 24 << 20;

/// How often to log that memory limits the history.
const REMINDER_INTERVAL: Duration = Duration::from_secs(24 * 3600);

pub(super) struct HistorySize {
    /// Lets the history exceed `--history-size` after a large deletion.
    setting_grace: Deletions,
    /// Lets the history exceed its share of memory after a large deletion.
    share_grace: Deletions,
    /// The largest store that fits in the voters' memory.
    capacity: u64,
    now: Instant,
    remind_at: Instant,
}

const fn seven_eighths(bytes: u64) -> u64 {
    bytes - bytes / 8
}

impl HistorySize {
    /// `deletion_retention` is how long the history may exceed `--history-size` after a large deletion.
    pub(super) const fn new(deletion_retention: Duration, now: Instant) -> Self {
        Self {
            setting_grace: Deletions::new(deletion_retention, now),
            share_grace: Deletions::new(UNDO_RETENTION, now),
            capacity: u64::MAX,
            now,
            remind_at: now,
        }
    }

    pub(super) fn record_stats(&mut self, now: Instant, stats: &Stats, capacity: u64) {
        self.now = now;
        self.capacity = capacity;
        for deletions in [&mut self.setting_grace, &mut self.share_grace] {
            deletions.record_size(now, live_bytes(stats), stats.revision, stats.oldest_revision);
        }
    }

    /// Whether the next compaction could discard a deletion made before this process started.
    pub(super) fn must_inherit(&self, limits: &Limits, stats: &Stats) -> bool {
        (self.setting_grace.may_inherit() && stats.history_bytes > limits.history_bytes)
            || (self.share_grace.may_inherit() && stats.history_bytes > self.memory_share(stats))
    }

    /// Records that the live data shrank by `fall` bytes before this process started. See [`Deletions::inherit`].
    pub(super) fn inherit(&mut self, fall: u64, revision: u64) {
        for deletions in [&mut self.setting_grace, &mut self.share_grace] {
            if deletions.may_inherit() {
                deletions.inherit(fall, revision);
            }
        }
    }

    fn memory_share(&self, stats: &Stats) -> u64 {
        let min = MIN_SHARE_BYTES.min(self.capacity / 2);
        (self.capacity.saturating_sub(live_bytes(stats)) / 8 * 3).max(min)
    }

    fn memory_bound(&self, stats: &Stats) -> u64 {
        let free = self.capacity.saturating_sub(live_bytes(stats));
        (self.memory_share(stats) + self.share_grace.allowance(self.now)).min(seven_eighths(free))
    }

    fn configured_bound(&self, limits: &Limits, stats: &Stats) -> u64 {
        let free = limits.quota.saturating_sub(live_bytes(stats));
        limits.history_bytes.saturating_add(self.setting_grace.allowance(self.now)).min(seven_eighths(free))
    }

    /// The size that the store should stay under until the next measurement. Even brief peaks matter, because log replay
    /// reproduces them after a restart.
    pub(super) fn max_store_size(&self, stats: &Stats) -> u64 {
        live_bytes(stats) + self.memory_bound(stats) / 7 * 8
    }

    /// If the history is too large, returns the size to compact it to. To keep compactions rare, the target is 25%
    /// below the limit. That reduction does not apply to the extra space allowed after a large deletion.
    pub(super) fn compaction_target(&mut self, limits: &Limits, stats: &Stats) -> Option<u64> {
        let configured_bound = self.configured_bound(limits, stats);
        let allowed = configured_bound.min(self.memory_bound(stats));
        if stats.history_bytes <= allowed {
            return None;
        }
        if allowed < configured_bound && self.now >= self.remind_at {
            self.remind_at = self.now + REMINDER_INTERVAL;
            tracing::info!(
                "available memory limits the history to {} MiB, although the settings allow {} MiB: give the \
                 members more memory to retain more revisions",
                allowed >> 20,
                configured_bound >> 20
            );
        }
        Some(allowed - allowed.min(limits.history_bytes).min(self.memory_share(stats)) / 4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Store;
    use crate::tasks::deletions::WATCH_RETENTION;

    /// Returns the target after the last of `steps`, which are (second, live size, history size). Sizes are in MiB.
    fn compaction_target(setting: u64, capacity: u64, steps: &[(u64, u64, u64)]) -> Option<u64> {
        let limits = Limits { history_age: Duration::MAX, history_bytes: setting << 20, quota: 2 << 30 };
        let start = Instant::now();
        let mut size = HistorySize::new(WATCH_RETENTION, start);
        let mut stats = Store::new().stats();
        for (second, live, history) in steps {
            stats = Stats { bytes: live << 20, history_bytes: history << 20, ..stats };
            size.record_stats(start + Duration::from_secs(*second), &stats, capacity << 20);
        }
        size.compaction_target(&limits, &stats).map(|bytes| bytes >> 20)
    }

    #[test]
    fn history_takes_a_share_of_the_free_memory_and_never_more_than_its_setting() {
        assert_eq!(compaction_target(2048, 160, &[(0, 0, 60)]), None);
        assert_eq!(compaction_target(2048, 160, &[(0, 0, 61)]), Some(45));
        assert_eq!(compaction_target(2048, 160, &[(0, 96, 25)]), Some(18));
        assert_eq!(compaction_target(16, 160, &[(0, 0, 17)]), Some(12));
        assert_eq!(compaction_target(256, 700, &[(0, 1, 256)]), None);
    }

    #[test]
    fn a_large_deletion_may_exceed_the_memory_share_for_an_hour() {
        let after = |seconds| compaction_target(2048, 160, &[(0, 100, 20), (1, 0, 120), (seconds, 0, 120)]);
        assert_eq!([3600, 3601].map(after), [None, Some(45)]);
    }
}
