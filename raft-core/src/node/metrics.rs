//! The metrics of a node. The leader measures the duration of four stages of each write (proposal), so that
//! the operator can find the cause of slow writes.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::metrics::{Counter, Histogram};
use crate::time::Time;
use crate::types::{LogIndex, Term};

/// If a write takes longer than this, the node logs the duration of each stage.
const SLOW_WRITE: Duration = Duration::from_millis(500);

/// The minimum time between two logged warnings about slow writes.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// A node's metrics since startup. `queue`, `disk`, `quorum` and `apply` measure four successive stages of each write
/// that the node proposed as leader. Their sum is the write latency.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Metrics {
    /// How often the node has followed a new leader, or become the leader itself.
    pub leader_changes: Counter,
    /// How often this node, as leader, detected that a peer had lost acknowledged entries.
    pub peer_losses: Counter,
    /// How often the node has started to transfer its leadership because its disk was slow.
    pub slow_disk_transfers: Counter,
    /// The scheduling delay: how late the node's task ran after its timer expired. The delays are long if the
    /// process gets too little CPU time.
    pub delay: Histogram,
    /// Stage 1: from the request until the leader appends the entry. This stage is long if the process gets
    /// too little CPU time.
    pub queue: Histogram,
    /// Stage 2: from the append until the entry is durable on the leader or committed, whichever comes first.
    /// This stage is long if the leader's disk is slow.
    pub disk: Histogram,
    /// Stage 3: from the end of stage 2 until the entry is committed. This stage is long if the network is
    /// slow, or if a quorum needs a follower with a slow disk.
    pub quorum: Histogram,
    /// Stage 4: from the commit until the state machine has executed the entry.
    pub apply: Histogram,
    /// The CPU time of each *turn* (iteration) of the node's loop. Heartbeats wait until a turn ends. A value can be up
    /// to 1 ms too high, for example if the thread is preempted.
    pub turn: Histogram,
    longest_turn_nanos: AtomicU64,
}

impl Metrics {
    /// The maximum duration recorded in [`turn`](Self::turn).
    #[must_use]
    pub fn longest_turn(&self) -> Duration {
        Duration::from_nanos(self.longest_turn_nanos.load(Ordering::Relaxed))
    }

