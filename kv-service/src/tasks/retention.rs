//! Keeps the history (old versions of keys), the sessions and the store's size within their limits.
//!
//! The leader compacts through the log, so that all nodes discard the same revisions. It compacts sooner if the voters are
//! short of memory (see the module `history_size`). While the cluster is low on disk space, it keeps at most 2 MiB of
//! history, which makes snapshots smaller.
//!
//! If the store reaches its quota despite compaction, the leader refuses writes that could grow it. The leader still
//! accepts deletes and compacts the deleted keys' history, so deleting is enough to free space.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kv_client::command::Command;
use raft_core::error::ReadError;
use raft_core::node::{Consistency, NodeHandle};
use raft_core::types::Term;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::clock::ClusterClock;
use super::history_size::HistorySize;
use crate::memory::Memory;
use crate::node::poller::Poller;
use crate::store::{KEY_OVERHEAD_BYTES, Stats, Store};

/// The longest and the shortest time between two measurements of the store.
pub(crate) const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// An upper bound on the store's growth rate. Measurements are scheduled so that, even at this rate, the store cannot
/// grow far beyond its quota between two of them.
const MAX_BYTES_PER_MICROSECOND: u64 = 500;

/// While at least this many bytes of compacted history remain to be freed, an idle store is polled at the shortest
/// interval, which frees the memory sooner.
const FAST_RECLAIM_THRESHOLD: u64 = 16 << 20;

/// The minimum memory budget for copies of the store, however small the quota.
const MIN_COPY_BYTES: u64 = 16 << 20;

/// The interval between compactions by revision count, as in etcd. If only a few revisions are kept, more frequent
/// compactions would abort scans and watches on a busy store.
const COUNT_COMPACTION_INTERVAL: Duration = Duration::from_secs(300);

/// The minimum time between two [`Mark`]s. A mark records the store's revision at a point in time,
/// so that the history can be compacted by age.
const MARK_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum size of the history while the disks are full, in bytes. Removing all history would
/// cancel every watch that has not yet received the newest revision.
const FULL_DISK_HISTORY_BYTES: u64 = 2 << 20;

/// A session is closed after it has been idle for this long, which exceeds any request timeout.
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

const SESSION_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The limits of the store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The maximum age of the history. [`Duration::MAX`] means no limit.
    pub history_age: Duration,
    /// The maximum size of the history in bytes.
    pub history_bytes: u64,
    /// The maximum size of all keys, values and history in bytes.
    pub quota: u64,
}

impl Limits {
    fn on_full_disks(self, stats: &Stats) -> Self {
        Self { quota: self.quota.min(live_bytes(stats) + FULL_DISK_HISTORY_BYTES), ..self }
    }
}

/// The quota of the store, and whether the store has reached it. All clones share the same values.
#[derive(Clone, Debug, Default)]
pub(crate) struct Quota {
    bytes: Arc<AtomicU64>,
    is_reached: Arc<AtomicBool>,
    /// The last term in which this node, as leader, measured the store after applying all entries of earlier terms.
    measured_in: Arc<AtomicU64>,
}

impl Quota {
    pub(crate) fn new(bytes: u64) -> Self {
        Self { bytes: Arc::new(bytes.into()), ..Self::default() }
    }

    /// The effective size limit: the configured quota or the size that fits in the voters' memory, whichever is lower.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn is_reached(&self) -> bool {
        self.is_reached.load(Ordering::Relaxed)
    }

    fn set_reached(&self, is_reached: bool, quota: u64) {
        if self.is_reached.swap(is_reached, Ordering::Relaxed) != is_reached {
            log_quota_change(is_reached, quota);
        }
    }

    pub(crate) fn is_measured_in(&self, term: Term) -> bool {
        self.measured_in.load(Ordering::Acquire) == term.0
    }
}

