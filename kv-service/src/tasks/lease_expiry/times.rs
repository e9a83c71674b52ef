//! The rules for lease expiry. The leader tracks the expiry times in its memory, so most renewals
//! need no log entry.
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
//! Invariant (bounded end): a lease expires within twice its TTL plus one second of its last renewal, plus half a second
//! per leader change. Time without a working leader is excluded. The first leader change delays expiry by at most half
//! the TTL. Each later change adds the time since the old leader last wrote the cluster time, at most an eighth of its
//! term plus two ticks. With very many leases, the time to index, record and expire them is additional.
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

/// The maximum number of leases that one log entry expires.
const ENDED_AT_ONCE: usize = 256;

/// The maximum number of deadlines per log entry, small enough for the node's event loop to apply the entry inline.
pub(super) const RECORDED_AT_ONCE: usize = 512;

/// Batch size for each kind of work in a call: scanning the store, following lease changes and handling due leases.
const STEP: usize = 1024;

/// While catching up with the store, the leader defers recording deadlines unless one is due within this many
/// microseconds. This lets it find all short leases first.
const URGENT: u64 = 1_000_000;

/// Bounds on how often the leader writes the cluster time to the log while any deadline is recorded. Within the bounds,
/// the interval is an eighth of the term's age. A new leader resumes the clock from the last written time, so a stale
/// time would delay expiry.
const WRITE_TIME_EVERY: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(5);

/// The expiry time of each lease, while this node leads. All times are cluster times in microseconds.
///
/// Invariant (one list): each lease in `leases` is either in `order` or in `late`.
#[derive(Debug, Default)]
pub(crate) struct Times {
    /// The term in which this node leads.
    term: Term,
    /// The cluster time at which this leader started tracking leases.
    began: u64,
    /// The number of leases with a recorded deadline.
    recorded: usize,
    /// The applied index at time `began`. Leases granted at or before this index are *inherited*.
    inherited_through: u64,
    /// The next position to read in the store's lease change journal.
    next_change: u64,
    /// The lease id at which to resume the full scan, if one is in progress.
    scan_from: Option<u64>,
    /// Whether a full scan is needed, because the term is new or the journal has dropped unread changes.
    needs_scan: bool,
    /// Whether the last call to [`next_command`](Self::next_command) left work unfinished.
    lags: bool,
    /// A B-tree avoids the pause that rehashing a large hash table would cause.
    leases: BTreeMap<u64, Timed>,
    /// Sorted pairs of [`Timed::due`] and lease id. The first lease is the next one that needs a command.
    order: BTreeSet<(u64, u64)>,
    /// (expiry time, id) of each lease whose deadline still has to be recorded.
    late: BTreeSet<(u64, u64)>,
    /// The leases with a proposal in flight that records their deadline or expires them.
    proposed: HashSet<u64>,
}

/// A lease, and the cluster time at which it ends.
#[derive(Clone, Copy, Debug)]
struct Timed {
    /// The lease as last read from the store.
    lease: Lease,
    end: u64,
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
    IsRecorded(Deadline),
    /// The leader is recording a deadline or ending the lease. The caller must repeat the renewal a
    /// little later.
    Waits,
}

impl Times {
    /// Resets a lease to its full TTL. `now` is the cluster time. The store must have
    /// applied all entries about this lease that were committed when the renewal arrived.
    ///
    /// The result is valid only if the node leads in `term` both before it reads the store and
    /// after this call.
    pub(crate) fn renew(&mut self, term: Term, now: u64, lease: u64, store: &Store) -> Renewal {
        let Some(lease) = store.lease(lease) else { return Renewal::Unknown };
        let Lease { id, ttl_ms, granted, deadline } = lease;
        // If `next_command` has not run in this term yet, its first call will reset the TTL instead.
        if self.term == term {
            self.set(lease, now + micros(ttl_ms));
        }
        if self.proposed.contains(&id) {
            return Renewal::Waits;
        }
        if deadline != 0 {
            return Renewal::IsRecorded(Deadline { lease: id, granted, at: 0 });
        }
        Renewal::Done { ttl_ms }
    }

