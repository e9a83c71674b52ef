//! The rules for lease expiry. The leader tracks the expiry times in its memory, so most renewals need no log entry. A
//! *deadline* is an expiry time that the leader has also recorded in the store, through the log.
//!
//! Invariant (no early end): a lease never ends before its TTL has passed since its last
//! acknowledged renewal.
//!
//! * A new leader gives each lease its full TTL, from the start of its own term. This is safe
//!   because the previous leader answered a renewal only after a quorum had confirmed its leadership. So
//!   those renewals all arrived before the new leader was elected. If the store contains a deadline for a
//!   lease (see the next rule), the new leader uses that deadline instead.
//! * When half of the TTL has passed without a renewal, the leader records the lease's deadline in
//!   the store. Without this record, each new leader would extend a lease whose client no longer exists. If
//!   the client does renew the lease later, the leader removes the deadline from the store before it answers.
//! * A new leader immediately records deadlines for the leases that it inherits, because its term may end before half
//!   their TTL has passed. The earliest deadlines are recorded first, so long leases do not delay short ones.
//! * Renewals of a lease wait while a proposal to record its deadline or expire it is in flight. A waiting renewal still
//!   extends the lease in the leader's memory, so a slow commit does not cause the lease to expire.
//! * A log entry that records a deadline or ends a lease names the term in which the leader made
//!   that decision. The store ignores the entry if it was appended in a different term.
//! * Deadlines are cluster times, which do not advance without a leader or while all nodes are
//!   suspended.
//!
//! Invariant (bounded end): after its last renewal, a lease expires within twice its TTL, plus one second, plus half a
//! second per leader change. This excludes time without a working leader, and the time needed to scan, record and
//! expire a very large number of leases.
//!
//! The first leader change delays expiry by at most half the TTL. Later changes delay it because the new leader resumes
//! the clock from the last cluster time in the log. That value is stale by at most two ticks plus an eighth of the old
//! leader's tenure.
//!
//! Invariant (bounded step): each call visits a bounded number of leases. The in-memory state can therefore lag behind
//! the store, so the leader rechecks a lease against the store before proposing a command for it.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use kv_client::command::{Command, Deadline};
use raft_core::types::Term;

use crate::store::{Lease, Store};

const MAX_EXPIRIES_PER_BATCH: usize = 256;

/// The maximum number of deadlines per log entry, small enough for the node's event loop to apply the entry inline.
pub(super) const MAX_DEADLINES_PER_ENTRY: usize = 512;

/// Batch size for each kind of work in a call: scanning the store, following lease changes and handling due leases.
const BATCH_SIZE: usize = 1024;

/// While catching up with the store, the leader defers recording deadlines, so that it can find the short leases first.
/// It stops deferring once an unrecorded deadline is at most this many microseconds away.
const URGENT_MICROS: u64 = 1_000_000;

/// Bounds on how often the leader writes the cluster time to the log while any deadline is recorded. Within the bounds,
/// the interval is an eighth of the time for which this node has been the leader. A new leader resumes the clock from
/// the last written time, so a stale time would delay expiry.
const TIME_WRITE_INTERVAL: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(5);

/// The expiry time of each lease, while this node leads. All times are cluster times in microseconds.
///
/// Invariant (one list): each lease in `leases` is either in `by_due_time` or in `to_record`.
#[derive(Debug, Default)]
pub(crate) struct ExpiryTracker {
    /// The term in which this node leads.
    term: Term,
    /// The cluster time at which this leader started tracking leases.
    started_at: u64,
    /// The number of leases with a recorded deadline.
    recorded_count: usize,
    /// The applied index at time `started_at`. Leases granted at or before this index are *inherited*.
    inherited_through: u64,
    /// The next position to read in the store's lease change journal.
    next_change: u64,
    /// The lease id at which to resume the full scan, if one is in progress.
    scan_from: Option<u64>,
    /// Whether a full scan is needed, because the term is new or the journal has dropped unread changes.
    needs_scan: bool,
    /// Whether the last call to [`next_command`](Self::next_command) left work unfinished.
    has_more_work: bool,
    /// The tracked leases by id. A B-tree avoids the pause that rehashing a large hash table would cause.
    leases: BTreeMap<u64, TrackedLease>,
    /// Sorted pairs of [`TrackedLease::due`] and lease id. The first lease is the next one that needs a command.
    by_due_time: BTreeSet<(u64, u64)>,
    /// (expiry time, id) of each lease whose deadline still has to be recorded.
    to_record: BTreeSet<(u64, u64)>,
    /// The leases with a proposal in flight that records their deadline or expires them.
    proposed: HashSet<u64>,
}

#[derive(Clone, Copy, Debug)]
struct TrackedLease {
    /// The lease as last read from the store.
    lease: Lease,
    expiry: u64,
}

/// The result of a renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// The lease has its full TTL again.
    Done { ttl_ms: u64 },
    /// The lease does not exist.
    Unknown,
    /// The store contains a deadline for the lease. The caller must propose this value in a
    /// [`Command::SetDeadlines`], which removes the deadline, and then renew the lease again.
    HasDeadline(Deadline),
    /// The leader is recording a deadline or expiring the lease.
    RetryLater,
}

