//! The simulation's oracle: records what the cluster has committed, and the first violation of a guarantee.
//!
//! As soon as any node applies an entry, the ledger applies it to its own store. It keeps the key space at every
//! revision, so clients can check each response as it arrives.

mod calls;
mod leases;
mod transactions;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use kv_client::command::Command;
use kv_client::etcd::mvccpb::event::EventType;
use kv_client::etcd::mvccpb::{Event, KeyValue};
use raft_core::block::{Block, EntryKind};
use raft_core::state_machine::StateMachine;
use raft_core::testing::hash::TraceHash;
use raft_core::types::{LogIndex, Term};

pub(super) use calls::CallNumber;

use super::replacement::Replacement;
use crate::store::{Entry, Store, VERSION_6, tag_of};

/// Records a violation of `$rule` unless the condition holds.
macro_rules! require {
    ($ledger:expr, $holds:expr, $rule:expr, $($detail:tt)+) => {
        if !$holds {
            $ledger.violate($rule, format!($($detail)+));
        }
    };
}
pub(super) use require;

/// The key space at one revision.
type Keys = BTreeMap<Bytes, KeyValue>;

#[derive(Clone, Debug)]
pub(super) struct Violation {
    pub(super) rule: &'static str,
    pub(super) detail: String,
}

/// A run's trace hash and event counts.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Summary {
    /// A hash of the network's traffic, and of all changes with their times.
    pub(super) trace: u64,
    pub(super) counts: BTreeMap<&'static str, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Faults,
    /// The faults are over, and the clients finish their work.
    Healed,
    /// Only watches keep running, until they have received all events through `revision`.
    Over {
        revision: i64,
    },
}

pub(super) struct Ledger {
    pub(super) now: Duration,
    pub(super) phase: Phase,
    /// The term of the last committed entry.
    pub(super) term: Term,
    /// The number of snapshots that each node has loaded.
    pub(super) snapshot_loads: Vec<u64>,
    /// The node that a client chose to remove from the cluster.
    pub(super) removed: Option<usize>,
    pub(super) replacement: Replacement,
    pub(super) auth_requested: bool,
    /// Whether planned leader changes are the only faults. If so, renewed leases must not expire.
    pub(super) is_healthy: bool,
    /// When each value was sent by its client. Used only in backup scenarios.
    pub(super) sent_at: BTreeMap<Bytes, Duration>,
    /// When each revision was first applied by any node, indexed by revision.
    committed_at: Vec<Duration>,
    store: Store,
    /// The key space and events, indexed by revision.
    revisions: Vec<(Keys, Vec<Event>)>,
    /// Revisions already attributed to a client's write.
    claimed: BTreeSet<i64>,
    /// The values that were written or refused. Clients write each value only once.
    used_values: BTreeSet<Bytes>,
    calls: Vec<calls::Call>,
    leases: leases::Leases,
    trace: TraceHash,
    counts: BTreeMap<&'static str, u64>,
    violation: OnceCell<Violation>,
}

impl Ledger {
    pub(super) fn new(nodes: usize, is_healthy: bool) -> Self {
        let (claimed, used_values, leases, trace, counts, violation) = Default::default();
        Self {
            now: Duration::ZERO,
            phase: Phase::Faults,
            term: Term(0),
            snapshot_loads: vec![0; nodes],
            removed: None,
            replacement: Replacement::default(),
            auth_requested: false,
            is_healthy,
            sent_at: BTreeMap::new(),
            committed_at: vec![Duration::ZERO; 2],
            store: Store::new(),
            revisions: vec![Default::default(); 2],
            claimed,
            used_values,
            calls: Vec::new(),
            leases,
            trace,
            counts,
            violation,
        }
    }

    pub(super) fn violate(&self, rule: &'static str, detail: String) {
        self.violation
            .get_or_init(|| Violation { rule, detail: format!("at {:?}: {detail:.9000}", self.now) });
    }

    pub(super) fn result(&self) -> Result<(), Violation> {
        self.violation.get().cloned().map_or(Ok(()), Err)
    }