    pub(super) fn record_turn(&self, took: Duration) {
        self.turn.record(took);
        self.longest_turn_nanos
            .fetch_max(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

/// The indexes of the last appended, durable, committed and applied entries.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Positions {
    pub(super) last: LogIndex,
    pub(super) durable: LogIndex,
    pub(super) committed: LogIndex,
    pub(super) applied: LogIndex,
}

/// The entries that the leader has appended in one turn (iteration) of the event loop.
#[derive(Debug)]
struct Batch {
    last: LogIndex,
    entries: u64,
    /// When the earliest proposal of this batch was submitted.
    requested: Time,
    appended: Time,
    durable: Option<Time>,
    committed: Option<Time>,
}

/// Measures how long each stage of a write takes, from the request until the entry is applied.
#[derive(Debug, Default)]
pub(super) struct Stopwatch {
    /// The term in which this node proposed the batches.
    term: Term,
    batches: VecDeque<Batch>,
    /// The last entry of the log at the end of the previous iteration of the event loop.
    last: LogIndex,
    /// The number of proposals in this iteration of the event loop, and when the earliest was submitted.
    proposals: Option<(u64, Time)>,
    next_warning_at: Time,
}

impl Stopwatch {
    pub(super) fn record_proposal(&mut self, at: Time) {
        let (count, first) = self.proposals.get_or_insert((0, at));
        *count += 1;
        *first = at.min(*first);
    }

    /// Records which stages the pending writes have completed in this iteration of the event loop. `leading_term` is
    /// the current term if this node is the leader.
    pub(super) fn end_turn(
        &mut self,
        now: Time,
        leading_term: Option<Term>,
        positions: Positions,
        metrics: &Metrics,
    ) {
        let has_appended = std::mem::replace(&mut self.last, positions.last) < positions.last;
        let proposals = self.proposals.take().filter(|_| has_appended);
        if leading_term != Some(self.term) {
            // After a change of leader, the pending entries may be replaced, so the node stops timing them.
            self.batches.clear();
            self.term = leading_term.unwrap_or_default();
        }
        if leading_term.is_none() {
            return;
        }
        if let Some((entries, requested)) = proposals {
            let batch = Batch {
                last: positions.last,
                entries,
                requested,
                appended: now,
                durable: None,
                committed: None,
            };
            self.batches.push_back(batch);
        }
        for batch in &mut self.batches {
            if batch.durable.is_none() && batch.last <= positions.durable.max(positions.committed) {
                batch.durable = Some(now);
            }
            if batch.committed.is_none() && batch.last <= positions.committed {
                batch.committed = Some(now);
            }
        }
        while let Some(batch) = self.batches.pop_front_if(|batch| batch.last <= positions.applied) {
            self.record(now, &batch, metrics);
        }
    }

    fn record(&mut self, now: Time, batch: &Batch, metrics: &Metrics) {
        let durable = batch.durable.unwrap_or(now);
        let committed = batch.committed.unwrap_or(now);
        let queue = batch.appended.saturating_since(batch.requested);
        let disk = durable.saturating_since(batch.appended);
        let quorum = committed.saturating_since(durable);
        let apply = now.saturating_since(committed);
        metrics.queue.record_many(queue, batch.entries);
        metrics.disk.record_many(disk, batch.entries);
        metrics.quorum.record_many(quorum, batch.entries);
        metrics.apply.record_many(apply, batch.entries);
        let total = now.saturating_since(batch.requested);
        if total >= SLOW_WRITE && now >= self.next_warning_at {
            self.next_warning_at = now + WARNING_INTERVAL;
            tracing::warn!(
                "a write took {total:.0?}: {queue:.0?} in this node's queue, {disk:.0?} for its disk, \
                 {quorum:.0?} until a majority had it, {apply:.0?} to apply it"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::ZERO + Duration::from_millis(millis)
    }

    fn positions(last: u64, durable: u64, committed: u64, applied: u64) -> Positions {
        let [last, durable, committed, applied] = [last, durable, committed, applied].map(LogIndex);
        Positions { last, durable, committed, applied }
    }

    fn totals(metrics: &Metrics) -> [(u64, u128); 4] {
        let all = [&metrics.queue, &metrics.disk, &metrics.quorum, &metrics.apply];
        all.map(Histogram::read).map(|read| (read.count(), read.total.as_millis()))
    }

    #[test]
    fn each_stage_of_a_write_is_measured() {
        let (mut stopwatch, metrics, term) = (Stopwatch::default(), Metrics::default(), Some(Term(3)));
        stopwatch.end_turn(at(0), term, positions(5, 5, 5, 5), &metrics);
        stopwatch.record_proposal(at(1));
        stopwatch.record_proposal(at(2));
        stopwatch.end_turn(at(3), term, positions(7, 5, 5, 5), &metrics);
        stopwatch.end_turn(at(13), term, positions(7, 7, 5, 5), &metrics);
        stopwatch.end_turn(at(113), term, positions(7, 7, 7, 5), &metrics);
        assert_eq!(totals(&metrics), [(0, 0); 4]);
        stopwatch.end_turn(at(114), term, positions(7, 7, 7, 7), &metrics);
        assert_eq!(totals(&metrics), [(2, 4), (2, 20), (2, 200), (2, 2)]);
    }

    #[test]
    fn the_disk_stage_ends_at_commit_if_the_entry_is_not_yet_durable_on_the_leader() {
        let (mut stopwatch, metrics, term) = (Stopwatch::default(), Metrics::default(), Some(Term(3)));
        stopwatch.record_proposal(at(0));
        stopwatch.end_turn(at(0), term, positions(1, 0, 0, 0), &metrics);
        stopwatch.end_turn(at(5), term, positions(1, 0, 1, 0), &metrics);
        stopwatch.end_turn(at(9), term, positions(1, 1, 1, 1), &metrics);
        assert_eq!(totals(&metrics), [(1, 0), (1, 5), (1, 0), (1, 4)]);
    }

    #[test]
    fn the_writes_of_a_former_leader_are_not_measured() {
        let (mut stopwatch, metrics) = (Stopwatch::default(), Metrics::default());
        stopwatch.record_proposal(at(0));
        stopwatch.end_turn(at(0), Some(Term(3)), positions(1, 0, 0, 0), &metrics);
        stopwatch.end_turn(at(5), None, positions(1, 1, 0, 0), &metrics);
        stopwatch.end_turn(at(9), Some(Term(5)), positions(2, 2, 2, 2), &metrics);
        assert_eq!(totals(&metrics), [(0, 0); 4]);
    }
}