/// Measures the store, and removes old history while this node leads. `revisions` is the number of earlier
/// revisions to keep. Returns when the node has stopped.
pub(crate) async fn run(
    limits: Limits,
    revisions: Option<u64>,
    deletion_retention: Duration,
    (quota, memory): (Quota, &Memory),
    clock: ClusterClock,
    node: NodeHandle<Store>,
) {
    let mut history = History::default();
    let mut size = HistorySize::new(deletion_retention, Instant::now());
    let observed = node.observe();
    let mut poller = Poller::new(&node);
    memory.activity().copies.set_quota_share(MIN_COPY_BYTES.max(limits.quota / 4));
    let (mut sessions_checked_at, mut revision) = (Instant::now(), 0);
    loop {
        let (is_leader, term, is_disk_full) = {
            let observation = observed.borrow();
            (observation.own_term_committed, observation.term, observation.lacks_room)
        };
        // A measurement is authoritative only once this node is the leader and has applied all entries from earlier
        // terms.
        let is_unmeasured = !quota.is_measured_in(term);
        let is_first_authoritative = is_unmeasured
            && is_leader
            && node.status().await.is_some_and(|status| status.applied.term == term);
        let stats = match node.read(Consistency::Serializable, Store::stats).await {
            Ok(stats) => stats,
            Err(ReadError::Stopped) => return,
            // The store is being restored from a snapshot.
            Err(_) => {
                sleep(MAX_POLL_INTERVAL).await;
                continue;
            }
        };
        let now = Instant::now();
        history.record_stats(now, &stats);
        size.record_stats(now, &stats, memory.ceiling());
        quota.set_reached(history.check_full(limits.quota, &stats), limits.quota);
        quota.bytes.store(limits.quota.min(memory.ceiling()), Ordering::Relaxed);
        if is_first_authoritative {
            quota.measured_in.store(term.0, Ordering::Release);
        }
        let is_changing = std::mem::replace(&mut revision, stats.revision) != stats.revision;
        let delay = match is_leader && !is_disk_full {
            true if is_unmeasured && !is_first_authoritative => MIN_POLL_INTERVAL,
            true => poll_interval(limits.quota.min(size.max_store_size(&stats)), &stats, is_changing),
            false => MAX_POLL_INTERVAL,
        };
        let limits = if is_disk_full { limits.on_full_disks(&stats) } else { limits };
        let by_count = revisions.and_then(|kept| history.target_by_count(kept, &stats, now));
        if is_leader && (is_first_authoritative || !is_unmeasured) {
            // The store frees the memory of compacted revisions only while it applies entries. An
            // idle cluster has no new entries, so the leader proposes the last compaction again
            // until the memory is free.
            let repeated = (stats.compacted_bytes > 0 && !is_disk_full).then_some(stats.oldest_revision);
            let by_age =
                history.target_by_age(limits.history_age, now).filter(|at| *at > stats.oldest_revision);
            if size.must_inherit(&limits, &stats) {
                size.inherit(largest_size_drop(&node).await, stats.revision);
            }
            let bytes = size.compaction_target(&limits, &stats);
            compact(&node, &clock, term, bytes, by_age.max(by_count).max(repeated)).await;
        }
        if is_leader && sessions_checked_at.elapsed() >= SESSION_CHECK_INTERVAL {
            sessions_checked_at = Instant::now();
            end_idle_sessions(&node, &clock, term).await;
        }
        poller.wait(delay, quota.is_reached() || memory.is_under_pressure()).await;
    }
}

/// Scans the whole history on a blocking thread to find the largest drop in live data size.
async fn largest_size_drop(node: &NodeHandle<Store>) -> u64 {
    let Ok(store) = node.read(Consistency::Serializable, Store::clone).await else { return 0 };
    spawn_blocking(move || store.largest_size_drop()).await.unwrap_or(0)
}

