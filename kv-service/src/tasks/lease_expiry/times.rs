//! The rules for lease expiry. The leader tracks the expiry times in its memory, so most renewals
//! need no log entry.
//!
//! Invariant (no early end): a lease never ends before its time to live has passed since its last
//! acknowledged renewal.
//!
//! * A new leader gives each lease its full time to live, from the start of its own term. This is safe
//!   because the previous leader answered a renewal only after a quorum had confirmed its leadership. So
//!   those renewals all arrived before the new leader was elected. If the store contains a deadline for a
//!   lease (see the next rule), the new leader uses that deadline instead.
//! * When half of the time to live has passed without a renewal, the leader records the lease's deadline in
//!   the store. Without this record, each new leader would extend a lease whose client no longer exists. If
//!   the client does renew the lease later, the leader removes the deadline from the store before it answers.
//! * A new leader records the deadlines of the leases that it finds at once, because its term may end before half of
//!   their time has passed.
//! * While the leader proposes a deadline or the end of a lease, renewals of this lease wait.
//! * A log entry that records a deadline or ends a lease names the term in which the leader made
//!   that decision. The store ignores the entry if it was appended in a different term.
//! * Deadlines are cluster times, which do not advance without a leader or while all nodes are
//!   suspended.
//!
//! Invariant (bounded end): a lease ends at most twice its time to live plus one second after its last renewal, and
//! half a second later for each change of the leader. Only time with a working leader counts. The first change
//! loses at most half of the time to live. Each later one loses the time since the leader last wrote the cluster
//! time, which is at most an eighth of its term plus two ticks.

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use kv_client::command::{Command, Deadline};
use raft_core::types::Term;

use crate::store::{Lease, LeaseList, Store};

/// The maximum number of leases that one log entry expires.
const ENDED_AT_ONCE: usize = 256;

/// The maximum number of deadlines that one log entry records.
const RECORDED_AT_ONCE: usize = 2048;

/// While the store contains a lease deadline, the leader writes the cluster time to the log. A new leader resumes the
/// clock from the last written time, so a stale time would delay the expiry. The interval is an eighth of the age of
/// the term, within these bounds.
const WRITE_TIME_EVERY: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(5);

/// The expiry time of each lease, while this node leads. All times are cluster times in microseconds.
///
/// Invariant (one list): the fields `leases` and `known` contain the same lease ids.
#[derive(Debug, Default)]
pub(crate) struct Times {
    /// The term in which this node leads.
    term: Term,
    /// The cluster time at which this leader has begun to track the leases.
    began: u64,
    /// The number of leases with a recorded deadline.
    recorded: usize,
    /// The leases in the store at the last call of [`next_command`](Self::next_command).
    known: LeaseList,
    leases: HashMap<u64, Timed>,
    /// Sorted pairs of [`Timed::due`] and lease id. The first lease is the next one that needs a command.
    order: BTreeSet<(u64, u64)>,
    /// The leases with a proposal in flight that records their deadline or expires them.
    proposed: HashSet<u64>,
}

/// A lease, and the cluster time at which it ends.
#[derive(Clone, Copy, Debug)]
struct Timed {
    /// The lease as the store contains it.
    lease: Lease,
    end: u64,
    /// Whether the lease is from an earlier term, and was not renewed since.
    is_inherited: bool,
}

/// The result of a renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// The lease has its full time to live again.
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
    /// Resets a lease to its full time to live. `now` is the cluster time. The store must have
    /// applied all entries that were committed when the renewal arrived.
    ///
    /// The result is valid only if the node leads in `term` both before it reads the store and
    /// after this call.
    pub(crate) fn renew(&mut self, term: Term, now: u64, lease: u64, store: &Store) -> Renewal {
        let Some(lease) = store.lease(lease) else { return Renewal::Unknown };
        let Lease { id, ttl_ms, granted, deadline } = lease;
        if self.proposed.contains(&id) {
            return Renewal::Waits;
        }
        if deadline != 0 {
            return Renewal::IsRecorded(Deadline { lease: id, granted, at: 0 });
        }
        // A lease that is not in `leases` yet gets its full time to live in the next call of `next_command`.
        if self.term == term && self.leases.contains_key(&id) {
            self.set(lease, now + micros(ttl_ms), false);
        }
        Renewal::Done { ttl_ms }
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
            return None;
        }
        let is_new = self.term != term;
        if is_new {
            *self = Self { term, began: now, ..Self::default() };
        }
        self.proposed.clear();
        self.follow(store.lease_list(), now, is_new);
        let due = self.order.iter().take_while(|(due, _)| *due <= now).take(RECORDED_AT_ONCE);
        let due = due.map(|(_, lease)| self.leases[lease]);
        let (mut ended, late): (Vec<_>, Vec<_>) = due.partition(|timed| timed.lease.deadline != 0);
        ended.truncate(ENDED_AT_ONCE);
        let term = term.0;
        if !ended.is_empty() {
            self.proposed.extend(ended.iter().map(|timed| timed.lease.id));
            let leases = ended.iter().map(|Timed { lease, .. }| (lease.id, lease.granted)).collect();
            return Some(Command::ExpireLeases { term, leases });
        }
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

    /// Updates the times after the leases in the store have changed. New leases get their full time
    /// to live, unless the store has a recorded deadline for them.
    fn follow(&mut self, leases: LeaseList, now: u64, are_inherited: bool) {
        let known = std::mem::replace(&mut self.known, leases.clone());
        for (id, lease) in known.changes_to(&leases) {
            match lease {
                None => self.remove(id),
                Some(lease) if self.leases.get(&id).is_some_and(|timed| timed.lease == lease) => {}
                Some(lease @ Lease { deadline: 0, ttl_ms, .. }) => {
                    self.set(lease, now + micros(ttl_ms), are_inherited)
                }
                Some(lease) => self.set(lease, lease.deadline, false),
            }
        }
    }

    fn set(&mut self, lease: Lease, end: u64, is_inherited: bool) {
        self.remove(lease.id);
        let timed = Timed { lease, end, is_inherited };
        self.recorded += usize::from(lease.deadline != 0);
        self.order.insert((timed.due(), lease.id));
        self.leases.insert(lease.id, timed);
    }

    fn remove(&mut self, lease: u64) {
        if let Some(timed) = self.leases.remove(&lease) {
            self.recorded -= usize::from(timed.lease.deadline != 0);
            self.order.remove(&(timed.due(), lease));
        }
    }
}

impl Timed {
    /// The cluster time at which the leader must propose the next command for the lease. The leader
    /// records the deadline after half of the time to live, and then ends the lease at the
    /// deadline.
    const fn due(&self) -> u64 {
        match self.lease.deadline {
            0 if self.is_inherited => 0,
            0 => self.end.saturating_sub(micros(self.lease.ttl_ms) / 2),
            _ => self.end,
        }
    }
}

const fn micros(millis: u64) -> u64 {
    millis.saturating_mul(1000)
}