impl ExpiryTracker {
    /// Resets a lease to its full TTL. `now` is the cluster time. The store must have
    /// applied all entries about this lease that were committed when the renewal arrived.
    ///
    /// The result is valid only if the node leads in `term` both before it reads the store and
    /// after this call.
    pub(crate) fn renew(&mut self, term: Term, now: u64, lease: u64, store: &Store) -> Renewal {
        let Some(lease) = store.lease(lease) else { return Renewal::Unknown };
        let Lease { id, ttl_ms, granted, deadline, .. } = lease;
        // If `next_command` has not run in this term yet, its first call will reset the TTL instead.
        if self.term == term {
            self.set_expiry(lease, now + micros(ttl_ms));
        }
        if self.proposed.contains(&id) {
            return Renewal::RetryLater;
        }
        if deadline != 0 {
            return Renewal::HasDeadline(Deadline { lease: id, granted, at: 0 });
        }
        Renewal::Done { ttl_ms }
    }

    /// Resets a tracked lease to its full TTL in memory, without acknowledging a renewal to the client.
    pub(super) fn postpone(&mut self, term: Term, now: u64, lease: u64) {
        if let Some(&TrackedLease { lease, .. }) = self.leases.get(&lease).filter(|_| self.term == term) {
            self.set_expiry(lease, now + micros(lease.ttl_ms));
        }
    }

    /// Whether [`next_command`](Self::next_command) should be called again immediately, even if it returned no command.
    pub(super) const fn has_more_work(&self) -> bool {
        self.has_more_work
    }

    /// Takes the state left over from an earlier term as leader, if any, so that the caller can drop it.
    pub(super) fn take_outdated(&mut self, leader_term: Option<Term>) -> Option<Self> {
        (leader_term != Some(self.term)).then(|| std::mem::take(self)).filter(|old| !old.leases.is_empty())
    }

    /// Returns the cluster time at which a lease expires, if it is tracked.
    pub(crate) fn expiry(&self, lease: u64) -> Option<u64> {
        self.leases.get(&lease).map(|tracked| tracked.expiry)
    }