/// Compacts the history at `revision`, or further if needed to shrink it to `bytes`.
async fn compact(
    node: &NodeHandle<Store>,
    clock: &ClusterClock,
    term: Term,
    bytes: Option<u64>,
    revision: Option<u64>,
) {
    let by_size = match bytes {
        Some(bytes) => {
            node.read(Consistency::Serializable, move |store| store.oldest_revision_within(bytes)).await.ok()
        }
        None => None,
    };
    if let Some(revision) = by_size.max(revision)
        && let Err(error) = clock.propose(node, term, &Command::Compact { revision }).await
    {
        tracing::debug!(revision, %error, "cannot remove old history yet; retrying");
    }
}

/// The time until the leader's next measurement.
fn poll_interval(quota: u64, stats: &Stats, is_changing: bool) -> Duration {
    match is_changing {
        true => Duration::from_micros(quota.saturating_sub(used_bytes(stats)) / MAX_BYTES_PER_MICROSECOND)
            .clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL),
        false if stats.compacted_bytes >= FAST_RECLAIM_THRESHOLD => MIN_POLL_INTERVAL,
        false => MAX_POLL_INTERVAL,
    }
}

/// Closes idle sessions, such as those of crashed clients. A live client opens a new session for its next request.
async fn end_idle_sessions(node: &NodeHandle<Store>, clock: &ClusterClock, term: Term) {
    let idle_since = clock.micros(term).saturating_sub(SESSION_IDLE_TIMEOUT.as_micros() as u64);
    let has_idle = move |store: &Store| store.has_idle_session(idle_since);
    if let Ok(true) = node.read(Consistency::Serializable, has_idle).await
        && let Err(error) = clock.propose(node, term, &Command::EndSessions { idle_since }).await
    {
        tracing::debug!(%error, "cannot end idle sessions yet; retrying");
    }
}

/// The estimated memory that all keys, values and leases use, in bytes.
pub(crate) const fn live_bytes(stats: &Stats) -> u64 {
    stats.bytes + (stats.keys + stats.leases) * KEY_OVERHEAD_BYTES
}

/// The bytes that count towards the quota.
pub(crate) const fn used_bytes(stats: &Stats) -> u64 {
    live_bytes(stats) + stats.history_bytes
}

fn log_quota_change(is_reached: bool, quota: u64) {
    if is_reached {
        tracing::warn!(
            quota,
            "the store has reached its quota: delete keys, or raise --quota on all members"
        );
    } else {
        tracing::info!(quota, "the store is below its quota again");
    }
}

/// The growth of the history over time.
#[derive(Debug, Default)]
struct History {
    /// The recorded measurements, in ascending order of their revisions.
    marks: VecDeque<Mark>,
    /// When compaction by revision count was last considered.
    counted_at: Option<Instant>,
    /// The oldest revision at the last measurement, if the store was above its quota then.
    exceeded_from: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Mark {
    at: Instant,
    revision: u64,
}

impl History {
    fn record_stats(&mut self, now: Instant, stats: &Stats) {
        let Stats { revision, oldest_revision, .. } = *stats;
        while self.marks.get(1).is_some_and(|mark| mark.revision <= oldest_revision) {
            self.marks.pop_front();
        }
        let is_due = |last: &Mark| revision > last.revision && now >= last.at + MARK_INTERVAL;
        if self.marks.back().is_none_or(is_due) {
            self.marks.push_back(Mark { at: now, revision });
        }
    }

    /// Whether the store is full. History alone does not make it full while compaction is making progress.
    fn check_full(&mut self, quota: u64, stats: &Stats) -> bool {
        let exceeds = used_bytes(stats) >= quota;
        let is_stuck = exceeds && self.exceeded_from == Some(stats.oldest_revision);
        self.exceeded_from = exceeds.then_some(stats.oldest_revision);
        is_stuck || live_bytes(stats) >= quota
    }

    /// If a compaction by revision count is due, returns its target: the newest revision minus `kept`.
    fn target_by_count(&mut self, kept: u64, stats: &Stats, now: Instant) -> Option<u64> {
        if now < *self.counted_at.get_or_insert(now) + COUNT_COMPACTION_INTERVAL {
            return None;
        }
        self.counted_at = Some(now);
        stats.revision.checked_sub(kept).filter(|revision| *revision > stats.oldest_revision)
    }

