//! Counts what really happened, so that a run cannot pass because its faults had no effect.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// The events that a run must contain.
const REQUIRED: [&str; 28] = [
    "kills",
    "kills of a leader",
    "clean stops",
    "moves",
    "transmissions held by a partition",
    "transmissions held by a one-way partition",
    "connections reset",
    "learners added during faults",
    "voters added during faults",
    "removals during faults",
    "snapshots installed in memory",
    "snapshots installed in a database",
    "slow digests",
    "replicas outvoted",
    "terms of an outvoted replica",
    "version rises during faults",
    "writes refused",
    "writes refused as too new",
    "writes unknown and applied",
    "writes unknown and not applied",
    "stale serializable reads",
    "requests retried after an unknown outcome",
    "replies repeated",
    "sessions expired",
    "writes of a leader's task",
    "writes of a deposed leader's task refused",
    "leaders stopped under load",
    "followers stopped under load",
];

#[derive(Default)]
pub(crate) struct Tally(Mutex<Totals>);

#[derive(Default)]
struct Totals {
    events: BTreeMap<&'static str, u64>,
    slowest_recovery: Duration,
}

impl Tally {
    fn totals(&self) -> MutexGuard<'_, Totals> {
        self.0.lock().expect("no panic holds the lock")
    }

    pub(crate) fn count(&self, event: &'static str) {
        *self.totals().events.entry(event).or_default() += 1;
    }

    pub(crate) fn record_recovery(&self, took: Duration) {
        let mut totals = self.totals();
        totals.slowest_recovery = totals.slowest_recovery.max(took);
    }

    pub(crate) fn merge(&self, other: &Self) {
        let other = other.totals();
        for (event, count) in &other.events {
            *self.totals().events.entry(event).or_default() += count;
        }
        self.record_recovery(other.slowest_recovery);
    }

    pub(crate) fn missing(&self) -> BTreeSet<&'static str> {
        REQUIRED.into_iter().filter(|event| !self.totals().events.contains_key(event)).collect()
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let totals = self.totals();
        write!(f, "the slowest recovery took {:.1?}", totals.slowest_recovery)?;
        totals.events.iter().try_for_each(|(event, count)| write!(f, "\n{count:>9} {event}"))
    }
}
