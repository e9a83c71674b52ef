//! Decides whether each lease has ended at the correct time.
//!
//! The history of the store contains no times, but the responses to calls show when a revision was
//! created. If a response contains revision `r`, then `r` existed when the call ended. If a response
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

use super::calls::ReturnedRevisions;
use crate::record::{Call, History, Lease, Outcome, Record, Source, text};

/// The longest gap between two successful writes that counts fully as uptime. In a longer gap, the time
/// beyond this limit counts as an outage.
const MAX_WRITE_GAP: Duration = Duration::from_millis(250);
/// How long a lease may outlive its expected expiry before the judge reports a violation.
const SLACK: Duration = Duration::from_secs(3);

pub(super) fn judge(record: &Record) -> Vec<String> {
    let calls: Vec<_> = record.calls.iter().filter(|call| call.source == Source::Cluster).collect();
    let (timeline, mut violations) = (Timeline::from_calls(&calls), Vec::new());
    let end_revisions = end_revisions(&record.history, &mut violations);
    for lease in &record.leases {
        let end = end_revisions.get(&lease.id).copied().flatten();
        let has_keys = end_revisions.contains_key(&lease.id);
        let violation = ended_too_early(lease, end, &timeline)
            .or_else(|| ended_too_late(lease, end, &timeline).filter(|_| has_keys));
        violations.extend(violation.map(|violation| format!("{violation}\n{lease}")));
    }
    violations
}

/// Returns the revision at which the last key of each lease was deleted, or `None` if the lease
/// still has keys.
fn end_revisions(history: &History, violations: &mut Vec<String>) -> BTreeMap<u64, Option<u64>> {
    let (mut owners, mut counts) = (BTreeMap::<&[u8], u64>::new(), BTreeMap::<u64, usize>::new());
    let mut end_revisions = BTreeMap::new();
    for (revision, changes) in (1..).zip(history) {
        for (key, version) in changes {
            let new = version.as_ref().map_or(0, |(meta, _)| meta.lease);
            let old = if new == 0 { owners.remove(&key[..]) } else { owners.insert(key, new) };
            if new != 0 {
                *counts.entry(new).or_default() += 1;
                match end_revisions.entry(new) {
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
                    end_revisions.insert(old, Some(revision));
                }
            }
        }
    }
    end_revisions
}

fn ended_too_early(lease: &Lease, end: Option<u64>, timeline: &Timeline<'_>) -> Option<String> {
    let valid_until = (lease.renewed_at + lease.ttl).min(lease.revoked_at.unwrap_or(Duration::MAX));
    if lease.not_found_at.is_some_and(|missing| missing < valid_until) {
        return Some("a lease did not exist, although its owner had renewed it in time".to_owned());
    }
    let (end, (revision, call)) = (end?, timeline.returned.before(valid_until)?);
    (revision >= end)
        .then(|| format!("a lease ended at revision {end}, before its TTL expired. Evidence:\n{call}"))
}

fn ended_too_late(lease: &Lease, end: Option<u64>, timeline: &Timeline<'_>) -> Option<String> {
    let (seen, call) = timeline.last_before(end.unwrap_or(u64::MAX))?;
    let (uptime, leader_changes) =
        (timeline.uptime(lease.abandoned_at, seen), timeline.leader_changes(lease.abandoned_at, seen));
    let allowed = lease.ttl * (1 + leader_changes) + SLACK;
    (uptime > allowed).then(|| {
        format!(
            "a lease without an owner still existed after {uptime:?} of service and {leader_changes} leader changes \
             (expected at most {allowed:?}). Evidence:\n{call}"
        )
    })
}

/// A timeline, derived from the calls, of when revisions were created and when the cluster was available.
struct Timeline<'a> {
    returned: ReturnedRevisions<'a>,
    /// Pairs `(r, call)`, sorted by the revision `r`. Of all calls that returned a revision of at most `r`,
    /// `call` began last.
    latest_calls: Vec<(u64, &'a Call)>,
    /// For each successful write: its end time, the cluster's total uptime until then, and the highest term
    /// seen until then.
    uptime_samples: Vec<(Duration, Duration, u64)>,
}

impl<'a> Timeline<'a> {
    fn from_calls(calls: &[&'a Call]) -> Self {
        let mut latest_calls: Vec<_> =
            calls.iter().filter_map(|call| Some((call.revision()?, *call))).collect();
        latest_calls.sort_by_key(|(revision, _)| *revision);
        for at in 1..latest_calls.len() {
            if latest_calls[at].1.began < latest_calls[at - 1].1.began {
                latest_calls[at].1 = latest_calls[at - 1].1;
            }
        }
        let term = |call: &Call| match call.outcome {
            Outcome::Answered { term, .. } if call.has_changed() => Some((call.ended, term)),
            _ => None,
        };
        let mut writes: Vec<_> = calls.iter().filter_map(|call| term(call)).collect();
        writes.sort_unstable();
        let mut uptime_samples = vec![(Duration::ZERO, Duration::ZERO, 0)];
        for (ended, term) in writes {
            let (last, uptime, highest) = uptime_samples[uptime_samples.len() - 1];
            uptime_samples.push((ended, uptime + (ended - last).min(MAX_WRITE_GAP), term.max(highest)));
        }
        Self { returned: ReturnedRevisions::from_calls(calls), latest_calls, uptime_samples }
    }

    /// Returns the latest known time at which `revision` did not exist yet, and the call that proves it.
    fn last_before(&self, revision: u64) -> Option<(Duration, &'a Call)> {
        let at = self.latest_calls.partition_point(|(earlier, _)| *earlier < revision).checked_sub(1)?;
        Some((self.latest_calls[at].1.began, self.latest_calls[at].1))
    }

    /// Returns the cluster's total uptime and the highest term seen, as of the last write that ended by
    /// `time`.
    fn uptime_and_term_at(&self, time: Duration) -> (Duration, u64) {
        let at = self.uptime_samples.partition_point(|(ended, ..)| *ended <= time).saturating_sub(1);
        (self.uptime_samples[at].1, self.uptime_samples[at].2)
    }

    fn uptime(&self, from: Duration, to: Duration) -> Duration {
        self.uptime_and_term_at(to).0.saturating_sub(self.uptime_and_term_at(from).0)
    }

    /// Returns how far the term rose between `from` and `to`: an upper bound on the number of leader changes.
    fn leader_changes(&self, from: Duration, to: Duration) -> u32 {
        u32::try_from(self.uptime_and_term_at(to).1.saturating_sub(self.uptime_and_term_at(from).1))
            .unwrap_or(u32::MAX)
    }
}
