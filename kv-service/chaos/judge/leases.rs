//! Decides whether each lease has ended at the correct time.
//!
//! The history of the store contains no times, but the answers to calls show when a revision was
//! created. If an answer contains revision `r`, then `r` existed when the call ended. If an answer
//! contains a revision before `r`, then `r` did not exist when the call began. The judge uses these bounds to
//! check that each lease ends:
//!
//! 1. **Not too early.** A lease exists for its TTL after each renewal.
//! 2. **Not too late.** A lease that is not renewed ends after its TTL. Each new leader can restart
//!    the lease's TTL. Time in which the cluster does not serve requests does not count.
//! 3. **Completely.** No key is added to a lease that has ended. (The module `calls` verifies that
//!    all keys of a lease are deleted at the same revision.)

use std::collections::{BTreeMap, btree_map::Entry};
use std::time::Duration;

use super::calls::Returned;
use crate::record::{Call, History, Lease, Outcome, Record, Source, text};

/// The longest gap between two successful writes that counts fully as uptime. In a longer gap, the time
/// beyond this limit counts as an outage.
const GAP: Duration = Duration::from_millis(250);
/// How long a lease may outlive its expected expiry before the judge reports a violation.
const SLACK: Duration = Duration::from_secs(3);

pub(super) fn judge(record: &Record) -> Vec<String> {
    let calls: Vec<_> = record.calls.iter().filter(|call| call.source == Source::Cluster).collect();
    let (clock, mut violations) = (Clock::of(&calls), Vec::new());
    let ends = ends(&record.history, &mut violations);
    for lease in &record.leases {
        let end = ends.get(&lease.id).copied().flatten();
        let has_keys = ends.contains_key(&lease.id);
        let what = early(lease, end, &clock).or_else(|| late(lease, end, &clock).filter(|_| has_keys));
        violations.extend(what.map(|what| format!("{what}\n{lease}")));
    }
    violations
}

/// Returns the revision at which the last key of each lease was deleted, or `None` if the lease
/// still has keys.
fn ends(history: &History, violations: &mut Vec<String>) -> BTreeMap<u64, Option<u64>> {
    let (mut owners, mut counts) = (BTreeMap::<&[u8], u64>::new(), BTreeMap::<u64, usize>::new());
    let mut ends = BTreeMap::new();
    for (revision, changes) in (1..).zip(history) {
        for (key, version) in changes {
            let new = version.as_ref().map_or(0, |(meta, _)| meta.lease);
            let old = if new == 0 { owners.remove(&key[..]) } else { owners.insert(key, new) };
            if new != 0 {
                *counts.entry(new).or_default() += 1;
                match ends.entry(new) {
                    Entry::Occupied(end) => {
                        if let Some(end) = end.get() {
                            violations.push(format!(
                                "revision {revision} adds {} to lease {new:x}, which had ended at revision {end}",
                                text(key)
                            ));
                        }
                    }
                    Entry::Vacant(end) => drop(end.insert(None)),
                }
            }
            if let Some(old) = old
                && let Some(count) = counts.get_mut(&old)
            {
                *count -= 1;
                if *count == 0 {
                    ends.insert(old, Some(revision));
                }
            }
        }
    }
    ends
}

fn early(lease: &Lease, end: Option<u64>, clock: &Clock<'_>) -> Option<String> {
    let promised = (lease.renewed + lease.ttl).min(lease.revoked.unwrap_or(Duration::MAX));
    if lease.missing.is_some_and(|missing| missing < promised) {
        return Some("a lease did not exist, although its owner had renewed it in time".to_owned());
    }
    let (end, (revision, call)) = (end?, clock.returned.before(promised)?);
    (revision >= end)
        .then(|| format!("a lease ended at revision {end}, before its TTL expired. Evidence:\n{call}"))
}

fn late(lease: &Lease, end: Option<u64>, clock: &Clock<'_>) -> Option<String> {
    let (seen, call) = clock.last_before(end.unwrap_or(u64::MAX))?;
    let (served, leaders) = (clock.served(lease.left, seen), clock.leaders(lease.left, seen));
    let allowed = lease.ttl * (1 + leaders) + SLACK;
    (served > allowed).then(|| {
        format!(
            "a lease without an owner still existed after {served:?} of service and {leaders} leader changes \
             (expected at most {allowed:?}). Evidence:\n{call}"
        )
    })
}

/// A timeline, derived from the calls, of when revisions were created and when the cluster was available.
struct Clock<'a> {
    returned: Returned<'a>,
    /// Pairs `(r, call)`, sorted by the revision `r`. Of all calls that returned a revision of at most `r`,
    /// `call` began last.
    begun: Vec<(u64, &'a Call)>,
    /// For each successful write: its end time, the cluster's total uptime until then, and the highest term
    /// seen until then.
    service: Vec<(Duration, Duration, u64)>,
}

impl<'a> Clock<'a> {
    fn of(calls: &[&'a Call]) -> Self {
        let mut begun: Vec<_> = calls.iter().filter_map(|call| Some((call.revision()?, *call))).collect();
        begun.sort_by_key(|(revision, _)| *revision);
        for at in 1..begun.len() {
            if begun[at].1.began < begun[at - 1].1.began {
                begun[at].1 = begun[at - 1].1;
            }
        }
        let term = |call: &Call| match call.outcome {
            Outcome::Answered { term, .. } if call.has_changed() => Some((call.ended, term)),
            _ => None,
        };
        let mut writes: Vec<_> = calls.iter().filter_map(|call| term(call)).collect();
        writes.sort_unstable();
        let mut service = vec![(Duration::ZERO, Duration::ZERO, 0)];
        for (ended, term) in writes {
            let (last, served, highest) = service[service.len() - 1];
            service.push((ended, served + (ended - last).min(GAP), term.max(highest)));
        }
        Self { returned: Returned::of(calls), begun, service }
    }

    /// Returns the latest known time at which `revision` did not exist yet, and the call that proves it.
    fn last_before(&self, revision: u64) -> Option<(Duration, &'a Call)> {
        let at = self.begun.partition_point(|(earlier, _)| *earlier < revision).checked_sub(1)?;
        Some((self.begun[at].1.began, self.begun[at].1))
    }

    /// Returns the cluster's total uptime and the highest term seen, as of the last write that ended by
    /// `time`.
    fn at(&self, time: Duration) -> (Duration, u64) {
        let at = self.service.partition_point(|(ended, ..)| *ended <= time).saturating_sub(1);
        (self.service[at].1, self.service[at].2)
    }

    fn served(&self, from: Duration, to: Duration) -> Duration {
        self.at(to).0.saturating_sub(self.at(from).0)
    }

    /// Returns how far the term rose between `from` and `to`: an upper bound on the number of leader changes.
    fn leaders(&self, from: Duration, to: Duration) -> u32 {
        u32::try_from(self.at(to).1.saturating_sub(self.at(from).1)).unwrap_or(u32::MAX)
    }
}
