//! Writes each key's operations as JSON lines, for the linearizability checker in `xtask/porcupine`.
//!
//! A write with an unknown outcome may take effect at any later time, and a few dozen such writes make a search
//! infeasible. So the store's history narrows them down. A write that created a revision must replace the preceding
//! value, before any client sees that revision. The other writes follow the last call. These hints only exclude
//! orders, so a wrong hint can fail a correct run, but cannot make a stale read or a repeated write pass.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use kv_client::command::{
    Comparison, Delete, Keys, Operation, OperationResult, Put, Query, Relation, Target, TransactionResult,
};
use serde_json::{Value, json};

use crate::clients::unleased_keys;
use crate::judge::resolve_unknown_writes;
use crate::record::{Call, Outcome, Pairs, Record, Source, text};

/// A call, with what is known about its effect.
struct Effect<'a> {
    call: &'a Call,
    time: Range<Duration>,
    revision: u64,
    result: Option<&'a TransactionResult>,
    /// The keys to which a write with an unknown outcome was applied.
    before: Option<&'a Pairs>,
}

pub(crate) fn write(record: &Record, path: &Path) -> io::Result<()> {
    let mut out = BufWriter::new(File::create(path)?);
    let keys = unleased_keys();
    let resolved: BTreeMap<_, _> = resolve_unknown_writes(record)
        .into_iter()
        .map(|write| ((write.call.caller, write.call.began), write))
        .collect();
    let run_end = record.calls.iter().map(|call| call.ended).max().unwrap_or_default();
    let mut afterwards = run_end;
    for call in record.calls.iter().filter(|call| call.requested_revision() == 0) {
        let effect = match (&call.outcome, resolved.get(&(call.caller, call.began))) {
            (Outcome::NotApplied(_), _) => continue,
            (Outcome::Answered { revision, result, .. }, _) => Effect {
                call,
                time: call.began..call.ended,
                revision: *revision,
                result: Some(result),
                before: None,
            },
            (Outcome::Unknown(_), Some(write)) => Effect {
                call,
                time: call.began..write.first_seen.unwrap_or(run_end),
                revision: write.revision,
                result: write.result.as_ref(),
                before: Some(&write.before),
            },
            (Outcome::Unknown(_), None) => {
                afterwards += Duration::from_micros(1);
                Effect { call, time: afterwards..afterwards, revision: 0, result: None, before: None }
            }
        };
        for line in keys.iter().filter_map(|key| effect.on_key(key)) {
            writeln!(out, "{line}")?;
        }
    }
    out.flush()
}

impl Effect<'_> {
    /// Returns `None` if the call neither observes nor changes the key.
    fn on_key(&self, key: &[u8]) -> Option<Value> {
        let transaction = self.call.transaction();
        let mut steps = Vec::new();
        if let ([comparison], Some(result)) = (&transaction.compare[..], self.result) {
            steps.extend(comparison_step(key, comparison, result.succeeded));
        }
        let branch = transaction.branch(self.result.is_none_or(|result| result.succeeded));
        for (at, operation) in branch.iter().enumerate() {
            if let Some(result) = self.result {
                steps.extend(result_step(key, operation, &result.results[at]));
            }
            steps.extend(write_step(key, operation));
        }
        if steps.is_empty() {
            return None;
        }
        if let Some(before) = self.before {
            steps.insert(0, json!({ "read": before.get(key).map(|(_, value)| text(value)) }));
        }
        Some(json!({
            "key": text(key),
            "began_ns": self.time.start.as_nanos(),
            "ended_ns": self.time.end.as_nanos(),
            "revision": self.revision,
            "is_unknown": matches!(self.call.outcome, Outcome::Unknown(_)),
            "is_serializable": self.call.source != Source::Cluster,
            "steps": steps,
        }))
    }
}

fn comparison_step(key: &[u8], comparison: &Comparison<'_>, is_equal: bool) -> Option<Value> {
    if comparison.keys != Keys::One(key) || comparison.relation != Relation::Equal {
        return None;
    }
    match comparison.target {
        Target::Value(value) => {
            Some(json!({ "compare_value": { "value": text(value), "is_equal": is_equal } }))
        }
        Target::ModRevision(revision) => {
            Some(json!({ "compare_revision": { "revision": revision, "is_equal": is_equal } }))
        }
        _ => None,
    }
}

/// What a result says about the key's state before the operation.
fn result_step(key: &[u8], operation: &Operation<'_>, result: &OperationResult) -> Option<Value> {
    let read =
        |record: Option<&kv_client::Record>| json!({ "read": record.map(|record| text(&record.value)) });
    match (operation, result) {
        (Operation::Read(Query::Get { key: wanted, .. }), OperationResult::Found(found)) if wanted == key => {
            Some(read(found.as_ref()))
        }
        (Operation::Read(Query::Range(range)), OperationResult::Page(page)) => {
            let is_covered = &range.start[..] <= key && (range.end.is_empty() || key < &range.end[..]);
            is_covered.then(|| read(page.records.iter().find(|record| record.key == key)))
        }
        _ if write_step(key, operation).is_none() => None,
        (Operation::Put(put), OperationResult::Put { previous }) => {
            put.previous.then(|| read(previous.as_ref()))
        }
        (Operation::Delete(delete), OperationResult::Deleted { previous, .. }) if delete.previous => {
            Some(read(previous.first()))
        }
        (_, OperationResult::Deleted { count, .. }) => Some(json!({ "exists": *count > 0 })),
        (Operation::Append { value, .. }, OperationResult::Appended { length }) => {
            Some(json!({ "length": length.wrapping_sub(value.len() as u64) }))
        }
        (Operation::Increment { delta, .. }, OperationResult::Incremented { value }) => {
            Some(json!({ "number": value - delta }))
        }
        _ => None,
    }
}

fn write_step(wanted: &[u8], operation: &Operation<'_>) -> Option<Value> {
    match *operation {
        Operation::Put(Put { key, value: Some(value), .. }) if key == wanted => {
            Some(json!({ "put": text(value) }))
        }
        Operation::Delete(Delete { keys: Keys::One(key), .. }) if key == wanted => Some(json!("delete")),
        Operation::Append { key, value } if key == wanted => Some(json!({ "append": text(value) })),
        Operation::Increment { key, delta } if key == wanted => Some(json!({ "increment": delta })),
        _ => None,
    }
}
