//! Decides whether the calls were strictly serializable.
//!
//! Every response contains the revision of the store at which the call took effect. So the judge does
//! not search for a valid order of the calls, but sorts the calls by their revisions. Among the
//! calls with the same revision, the call that has created the revision comes first. The calls that
//! have changed nothing follow, in the order in which they began. Then the judge verifies this order:
//!
//! 1. **The order explains all responses.** A model executes the calls one at a time. At each
//!    revision, the model must have the same keys as the history of the store. For each call, the
//!    model must return the same response as the store.
//! 2. **The order agrees with real time.** If a call began after the end of another call, its
//!    revision is not lower than the revision of the other call. If the later call has changed the
//!    store, its revision is higher.
//!
//! A run is strictly serializable if such an order exists. Calls with the same revision need no further check
//! of their order. By rule 2, none of them ended before the call that created the revision began. So placing
//! that call first agrees with real time. The other calls change nothing, so their order does not affect
//! their responses.
//!
//! With the exceptions below, exactly one call has created each revision. If no acknowledged write has
//! created a revision, a write with an unknown outcome must have created it. Every put uses a unique value,
//! so only equal deletes can match the changes at the same revision. The judge matches each write with an
//! unknown outcome to at most one revision. It never matches a write that was reported as not applied.
//!
//! Some revisions are not created by a recorded call: the end of a lease deletes keys, and each client that
//! queues for the lock creates a key. The gRPC calls for locks also write that key again, and delete it. The
//! module `locks` checks that they never delete the key of a holder.
//!
//! Serializable reads may be stale. For them, rule 2 (real-time order) applies only among reads that the same
//! node answered without a restart in between. The module `revisions` checks gRPC reads across restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_client::command::{Command, KeyMeta, Operation, Outcome as Executed, Transaction, TransactionResult};
use kv_client::model::{Lease, Model, Versioned};

use super::MAX_VIOLATIONS;
use crate::clients::LOCK;
use crate::record::{
    Call, Changes, Outcome, Pairs, Protocol, Record, Source, apply_changes, describe, pairs,
};

const PLACEHOLDER_LEASE: Lease = Lease { ttl_ms: 0, granted: 0, deadline: 0 };

/// Returns the violations. The check takes about 10 µs per recorded call.
pub(super) fn judge(record: &Record) -> Vec<String> {
    let mut sources: BTreeMap<Source, Vec<&Call>> = BTreeMap::new();
    for call in &record.calls {
        sources.entry(call.source).or_default().push(call);
    }
    let mut violations = Vec::new();
    for calls in sources.values() {
        let returned = ReturnedRevisions::from_calls(calls);
        violations.extend(calls.iter().filter_map(|call| returned.real_time_violation(call)));
    }
    violations.extend(replay(record).violations);
    violations
}

/// A write with an unknown outcome, and the revision that it has created.
pub(crate) struct ResolvedWrite<'a> {
    pub(crate) call: &'a Call,
    pub(crate) revision: u64,
    /// The keys at the preceding revision.
    pub(crate) before: Pairs,
    /// The result that the client has missed.
    pub(crate) result: Option<TransactionResult>,
    /// When a linearizable call first returned this revision or a later one.
    pub(crate) first_seen: Option<Duration>,
}

pub(crate) fn resolve_unknown_writes(record: &Record) -> Vec<ResolvedWrite<'_>> {
    replay(record).resolved
}

/// The highest revision returned to any client, as a function of time. Each element holds the end time of a
/// call, the highest revision returned by then, and the call that returned it.
pub(super) struct ReturnedRevisions<'a>(Vec<(Duration, u64, &'a Call)>);

impl<'a> ReturnedRevisions<'a> {
    pub(super) fn from_calls(calls: &[&'a Call]) -> Self {
        let answered = calls.iter().filter_map(|call| Some((call.ended, call.revision()?, *call)));
        let mut all: Vec<_> = answered.collect();
        all.sort_by_key(|(ended, revision, _)| (*ended, *revision));
        for at in 1..all.len() {
            let (_, highest, call) = all[at - 1];
            if highest > all[at].1 {
                (all[at].1, all[at].2) = (highest, call);
            }
        }
        Self(all)
    }

    /// Returns the highest revision that any call had returned before `time`, and the call that returned it.
    pub(super) fn before(&self, time: Duration) -> Option<(u64, &'a Call)> {
        let at = self.0.partition_point(|(ended, ..)| *ended < time).checked_sub(1)?;
        Some((self.0[at].1, self.0[at].2))
    }

    fn first_seen(&self, revision: u64) -> Option<Duration> {
        let at = self.0.partition_point(|(_, highest, _)| *highest < revision);
        self.0.get(at).map(|(ended, ..)| *ended)
    }

    fn real_time_violation(&self, call: &Call) -> Option<String> {
        let (highest, earlier) = self.before(call.began)?;
        let min_revision = if call.has_changed() { highest + 1 } else { highest };
        let is_older = call.revision()? < min_revision;
        is_older.then(|| {
            format!(
                "real-time order violated: a call returned an older revision than an earlier, completed call:\n{earlier}\n{call}"
            )
        })
    }
}

struct Replayed<'a> {
    violations: Vec<String>,
    resolved: Vec<ResolvedWrite<'a>>,
}