    pub(super) fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
    }

    pub(super) fn summary(&self, traffic: u64) -> Summary {
        Summary { trace: self.trace.value() ^ traffic, counts: self.counts.clone() }
    }

    pub(super) fn next_index(&self) -> LogIndex {
        self.store.stats().applied_index.next()
    }

    pub(super) const fn revision(&self) -> i64 {
        self.revisions.len() as i64 - 1
    }

    pub(super) fn committed_at(&self, revision: i64) -> Duration {
        self.committed_at[revision as usize]
    }

    /// The revision of the last compaction.
    pub(super) fn compacted(&self) -> i64 {
        self.store.stats().oldest_revision.cast_signed()
    }

    /// The keys at `revision` that begin with `prefix`.
    pub(super) fn keys<'a>(&'a self, revision: i64, prefix: &'a [u8]) -> impl Iterator<Item = &'a KeyValue> {
        self.revisions[revision as usize].0.values().filter(move |pair| pair.key.starts_with(prefix))
    }

    /// The events for keys under `prefix` in revisions `first..=last`.
    pub(super) fn events<'a>(
        &'a self,
        first: i64,
        last: i64,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = &'a Event> {
        let revisions = self.revisions.iter().take(last.max(0) as usize + 1).skip(first as usize);
        revisions
            .flat_map(|(_, events)| events)
            .filter(move |event| event.kv.as_ref().unwrap().key.starts_with(prefix))
    }

    pub(super) const fn allows_tags(&self) -> bool {
        self.store.cluster_version() >= VERSION_6
    }

    /// Applies the next entry.
    pub(super) fn commit(&mut self, entry: &Block) {
        let is_tagged =
            entry.entries().any(|entry| entry.kind == EntryKind::Normal && tag_of(entry.payload).is_some());
        require!(self, !is_tagged || self.allows_tags(), "ClusterVersion", "a tag precedes version 6");
        self.term = entry.last_id().term;
        self.store.apply(std::slice::from_ref(entry), &mut Vec::new()).unwrap();
        self.update_leases();
        let revision = self.store.stats().revision.cast_signed();
        if revision == self.revision() {
            return;
        }
        require!(
            self,
            revision == self.revision() + 1,
            "Revisions",
            "revision {revision} follows {}",
            self.revision()
        );
        let before = &self.revisions[revision as usize - 1].0;
        let pair = |found: kv_client::command::KeyValue<'_>| match before.get(found.key) {
            Some(same) if same.mod_revision == found.meta.mod_revision.cast_signed() => same.clone(),
            _ => KeyValue {
                key: Bytes::copy_from_slice(found.key),
                value: Bytes::copy_from_slice(found.value),
                create_revision: found.meta.create_revision.cast_signed(),
                mod_revision: found.meta.mod_revision.cast_signed(),
                version: found.meta.version.cast_signed(),
                lease: found.meta.lease.cast_signed(),
            },
        };
        let keys: Keys = self.store.keys().map(pair).map(|pair| (pair.key.clone(), pair)).collect();
        let mut events = difference(before, &keys, revision);
        // Sort a transaction's events in operation order.
        if let Some(Ok(Entry { command: Command::Transaction(transaction), .. })) =
            entry.entries().next().map(|entry| Entry::parse(entry.payload))
        {
            let operations = || transaction.then.iter().chain(&transaction.or_else);
            let writes =
                || operations().filter_map(|operation| operation.properties()).filter(|used| used.writes);
            events.sort_by_key(|event| {
                writes().position(|used| used.keys.contains(&event.kv.as_ref().unwrap().key))
            });
        }
        for event in &events {
            let KeyValue { key, value, .. } = event.kv.as_ref().unwrap();
            self.trace.add_all([
                self.now.as_millis() as u64,
                xxhash_rust::xxh3::xxh3_64(key),
                xxhash_rust::xxh3::xxh3_64(value),
            ]);
            // A lock call writes its key again to regain the ownership.
            let may_repeat = value.is_empty() || key.starts_with(b"lock/");
            require!(
                self,
                self.used_values.insert(value.clone()) || may_repeat,
                "AtMostOnce",
                "{key:?} was set to {value:?}, which was already written or refused"
            );
            if event.r#type() == EventType::Delete {
                self.check_deletion(key);
            }
        }
        self.revisions.push((keys, events));
        self.committed_at.push(self.now);
    }
}

/// Returns the events that turn `before` into `after`, in key order.
fn difference(before: &Keys, after: &Keys, revision: i64) -> Vec<Event> {
    let keys: BTreeSet<_> = before.keys().chain(after.keys()).collect();
    let event = |key: &Bytes| {
        let deletion = || KeyValue { key: key.clone(), mod_revision: revision, ..KeyValue::default() };
        let r#type = if after.contains_key(key) { EventType::Put } else { EventType::Delete }.into();
        Event {
            r#type,
            kv: Some(after.get(key).cloned().unwrap_or_else(deletion)),
            prev_kv: before.get(key).cloned(),
        }
    };
    let written = |keys: &Keys, key| keys.get(key).map(|pair| pair.mod_revision);
    keys.into_iter().filter(|key| written(before, *key) != written(after, *key)).map(event).collect()
}
