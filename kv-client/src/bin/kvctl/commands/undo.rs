//! The command `undo`, which gives keys the values that they had at an earlier revision.
//!
//! Invariant (no lost write): each change compares its key with the state at `--as-of`, in the transaction that makes
//! the change. So a key that a client has changed since then keeps that change. A key that is absent at both
//! times counts as unchanged, because a comparison cannot see a deleted version.

mod plan;

use std::io::{self, BufWriter, Write};

use anyhow::{Context, Result, bail};
use clap::{Args, value_parser};
use kv_client::command::{
    Comparison, KEPT_RESULT_BYTES, MAX_VALUE_BYTES, Operation, OperationResult, Put, RangeQuery, Target,
    Transaction, prefix_end,
};
use kv_client::{Client, Error, Rejection};
use serde::Serialize;

use crate::exit::Usage;
use crate::format::{self, Format};
use crate::jsonl::Pair;
use crate::value::Key;
use plan::{Action, Change};

/// The results of this many changes are short enough for the session, which needs them after a lost answer.
const CHANGES_PER_TRANSACTION: usize = 100;

// A guarded delete has the longest result: a flag and a count.
const _: () = assert!(CHANGES_PER_TRANSACTION * (1 + size_of::<u64>()) <= KEPT_RESULT_BYTES);

#[derive(Debug, Args)]
pub(crate) struct UndoArgs {
    /// The key
    key: Key,
    /// Undo the changes of all keys that start with KEY; an empty KEY means all keys
    #[arg(long)]
    prefix: bool,
    /// The last revision before the mistake; kvctl watch --rev shows the revisions of past changes
    #[arg(long = "rev", value_name = "REVISION", value_parser = value_parser!(u64).range(1..))]
    revision: u64,
    /// Undo only the changes through this revision, and leave the keys that have changed later [default: the
    /// newest revision]
    #[arg(long, value_name = "REVISION")]
    as_of: Option<u64>,
    /// Make the changes. Without this option, the command only shows them
    #[arg(long)]
    yes: bool,
}

/// A change as JSON.
#[derive(Serialize)]
struct Line<'a> {
    action: &'static str,
    #[serde(flatten)]
    key: Pair<'a>,
}

pub(crate) async fn undo(client: &Client, output: Option<Format>, args: UndoArgs) -> Result<()> {
    let UndoArgs { key: Key(start), prefix, revision, as_of, yes } = args;
    if as_of.is_some_and(|as_of| as_of < revision) {
        return Err(
            Usage("--as-of is before --rev (expected the revision of the mistake, or a later one)").into()
        );
    }
    if start.is_empty() && !prefix {
        return Err(Usage("the key is empty: add --prefix to undo the changes of all keys").into());
    }
    let end = if prefix { prefix_end(&start) } else { [&start[..], &[0]].concat() };
    let query = RangeQuery { start, end, revision, ..RangeQuery::default() };
    let (as_of, mut changes) = plan::compare(client, query, as_of).await.with_context(|| {
        format!("cannot compare the keys with revision {revision}, so nothing was changed")
    })?;
    let output = Format::or_default(output);
    if yes && !changes.is_empty() {
        eprintln!(
            "undoing the changes through revision {as_of}: after an interruption, repeat with --as-of {as_of}"
        );
        if let Err((done, error)) = apply(client, &mut changes).await {
            // The error of the cluster matters more than one of the output.
            drop(print(output, &changes[..done]));
            if done == 0 {
                return Err(error.into());
            }
            bail!(
                "the undo has stopped after {done} of {} keys: {error}; repeat with --as-of {as_of}",
                changes.len()
            );
        }
    }
    let counts =
        Action::ALL.map(|action| (changes.iter().filter(|change| change.action == action).count(), action));
    let counts = counts.iter().filter(|(count, _)| *count > 0);
    let summary: Vec<_> = counts.map(|(count, action)| format!("{} {count}", action.name())).collect();
    let printed = print(output, &changes);
    match (summary.join(", "), yes) {
        (summary, _) if summary.is_empty() => {
            eprintln!("the keys at revision {as_of} are as at revision {revision}")
        }
        (summary, true) => eprintln!("done: {summary}"),
        (summary, false) => {
            eprintln!("planned: {summary}\nnothing was changed yet: add --yes --as-of {as_of}")
        }
    }
    Ok(printed?)
}

fn print(output: Format, changes: &[Change]) -> io::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    for Change { key, action, .. } in changes {
        match output {
            Format::Json => {
                format::json(&mut out, &Line { action: action.name(), key: Pair::new(key, None) })?
            }
            Format::Table | Format::Raw => writeln!(out, "{:<12} {}", action.name(), format::text(key))?,
        }
    }
    out.flush()
}

/// Makes the changes, and records those that had to be left out. An error comes with the number of finished changes.
async fn apply(client: &Client, changes: &mut [Change]) -> Result<(), (usize, Error)> {
    let mut done = 0;
    while done < changes.len() {
        let mut bytes = 0;
        let fits = |change: &&Change| {
            bytes += 2 * change.key.len() + change.value.len();
            bytes <= MAX_VALUE_BYTES
        };
        let count = changes[done..].iter().take(CHANGES_PER_TRANSACTION).take_while(fits).count().max(1);
        apply_together(client, &mut changes[done..done + count]).await.map_err(|error| (done, error))?;
        done += count;
    }
    Ok(())
}

async fn apply_together(client: &Client, batch: &mut [Change]) -> Result<(), Error> {
    loop {
        let mut open: Vec<_> = batch.iter_mut().filter(|change| change.action.writes()).collect();
        let Some((first, others)) = open.split_first() else { return Ok(()) };
        let all =
            others.iter().fold(Transaction::of(guarded(first)), |all, change| all.then(guarded(change)));
        match client.wide_transaction(all).await {
            Ok(response) => {
                for (change, result) in open.into_iter().zip(response.value.results) {
                    if matches!(result, OperationResult::Transaction(nested) if !nested.succeeded) {
                        change.action = Action::Changed;
                    }
                }
                return Ok(());
            }
            // The transaction has changed nothing, and runs again without the keys of this lease.
            Err(Error::Rejected(Rejection::LeaseUnknown { lease }))
                if open.iter().any(|it| it.lease == lease) =>
            {
                open.iter_mut()
                    .filter(|change| change.lease == lease)
                    .for_each(|change| change.action = Action::LeaseEnded);
            }
            Err(error) => return Err(error),
        }
    }
}

/// Enforces invariant `no lost write`.
fn guarded(change: &Change) -> Operation<'_> {
    let Change { key, value, lease, mod_revision, action } = change;
    let operation = match action {
        Action::Delete => Operation::delete(key),
        _ => Operation::Put(Put { key, value: Some(value), lease: Some(*lease), previous: false }),
    };
    Operation::Transaction(
        Transaction::of(operation).when(Comparison::equal(key, Target::ModRevision(*mod_revision))),
    )
}