    /// Returns the next command that the leader of `term` must propose, or `None` if no command is
    /// due. Call this method again only after the last command has succeeded or failed.
    ///
    /// `now` is the cluster time, or 0 if this leader has not calculated it yet.
    pub(crate) fn next_command(&mut self, term: Term, now: u64, store: &Store) -> Option<Command<'static>> {
        if now == 0 {
            self.has_more_work = false;
            return None;
        }
        if self.term != term {
            let (inherited_through, next_change) =
                (store.stats().applied_index.0, store.lease_change_count());
            *self = Self {
                term,
                started_at: now,
                inherited_through,
                next_change,
                needs_scan: true,
                ..Self::default()
            };
        }
        self.proposed.clear();
        self.has_more_work = self.read_journal(now, store) | self.scan(now, store);
        let (term, expired) = (term.0, self.find_expired(now, store));
        let first_to_record = self.to_record.first().map_or(u64::MAX, |(expiry, _)| *expiry);
        if expired.first().is_some_and(|first| first.expiry <= first_to_record) {
            self.proposed.extend(expired.iter().map(|tracked| tracked.lease.id));
            let leases = expired.iter().map(|TrackedLease { lease, .. }| (lease.id, lease.granted)).collect();
            return Some(Command::ExpireLeases { term, leases });
        }
        let count = if self.has_more_work && first_to_record > now + URGENT_MICROS {
            0
        } else {
            MAX_DEADLINES_PER_ENTRY
        };
        let to_record: Vec<_> = self.to_record.iter().take(count).map(|(_, id)| *id).collect();
        let to_record: Vec<_> =
            to_record.into_iter().filter_map(|id| self.get_if_current(id, now, store)).collect();
        let written = store.stats().cluster_time_micros;
        let age = Duration::from_micros(now.saturating_sub(self.started_at));
        let interval = (age / 8).clamp(*TIME_WRITE_INTERVAL.start(), *TIME_WRITE_INTERVAL.end());
        let writes_time =
            self.recorded_count > 0 && Duration::from_micros(now.saturating_sub(written)) >= interval;
        self.proposed.extend(to_record.iter().map(|tracked| tracked.lease.id));
        let deadline = |TrackedLease { lease, expiry, .. }: &TrackedLease| Deadline {
            lease: lease.id,
            granted: lease.granted,
            at: *expiry,
        };
        let deadlines: Vec<_> = to_record.iter().map(deadline).collect();
        (writes_time || !deadlines.is_empty()).then_some(Command::SetDeadlines { term, deadlines })
    }

    /// Processes the next batch from the store's lease change journal. Returns whether more changes remain.
    fn read_journal(&mut self, now: u64, store: &Store) -> bool {
        for _ in 0..BATCH_SIZE {
            let Some(id) = store.changed_lease(self.next_change) else {
                self.needs_scan |= self.next_change != store.lease_change_count();
                self.next_change = store.lease_change_count();
                return false;
            };
            self.update(id, store.lease(id), now);
            self.next_change += 1;
        }
        true
    }

    /// Advances the full scan, if one is needed, by reconciling a batch of leases with the store. Returns whether more
    /// remain.
    fn scan(&mut self, now: u64, store: &Store) -> bool {
        let Some(from) = self.scan_from.or_else(|| std::mem::take(&mut self.needs_scan).then_some(0)) else {
            return false;
        };
        let stored = store.leases_from(from).take(BATCH_SIZE + 1).map(|lease| (lease.id, Some(lease)));
        let known = self.leases.range(from..).take(BATCH_SIZE + 1).map(|(id, _)| (*id, None));
        let mut all: Vec<_> = stored.chain(known).collect();
        // The sort is stable, so deduplication keeps the store's entry when an id is in both lists.
        all.sort_by_key(|(id, _)| *id);
        all.dedup_by_key(|(id, _)| *id);
        self.scan_from = all.get(BATCH_SIZE).map(|(id, _)| *id);
        all.into_iter().take(BATCH_SIZE).for_each(|(id, lease)| self.update(id, lease, now));
        self.scan_from.is_some() || self.needs_scan
    }

    /// Returns the next batch of expired leases. Due leases without a recorded deadline are moved to `to_record` instead.
    fn find_expired(&mut self, now: u64, store: &Store) -> Vec<TrackedLease> {
        let due: Vec<_> = self.by_due_time.range(..=(now, u64::MAX)).take(BATCH_SIZE).copied().collect();
        self.has_more_work |= due.len() == BATCH_SIZE;
        let mut expired = Vec::new();
        for (due, id) in due {
            match self.get_if_current(id, now, store) {
                Some(tracked) if tracked.lease.deadline == 0 => {
                    self.by_due_time.remove(&(due, id));
                    self.to_record.insert((tracked.expiry, id));
                }
                tracked => expired.extend(tracked),
            }
            if expired.len() == MAX_EXPIRIES_PER_BATCH {
                break;
            }
        }
        expired
    }

    /// Returns the tracked lease if it still matches the store. Otherwise refreshes it and returns `None`.
    fn get_if_current(&mut self, id: u64, now: u64, store: &Store) -> Option<TrackedLease> {
        let (tracked, stored) = (self.leases[&id], store.lease(id));
        if stored == Some(tracked.lease) {
            return Some(tracked);
        }
        self.update(id, stored, now);
        None
    }

    /// Refreshes a tracked lease from the store. A new lease starts with its full TTL, unless it has a recorded deadline.
    fn update(&mut self, id: u64, stored: Option<Lease>, now: u64) {
        let Some(lease) = stored else { return self.remove(id) };
        match self.leases.get(&id) {
            Some(tracked) if tracked.lease == lease => {}
            _ if lease.deadline != 0 => self.set_expiry(lease, lease.deadline),
            None if lease.granted <= self.inherited_through => {
                let expiry = self.started_at + micros(lease.ttl_ms);
                self.leases.insert(id, TrackedLease { lease, expiry });
                self.to_record.insert((expiry, id));
            }
            _ => self.set_expiry(lease, now + micros(lease.ttl_ms)),
        }
    }

    /// Sets a lease's expiry time, unless it already expires later.
    fn set_expiry(&mut self, lease: Lease, expiry: u64) {
        let tracked = self
            .leases
            .entry(lease.id)
            .or_insert(TrackedLease { lease: Lease { deadline: 0, ..lease }, expiry });
        let old = *tracked;
        // Restoring a backup can record a deadline that is more than one TTL away. That deadline applies only until a
        // renewal clears it.
        let deadline_cleared = lease.deadline == 0 && old.expiry == old.lease.deadline;
        let keeps_later = old.lease.granted == lease.granted && !deadline_cleared;
        *tracked = TrackedLease { lease, expiry: if keeps_later { expiry.max(old.expiry) } else { expiry } };
        let due = tracked.due();
        self.dequeue(old);
        self.recorded_count += usize::from(lease.deadline != 0);
        self.by_due_time.insert((due, lease.id));
    }

    fn remove(&mut self, lease: u64) {
        if let Some(tracked) = self.leases.remove(&lease) {
            self.dequeue(tracked);
        }
    }

    fn dequeue(&mut self, tracked: TrackedLease) {
        self.recorded_count -= usize::from(tracked.lease.deadline != 0);
        if !self.by_due_time.remove(&(tracked.due(), tracked.lease.id)) {
            self.to_record.remove(&(tracked.expiry, tracked.lease.id));
        }
    }
}

impl TrackedLease {
    /// The cluster time at which the leader must propose the next command for the lease. The leader
    /// records the deadline after half of the TTL, and then ends the lease at the
    /// deadline.
    const fn due(&self) -> u64 {
        match self.lease.deadline {
            0 => self.expiry.saturating_sub(micros(self.lease.ttl_ms) / 2),
            _ => self.expiry,
        }
    }
}

const fn micros(millis: u64) -> u64 {
    millis.saturating_mul(1000)
}
