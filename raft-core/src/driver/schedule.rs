//! Decides when the log has grown enough for the next snapshot. See [`SnapshotPolicy`].

use std::time::Duration;

use super::SnapshotPolicy;
use crate::time::Time;
use crate::types::LogIndex;

/// The delay before a failed snapshot is retried. It doubles, because each attempt may write the whole state.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_RETRY_DOUBLINGS: u64 = 6;

/// A new snapshot is never worth waiting for if it saves less than [`SnapshotPolicy::every_bytes`] divided by this.
const OUTDATED_DIVISOR: u64 = 16;

/// A snapshot is outdated once the state has lost its peak size divided by this. The routine compaction of a large
/// Kubernetes store frees less, about a sixth.
const SHRINK_DIVISOR: u64 = 5;

/// Writing or loading a snapshot takes CPU time for each byte of the state, however well it compresses. So a snapshot
/// never counts as less than its uncompressed size divided by this.
const MAX_COMPRESSION_CREDIT: u64 = 4;

/// The size of a snapshot in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SnapshotSize {
    pub(super) file: u64,
    pub(super) uncompressed: u64,
}

impl SnapshotSize {
    pub(super) fn log_equivalent(self) -> u64 {
        SnapshotPolicy::log_equivalent(self.file, self.uncompressed)
    }
}

impl SnapshotPolicy {
    /// How many bytes of log entries cost about as much to write, send or load as a snapshot of this size. Wherever
    /// [`Options`](crate::Options) or this policy compare entries with a snapshot, they use this size.
    #[must_use]
    pub fn log_equivalent(file_bytes: u64, uncompressed_bytes: u64) -> u64 {
        file_bytes.max(uncompressed_bytes / MAX_COMPRESSION_CREDIT)
    }
}

/// Tracks log growth since the last snapshot, and any pending snapshot write.
pub(super) struct Schedule {
    policy: SnapshotPolicy,
    newest: SnapshotSize,
    /// The bytes of the entries applied since the last snapshot was taken.
    applied_bytes: u64,
    /// The size of the entries that are in a pending or failed snapshot, but not yet in a published one.
    unsaved_bytes: u64,
    /// The part of `unsaved_bytes` that the store has begun to write.
    saving_bytes: u64,
    /// The total bytes that the log store has written. `written_before` is the total at the last snapshot.
    written_bytes: u64,
    written_before: u64,
    /// The size of the state. See [`StateMachine::state_bytes`](crate::state_machine::StateMachine::state_bytes).
    state_bytes: u64,
    /// The largest `state_bytes` since the newest published snapshot was taken.
    peak_since_published: u64,
    /// The largest `state_bytes` since the last snapshot was taken.
    peak_since_frozen: u64,
    /// The last index of the log at startup, lowered if the log is later truncated.
    last_recovered: LogIndex,
    /// The last entry of the newest snapshot that the store still has to write.
    creating: Option<LogIndex>,
    /// The number of failed attempts to write a snapshot since the newest one was published.
    failures: u64,
    retry_at: Time,
}

impl Schedule {
    /// `last_recovered` is the last log index.
    pub(super) const fn new(policy: SnapshotPolicy, newest: SnapshotSize, last_recovered: LogIndex) -> Self {
        Self {
            policy,
            newest,
            applied_bytes: 0,
            unsaved_bytes: 0,
            saving_bytes: 0,
            written_bytes: 0,
            written_before: 0,
            state_bytes: 0,
            peak_since_published: 0,
            peak_since_frozen: 0,
            last_recovered,
            creating: None,
            failures: 0,
            retry_at: Time::ZERO,
        }
    }

    /// Records the total bytes that the log store has written, and the last entry of the log.
    pub(super) fn on_log_written(&mut self, bytes: u64, last: LogIndex) {
        self.written_bytes = bytes;
        self.last_recovered = self.last_recovered.min(last);
    }

    pub(super) const fn on_applied(&mut self, bytes: u64) {
        self.applied_bytes += bytes;
    }

    pub(super) fn on_state_measured(&mut self, bytes: u64) {
        self.state_bytes = bytes;
        self.peak_since_published = self.peak_since_published.max(bytes);
        self.peak_since_frozen = self.peak_since_frozen.max(bytes);
    }

    pub(super) const fn on_restored(&mut self) {
        self.peak_since_published = 0;
        self.reset_growth();
    }

    /// Records that the node has frozen its state at entry `last` for a snapshot. The store has yet to write that
    /// snapshot.
    pub(super) const fn on_frozen(&mut self, last: LogIndex) {
        self.creating = Some(last);
        self.unsaved_bytes += self.applied_bytes;
        self.reset_growth();
    }

    /// Resets the log growth counters once a snapshot covers all applied entries.
    const fn reset_growth(&mut self) {
        self.peak_since_frozen = 0;
        (self.applied_bytes, self.written_before) = (0, self.written_bytes);
    }

    /// Records that the store has begun to write the snapshot that was frozen last.
    pub(super) const fn on_write_started(&mut self) {
        self.saving_bytes = self.unsaved_bytes;
    }

    pub(super) const fn on_published(&mut self, size: SnapshotSize) {
        self.unsaved_bytes -= self.saving_bytes;
        self.peak_since_published = self.peak_since_frozen;
        self.newest = size;
        self.saving_bytes = 0;
        self.failures = 0;
    }

