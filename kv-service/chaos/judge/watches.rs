//! Decides whether each watcher has received every change of its keys exactly once, in the correct
//! order, and with the correct values. A progress report must name an existing revision, must not go back,
//! and must not skip a change.
//!
//! The judge compares each watcher with the history of the store. The module `calls` compares the responses to
//! all other clients with the same history. If both checks pass, all clients have seen the same history.

use std::collections::HashMap;
use std::time::Duration;

use kv_client::command::{Delete, Operation};
use kv_client::{Change, Update};

use crate::nodes::name;
use crate::record::{Call, Changes, Outcome, Protocol, Received, Record, WatchLog, describe};

pub(super) fn judge(record: &Record) -> Vec<String> {
    let writes = record.calls.iter().filter(|call| call.has_changed());
    let writes = writes.filter_map(|call| Some((call.revision()?, call))).collect();
    let violation = |watched: &WatchLog| {
        let (revision, problem) = check(watched, &writes, record).err()?;
        let WatchLog { protocol, home, prefix, .. } = watched;
        let title = format!("the {protocol} watch of {prefix:?} that began at {} {problem}", name(*home));
        Some(format!("{title}\n{}", evidence(revision, record)))
    };
    record.watched.iter().filter_map(violation).collect()
}

/// Compares the updates of a watcher with the history. An error contains the revision and the
/// description of the first violation.
fn check(watched: &WatchLog, writes: &HashMap<u64, &Call>, record: &Record) -> Result<(), (u64, String)> {
    let mut expected = (1..).zip(&record.history).filter_map(|(revision, changes)| {
        let matching = with_prefix(changes, watched.prefix);
        (!matching.is_empty()).then_some((revision, matching))
    });
    let mut expected = std::iter::from_fn(|| expected.next()).peekable();
    let mut last = 0;
    for (time, received) in &watched.received {
        let update = match received {
            Received::Update(update) => update,
            Received::Progress { revision } => {
                let missed = expected.peek().map(|(next, _)| *next).filter(|next| next <= revision);
                let progress = format!("was told of progress to revision {revision} {}", display_time(*time));
                if let Some(missed) = missed {
                    return Err((missed, format!("missed revision {missed}: it {progress}")));
                }
                let newest = record.history.len() as u64;
                if !(last..=newest).contains(revision) {
                    return Err((*revision, format!("{progress} (expected {last} to {newest})")));
                }
                last = *revision;
                continue;
            }
            Received::Compacted { first } => {
                if *first > record.oldest + 1 {
                    return Err((
                        *first,
                        format!(
                            "was refused {}, although its changes were not compacted",
                            display_time(*time)
                        ),
                    ));
                }
                while expected.next_if(|(revision, _)| revision < first).is_some() {}
                continue;
            }
            Received::Error(error) => {
                return Err((last + 1, format!("failed {}: {error}", display_time(*time))));
            }
        };
        let actual = update.revision;
        let problem = match expected.next() {
            _ if actual <= last => format!("returned revision {actual} after revision {last}"),
            Some((revision, _)) if revision < actual => {
                return Err((
                    revision,
                    format!("missed revision {revision}: it returned {actual} {}", display_time(*time)),
                ));
            }
            Some((revision, changes)) if revision == actual => {
                last = revision;
                let is_ordered = match watched.protocol {
                    Protocol::Native => is_sorted(update),
                    Protocol::Grpc => has_operation_order(update, writes.get(&revision).copied(), record),
                };
                if is_ordered && update.changes.len() == changes.len() && changes_of(update) == changes {
                    continue;
                }
                format!("returned wrong changes at revision {revision}")
            }
            _ => format!("returned revision {actual}, which changed none of its keys"),
        };
        return Err((actual, format!("{problem} {}", display_time(*time))));
    }
    match expected.next() {
        Some((revision, _)) => Err((revision, format!("never returned revision {revision}"))),
        None => Ok(()),
    }
}

/// Describes the changes at a revision, as the history contains them and as each watcher has
/// received them.
fn evidence(revision: u64, record: &Record) -> String {
    let changes = usize::try_from(revision).ok().and_then(|at| record.history.get(at.checked_sub(1)?));
    let mut text = format!("history: {}", changes.map_or_else(|| "no such revision".to_owned(), describe));
    for WatchLog { protocol, home, prefix, received } in &record.watched {
        let updates = received.iter().filter_map(|(time, received)| match received {
            Received::Update(update) if update.revision == revision => Some((time, update)),
            _ => None,
        });
        let updates = updates
            .map(|(time, update)| format!("{} {}", describe(&changes_of(update)), display_time(*time)));
        let updates = updates.collect::<Vec<_>>().join("; ");
        text += &format!("\n{protocol} watch of {prefix:?} from {}: {updates}", name(*home));
    }
    text
}

fn display_time(time: Duration) -> String {
    format!("at {:.4} s", time.as_secs_f64())
}

fn with_prefix(changes: &Changes, prefix: &str) -> Changes {
    let matching = changes.iter().filter(|(key, _)| key.starts_with(prefix.as_bytes()));
    matching.map(|(key, version)| (key.clone(), version.clone())).collect()
}

fn changes_of(update: &Update) -> Changes {
    let change = |Change { key, new, .. }: &Change| {
        (key.to_vec(), new.as_ref().map(|new| (new.meta, new.bytes.to_vec())))
    };
    update.changes.iter().map(change).collect()
}

/// Whether the changes follow the operation order of `write`, as the etcd API requires. If `write` is `None`, the
/// revision comes from a lease revocation (key order) or from a call with an unknown outcome.
fn has_operation_order(update: &Update, write: Option<&Call>, record: &Record) -> bool {
    let follows = |call: &Call, succeeded: bool| {
        let transaction = call.transaction();
        let mut operations = transaction.branch(succeeded).iter();
        update.changes.iter().all(|change| operations.any(|operation| writes_key(operation, &change.key)))
    };
    if let Some(call @ Call { outcome: Outcome::Answered { result, .. }, .. }) = write {
        // One operation changes its keys in ascending order.
        let is_single = update.changes.len() == 1 || result.results.len() == 1;
        return if is_single { is_sorted(update) } else { follows(call, result.succeeded) };
    }
    let mut unknown = record.calls.iter().filter(|call| matches!(call.outcome, Outcome::Unknown(_)));
    is_sorted(update) || unknown.any(|call| follows(call, true) || follows(call, false))
}

fn writes_key(operation: &Operation<'_>, changed: &[u8]) -> bool {
    match operation {
        Operation::Put(put) => put.key == changed,
        Operation::Append { key, .. } | Operation::Increment { key, .. } => *key == changed,
        Operation::Delete(delete) => {
            Operation::Delete(Delete { previous: false, ..*delete }) == Operation::delete(changed)
        }
        _ => false,
    }
}

/// Whether the keys are in ascending order, without duplicates.
fn is_sorted(update: &Update) -> bool {
    update.changes.is_sorted_by(|first, second| first.key < second.key)
}