    /// Returns the newest revision that is older than `age`. To make compactions rare, returns
    /// `None` until the age of the oldest revision exceeds `age` by 12.5%.
    fn target_by_age(&self, age: Duration, now: Instant) -> Option<u64> {
        let is_older = |age: Duration| move |mark: &&Mark| now.saturating_duration_since(mark.at) >= age;
        self.marks.front().filter(is_older(age.saturating_add(age / 8)))?;
        self.marks.iter().rev().find(is_older(age)).map(|mark| mark.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { history_age: Duration::from_secs(80), history_bytes: 1000, quota: 8000 };

    fn stats(bytes: u64, history_bytes: u64) -> Stats {
        Stats { bytes, history_bytes, ..Store::new().stats() }
    }

    fn compaction_target(limits: &Limits, stats: &Stats, deleted: u64) -> Option<u64> {
        let mut size = HistorySize::new(super::super::deletions::UNDO_RETENTION, Instant::now());
        size.inherit(deleted / 4 * 3, 1);
        size.compaction_target(limits, stats)
    }

    #[test]
    fn history_fills_the_store_only_if_no_compaction_removes_it() {
        let mut history = History::default();
        let is_full = [(90, 20, 1), (90, 20, 2), (90, 20, 2), (90, 0, 3), (100, 0, 3)].map(
            |(live, old, oldest_revision)| {
                history.check_full(100, &Stats { oldest_revision, ..stats(live, old) })
            },
        );
        assert_eq!(is_full, [false, false, true, false, true]);
    }

    #[test]
    fn surplus_revisions_are_removed_every_five_minutes() {
        let (mut history, start) = (History::default(), Instant::now());
        let compactions = (0..1000).filter_map(|second| {
            let stats = Stats { revision: second, ..stats(0, 0) };
            Some((second, history.target_by_count(400, &stats, start + Duration::from_secs(second))?))
        });
        assert_eq!(compactions.collect::<Vec<_>>(), [(600, 200), (900, 500)]);
    }

    #[test]
    fn history_is_removed_when_it_is_too_old() {
        let (mut history, start) = (History::default(), Instant::now());
        let first = (0..200).find_map(|second| {
            let now = start + MARK_INTERVAL * second;
            history.record_stats(now, &Stats { revision: 1 + u64::from(second), ..stats(0, 0) });
            assert_eq!(history.target_by_age(Duration::MAX, now), None);
            history.target_by_age(LIMITS.history_age, now).map(|revision| (second, revision))
        });
        assert_eq!(first, Some((90, 11)), "the history of the last 80 seconds stays");
    }

    #[test]
    fn history_shrinks_when_it_is_too_large_or_the_keys_need_the_quota() {
        for (bytes, history, expected) in [(0, 1000, None), (0, 1001, Some(750)), (8000, 1, Some(0))] {
            assert_eq!(compaction_target(&LIMITS, &stats(bytes, history), 0), expected);
        }
    }

    #[test]
    fn the_newest_history_stays_on_full_disks() {
        let (limits, stats) =
            (Limits { history_bytes: 1 << 30, quota: 1 << 30, ..LIMITS }, stats(0, 1 << 25));
        let kept = compaction_target(&limits.on_full_disks(&stats), &stats, 1 << 25).unwrap();
        assert!((FULL_DISK_HISTORY_BYTES / 2..FULL_DISK_HISTORY_BYTES).contains(&kept), "{kept}");
    }

    #[test]
    fn deleted_values_are_kept_only_while_they_fit_in_the_quota() {
        let limits = Limits { quota: 4000, ..LIMITS };
        assert_eq!(compaction_target(&LIMITS, &stats(0, 5050), 5000), None);
        assert_eq!(compaction_target(&limits, &stats(0, 5050), 5000), Some(3250));
    }
}