    /// Records that the store has stopped writing this node's snapshot through `last`.
    pub(super) fn on_write_finished(&mut self, last: LogIndex) {
        self.creating.take_if(|newest| *newest == last);
    }

    pub(super) fn on_write_failed(&mut self, now: Time, last: LogIndex) {
        self.on_write_finished(last);
        self.retry_at = now + RETRY_DELAY * (1 << self.failures.min(MAX_RETRY_DOUBLINGS));
        self.failures += 1;
    }

    pub(super) fn is_retry_due(&self, now: Time) -> bool {
        self.failures > 0 && self.creating.is_none() && now >= self.retry_at
    }

    /// The last entry of the newest snapshot that the store still has to write.
    pub(super) const fn creating(&self) -> Option<LogIndex> {
        self.creating
    }

    /// Whether a peer should wait for a new snapshot instead of receiving the newest one. False after a failed
    /// snapshot, because the next attempt can fail too.
    pub(super) fn is_outdated(&self) -> bool {
        let negligible = self.policy.every_bytes as u64 / OUTDATED_DIVISOR;
        // Writing a snapshot takes about as long as sending as many bytes of entries. The added half keeps a large store
        // from requesting a second snapshot while it writes the regular one.
        let break_even = self.newest.log_equivalent() * 3 / 2;
        let has_long_log = self.unsaved_bytes + self.applied_bytes > break_even.max(negligible);
        // The peer would pass through the peak, which may not fit in its memory or on its disk.
        let shrinkage = self.peak_since_published.saturating_sub(self.state_bytes);
        let has_shrunk = shrinkage > negligible.max(self.peak_since_published / SHRINK_DIVISOR);
        self.failures == 0 && (has_long_log || has_shrunk)
    }

    /// Whether a snapshot is due at the applied index `applied`.
    pub(super) fn is_due(&self, applied: LogIndex) -> bool {
        self.reaches_limit(applied, 0) && applied.0.is_multiple_of(self.policy.alignment.max(1))
    }

    /// If the next `bytes` of entries after `applied` make a snapshot due, returns the first index at which
    /// the node can take that snapshot. Returns `None` while the store still has to write a snapshot.
    pub(super) fn next_stop(&self, applied: LogIndex, bytes: u64) -> Option<LogIndex> {
        let alignment = self.policy.alignment.max(1);
        (self.creating.is_none() && self.reaches_limit(applied, bytes))
            .then(|| LogIndex((applied.0 / alignment + 1) * alignment))
    }

    /// The log growth, in bytes, that triggers the next snapshot.
    fn limit(&self) -> u64 {
        (self.policy.every_bytes as u64).max(self.newest.log_equivalent())
    }

    fn reaches_limit(&self, applied: LogIndex, more_bytes: u64) -> bool {
        let threshold = self.limit();
        let written = self.written_bytes - self.written_before;
        // Ignore `written` until the log has been replayed, because it includes the entries recovered at startup. A
        // snapshot taken during replay would not cover them all, so it could not free that disk space.
        let has_replayed = applied >= self.last_recovered;
        self.applied_bytes + more_bytes >= threshold || (has_replayed && written / 2 >= threshold)
    }

    pub(super) const fn failures(&self) -> u64 {
        self.failures
    }

    pub(super) const fn newest(&self) -> SnapshotSize {
        self.newest
    }

    /// The expected size of the next snapshot: the size of the newest snapshot, plus the bytes of all entries
    /// that were applied after it.
    pub(super) const fn next_snapshot_bytes(&self) -> u64 {
        self.newest.file + self.unsaved_bytes + self.applied_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the schedule of a node that has recovered 20 small entries, which occupy `bytes` on the disk.
    fn recovered(bytes: u64) -> Schedule {
        let mut schedule = Schedule::new(
            SnapshotPolicy { every_bytes: 100, alignment: 4 },
            SnapshotSize::default(),
            LogIndex(20),
        );
        schedule.on_log_written(bytes, LogIndex(20));
        schedule
    }

    fn first_due(schedule: &Schedule) -> Option<u64> {
        (1..100).find(|index| schedule.is_due(LogIndex(*index)))
    }

    #[test]
    fn compression_shortens_the_log_to_no_less_than_a_quarter_of_the_state() {
        for (file, limit) in [(8000, 8000), (3000, 3000), (2000, 2000), (10, 2000)] {
            let mut schedule = recovered(0);
            schedule.on_published(SnapshotSize { file, uncompressed: 8000 });
            schedule.on_applied(limit - 1);
            assert_eq!(first_due(&schedule), None, "{file}");
            assert!(!schedule.is_outdated(), "{file}");
            schedule.on_applied(1);
            assert_eq!(first_due(&schedule), Some(4), "{file}");
        }
    }

    #[test]
    fn a_log_that_occupies_twice_the_limit_gets_one_snapshot_after_its_replay() {
        assert_eq!(first_due(&recovered(199)), None);
        let mut schedule = recovered(200);
        assert_eq!(first_due(&schedule), Some(20));
        schedule.on_frozen(LogIndex(20));
        assert_eq!(first_due(&schedule), None);
    }

    #[test]
    fn a_snapshot_does_not_wait_for_recovered_entries_that_a_leader_has_replaced() {
        let mut schedule = recovered(200);
        schedule.on_log_written(200, LogIndex(10));
        schedule.on_log_written(200, LogIndex(30));
        assert_eq!(first_due(&schedule), Some(12));
    }
}