    /// Resets a tracked lease to its full TTL in memory, without acknowledging a renewal to the client.
    pub(super) fn postpone(&mut self, term: Term, now: u64, lease: u64) {
        if let Some(&Timed { lease, .. }) = self.leases.get(&lease).filter(|_| self.term == term) {
            self.set(lease, now + micros(lease.ttl_ms));
        }
    }

    /// Whether [`next_command`](Self::next_command) should be called again immediately, even if it returned no command.
    pub(super) const fn lags(&self) -> bool {
        self.lags
    }

    /// Takes the state left over from an earlier term as leader, if any, so that the caller can drop it.
    pub(super) fn take_outdated(&mut self, leads_in: Option<Term>) -> Option<Self> {
        (leads_in != Some(self.term)).then(|| std::mem::take(self)).filter(|old| !old.leases.is_empty())
    }

    /// Returns the cluster time at which a lease ends, or `None` if this time is not known.
    pub(crate) fn end(&self, lease: u64) -> Option<u64> {
        self.leases.get(&lease).map(|timed| timed.end)
    }

    /// Returns the next command that the leader of `term` must propose, or `None` if no command is
    /// due. Call this method again only after the last command has succeeded or failed.
    ///
    /// `now` is the cluster time, or 0 if this leader has not calculated it yet.
    pub(crate) fn next_command(&mut self, term: Term, now: u64, store: &Store) -> Option<Command<'static>> {
        if now == 0 {
            self.lags = false;
            return None;
        }
        if self.term != term {
            let (inherited_through, next_change) = (store.stats().applied_index.0, store.lease_changes());
            *self = Self {
                term,
                began: now,
                inherited_through,
                next_change,
                needs_scan: true,
                ..Self::default()
            };
        }
        self.proposed.clear();
        self.lags = self.follow(now, store) | self.scan(now, store);
        let (term, ended) = (term.0, self.find_ended(now, store));
        let first_late = self.late.first().map_or(u64::MAX, |(end, _)| *end);
        if ended.first().is_some_and(|first| first.end <= first_late) {
            self.proposed.extend(ended.iter().map(|timed| timed.lease.id));
            let leases = ended.iter().map(|Timed { lease, .. }| (lease.id, lease.granted)).collect();
            return Some(Command::ExpireLeases { term, leases });
        }
        let count = if self.lags && first_late > now + URGENT { 0 } else { RECORDED_AT_ONCE };
        let late: Vec<_> = self.late.iter().take(count).map(|(_, id)| *id).collect();
        let late: Vec<_> = late.into_iter().filter_map(|id| self.unchanged(id, now, store)).collect();
        let written = store.stats().cluster_time_micros;
        let age = Duration::from_micros(now.saturating_sub(self.began));
        let interval = (age / 8).clamp(*WRITE_TIME_EVERY.start(), *WRITE_TIME_EVERY.end());
        let writes_time = self.recorded > 0 && Duration::from_micros(now.saturating_sub(written)) >= interval;
        self.proposed.extend(late.iter().map(|timed| timed.lease.id));
        let deadline =
            |Timed { lease, end, .. }: &Timed| Deadline { lease: lease.id, granted: lease.granted, at: *end };
        let deadlines: Vec<_> = late.iter().map(deadline).collect();
        (writes_time || !deadlines.is_empty()).then_some(Command::SetDeadlines { term, deadlines })
    }

    /// Processes the next batch from the store's lease change journal. Returns whether more changes remain.
    fn follow(&mut self, now: u64, store: &Store) -> bool {
        for _ in 0..STEP {
            let Some(id) = store.changed_lease(self.next_change) else {
                self.needs_scan |= self.next_change != store.lease_changes();
                self.next_change = store.lease_changes();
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
        let stored = store.leases_from(from).take(STEP + 1).map(|lease| (lease.id, Some(lease)));
        let known = self.leases.range(from..).take(STEP + 1).map(|(id, _)| (*id, None));
        let mut all: Vec<_> = stored.chain(known).collect();
        // The sort is stable, so deduplication keeps the store's entry when an id is in both lists.
        all.sort_by_key(|(id, _)| *id);
        all.dedup_by_key(|(id, _)| *id);
        self.scan_from = all.get(STEP).map(|(id, _)| *id);
        all.into_iter().take(STEP).for_each(|(id, lease)| self.update(id, lease, now));
        self.scan_from.is_some() || self.needs_scan
    }

    /// Returns the next batch of expired leases. Due leases without a recorded deadline are moved to `late` instead.
    fn find_ended(&mut self, now: u64, store: &Store) -> Vec<Timed> {
        let due: Vec<_> = self.order.range(..=(now, u64::MAX)).take(STEP).copied().collect();
        self.lags |= due.len() == STEP;
        let mut ended = Vec::new();
        for (due, id) in due {
            match self.unchanged(id, now, store) {
                Some(timed) if timed.lease.deadline == 0 => {
                    self.order.remove(&(due, id));
                    self.late.insert((timed.end, id));
                }
                timed => ended.extend(timed),
            }
            if ended.len() == ENDED_AT_ONCE {
                break;
            }
        }
        ended
    }

    /// Returns the tracked lease if it still matches the store. Otherwise refreshes it and returns `None`.
    fn unchanged(&mut self, id: u64, now: u64, store: &Store) -> Option<Timed> {
        let (timed, stored) = (self.leases[&id], store.lease(id));
        if stored == Some(timed.lease) {
            return Some(timed);
        }
        self.update(id, stored, now);
        None
    }

    /// Refreshes a tracked lease from the store. A new lease starts with its full TTL, unless it has a recorded deadline.
    fn update(&mut self, id: u64, stored: Option<Lease>, now: u64) {
        let Some(lease) = stored else { return self.remove(id) };
        match self.leases.get(&id) {
            Some(timed) if timed.lease == lease => {}
            _ if lease.deadline != 0 => self.set(lease, lease.deadline),
            None if lease.granted <= self.inherited_through => {
                let end = self.began + micros(lease.ttl_ms);
                self.leases.insert(id, Timed { lease, end });
                self.late.insert((end, id));
            }
            _ => self.set(lease, now + micros(lease.ttl_ms)),
        }
    }

    /// Sets a lease's expiry time, unless it already expires later.
    fn set(&mut self, lease: Lease, end: u64) {
        let timed =
            self.leases.entry(lease.id).or_insert(Timed { lease: Lease { deadline: 0, ..lease }, end });
        let old = *timed;
        // A restore can record a deadline beyond the TTL. That deadline applies only until a renewal clears it.
        let is_removed = lease.deadline == 0 && old.end == old.lease.deadline;
        let keeps_later = old.lease.granted == lease.granted && !is_removed;
        *timed = Timed { lease, end: if keeps_later { end.max(old.end) } else { end } };
        let due = timed.due();
        self.unlist(old);
        self.recorded += usize::from(lease.deadline != 0);
        self.order.insert((due, lease.id));
    }

    fn remove(&mut self, lease: u64) {
        if let Some(timed) = self.leases.remove(&lease) {
            self.unlist(timed);
        }
    }

    fn unlist(&mut self, timed: Timed) {
        self.recorded -= usize::from(timed.lease.deadline != 0);
        if !self.order.remove(&(timed.due(), timed.lease.id)) {
            self.late.remove(&(timed.end, timed.lease.id));
        }
    }
}

impl Timed {
    /// The cluster time at which the leader must propose the next command for the lease. The leader
    /// records the deadline after half of the TTL, and then ends the lease at the
    /// deadline.
    const fn due(&self) -> u64 {
        match self.lease.deadline {
            0 => self.end.saturating_sub(micros(self.lease.ttl_ms) / 2),
            _ => self.end,
        }
    }
}

const fn micros(millis: u64) -> u64 {
    millis.saturating_mul(1000)
}