/// Executes the calls in the order of their revisions.
fn replay(Record { calls, leases, history, .. }: &Record) -> Replayed<'_> {
    let linearizable: Vec<_> = calls.iter().filter(|call| call.source == Source::Cluster).collect();
    let returned = ReturnedRevisions::from_calls(&linearizable);
    let (mut writers, mut readers) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
    for call in calls {
        let Some(revision) = call.revision() else { continue };
        match (call.has_changed(), call.requested_revision()) {
            (true, _) => writers.entry(revision).or_default().push(call),
            (false, 0) => readers.entry(revision).or_default().push(call),
            (false, wanted) => readers.entry(wanted).or_default().push(call),
        }
    }
    let is_unknown = |call: &&Call| matches!(call.outcome, Outcome::Unknown(_));
    let mut unknown: Vec<_> = calls.iter().filter(is_unknown).collect();
    unknown.sort_by_key(|call| call.began);
    let grpc_leases =
        leases.iter().filter(|lease| lease.protocol == Protocol::Grpc).map(|lease| lease.id).collect();
    let mut replay =
        Replay { keys: Pairs::new(), calls, returned, unknown, resolved: Vec::new(), grpc_leases };
    let mut violations = Vec::new();
    for (revision, changes) in (1..).zip(history) {
        if revision > 1 {
            let writers = writers.remove(&revision).unwrap_or_default();
            violations.extend(replay.advance(revision, changes, &writers).err());
        }
        for call in readers.remove(&revision).unwrap_or_default() {
            violations.extend(replay.check_read(revision, call).err());
        }
        if violations.len() >= MAX_VIOLATIONS {
            return Replayed { violations, resolved: replay.resolved };
        }
    }
    let lost = writers.into_values().chain(readers.into_values()).flatten();
    let last = history.len();
    violations.extend(lost.map(|call| {
        format!("the history ends at revision {last}, but a call returned a later revision:\n{call}")
    }));
    Replayed { violations, resolved: replay.resolved }
}

struct Replay<'a> {
    /// The keys at the current revision of the history.
    keys: Pairs,
    calls: &'a [Call],
    returned: ReturnedRevisions<'a>,
    /// The writes with an unknown outcome that the judge has not yet matched to a revision, in the order in
    /// which they began. The search for a match starts with the latest one, which is the most likely.
    unknown: Vec<&'a Call>,
    resolved: Vec<ResolvedWrite<'a>>,
    grpc_leases: BTreeSet<u64>,
}

impl Replay<'_> {
    /// Advances the replay to `revision`, and checks its changes. `writers` contains the calls whose responses
    /// report that they have created this revision.
    fn advance(&mut self, revision: u64, changes: &Changes, writers: &[&Call]) -> Result<(), String> {
        let before = self.keys.clone();
        apply_changes(&mut self.keys, changes);
        match writers {
            [] => self.explain(revision, &before, changes),
            [writer] => {
                let (result, keys) = execute(revision - 1, &before, writer);
                if keys != self.keys {
                    let changes = describe(changes);
                    return Err(format!(
                        "the store made other changes ({changes}) than this call requested:\n{writer}"
                    ));
                }
                check_result(writer, result.as_ref())
            }
            [first, second, ..] => Err(format!("two changes have the same revision:\n{first}\n{second}")),
        }
    }

    /// Finds the cause of a revision that no acknowledged write has created. Valid causes are the end of a
    /// lease, the key of a client that queues for the lock, and a write with an unknown outcome.
    fn explain(&mut self, revision: u64, before: &Pairs, changes: &Changes) -> Result<(), String> {
        if leases_have_ended(before, changes)
            || creates_lock_key(changes)
            || self.updates_grpc_lock_key(revision, before, changes)
        {
            return Ok(());
        }
        let Self { keys, calls, returned, unknown, resolved, .. } = self;
        let explains = |call: &Call| execute(revision - 1, before, call).1 == *keys;
        let had_begun =
            |call: &Call| returned.before(call.began).is_none_or(|(highest, _)| highest < revision);
        if let Some(at) = unknown.iter().rposition(|call| had_begun(call) && explains(call)) {
            let call = unknown.remove(at);
            let (result, _) = execute(revision - 1, before, call);
            let first_seen = returned.first_seen(revision);
            resolved.push(ResolvedWrite { call, revision, before: before.clone(), result, first_seen });
            return Ok(());
        }
        let (changes, culprit) = (describe(changes), calls.iter().find(|call| explains(call)));
        let culprit =
            culprit.map_or_else(String::new, |call| format!(". The change matches this call:\n{call}"));
        Err(format!("revision {revision} has a change that must not exist ({changes}){culprit}"))
    }

    /// Whether the only change deletes the key with which a gRPC client queues for the lock, or writes that
    /// key again. The key must keep its lease and its place in the queue.
    fn updates_grpc_lock_key(&self, revision: u64, before: &Pairs, changes: &Changes) -> bool {
        let Some((key, new)) = changes.first_key_value().filter(|_| changes.len() == 1) else { return false };
        let Some((old, _)) = before.get(key) else { return false };
        let rewritten = KeyMeta { mod_revision: revision, version: old.version + 1, ..*old };
        self.grpc_leases.contains(&old.lease)
            && key == format!("{LOCK}/{:x}", old.lease).as_bytes()
            && new.as_ref().is_none_or(|(meta, _)| *meta == rewritten)
    }

    /// Verifies the response to a call that has changed nothing.
    fn check_read(&mut self, revision: u64, call: &Call) -> Result<(), String> {
        if call.revision() < Some(call.min_revision.max(revision)) {
            return Err(format!(
                "an answer is older than revision {}:\n{call}",
                call.min_revision.max(revision)
            ));
        }
        let (result, keys) = execute(revision, &self.keys, call);
        if keys != self.keys {
            return Err(format!("a call should have changed something at revision {revision}:\n{call}"));
        }
        check_result(call, result.as_ref())
    }
}

/// Whether the changes delete all keys of some leases, and change no other key.
fn leases_have_ended(before: &Pairs, changes: &Changes) -> bool {
    let lease = |key| before.get(key).map_or(0, |(meta, _)| meta.lease);
    let ended: BTreeSet<u64> = changes.keys().map(lease).collect();
    let keys = before.iter().filter(|(_, (meta, _))| ended.contains(&meta.lease));
    !ended.contains(&0) && changes.values().all(Option::is_none) && keys.count() == changes.len()
}

/// Whether the only change creates the key with which a client queues for the lock. The name of that key
/// contains the id of its lease.
fn creates_lock_key(changes: &Changes) -> bool {
    let Some((key, Some((KeyMeta { version: 1, lease, .. }, _)))) = changes.first_key_value() else {
        return false;
    };
    changes.len() == 1 && key == format!("{LOCK}/{lease:x}").as_bytes()
}

/// Executes a call on the keys of a revision. Returns the result of the call and the new keys. The
/// result is `None` if the store would reject the call.
fn execute(revision: u64, keys: &Pairs, call: &Call) -> (Option<TransactionResult>, Pairs) {
    let versions = |(key, version): (&Vec<u8>, &Versioned)| {
        (key.clone(), vec![(version.0.mod_revision, Some(version.clone()))])
    };
    let transaction = call.transaction();
    let mut model = Model { revision, versions: keys.iter().map(versions).collect(), ..Model::default() };
    // The history contains no leases, so the model assumes that all leases exist. The module
    // `leases` checks when each lease existed.
    model.leases = leases(&transaction).map(|lease| (lease, PLACEHOLDER_LEASE)).collect();
    let reply = model.apply(None, 0, &Command::Transaction(transaction.clone()));
    let result = match reply.outcome {
        Executed::Ran { succeeded, .. } => {
            TransactionResult::decode(&transaction, succeeded, &reply.results).ok()
        }
        _ => None,
    };
    (result, pairs(&model))
}

/// Returns the leases to which the transaction adds keys.
fn leases(transaction: &Transaction<'_>) -> impl Iterator<Item = u64> {
    transaction.then.iter().filter_map(|operation| match operation {
        Operation::Put(put) => put.lease,
        _ => None,
    })
}

fn check_result(call: &Call, expected: Option<&TransactionResult>) -> Result<(), String> {
    match &call.outcome {
        Outcome::Answered { result, .. } if Some(result) == expected => Ok(()),
        _ => Err(format!("a call received a wrong answer:\n{call}\nexpected: {expected:?}")),
    }
}
