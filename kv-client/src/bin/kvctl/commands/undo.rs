//! The command `undo`, which gives keys the values that they had at an earlier moment.

mod apply;
mod backup;
mod history;

use std::ffi::OsString;
use std::io::{self, BufWriter, Write};

use anyhow::{Context, Result, bail};
use clap::{ArgGroup, Args, value_parser};
use kv_client::Client;
use kv_client::command::{RangeQuery, prefix_end};
use kv_client::escape::printable;
use kv_client::undo::{Action, Plan, Step};
use serde::Serialize;

use crate::exit::Usage;
use crate::format::{self, Format};
use crate::jsonl::Pair;
use crate::options::Global;
use crate::output;
use crate::value::Key;
use apply::Undo;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("moment").required(true))]
pub(crate) struct UndoArgs {
    /// The key
    key: Key,
    /// Undo changes to all keys that start with KEY; an empty KEY means all keys
    #[arg(long)]
    prefix: bool,
    /// Roll back to this revision, using the cluster's history. Find the last good revision with kvctl
    /// history
    #[arg(long = "rev", value_name = "REVISION", group = "moment", value_parser = value_parser!(u64).range(1..))]
    revision: Option<u64>,
    /// Roll back to this point in time, using the continuous backup (2026-03-01T14:05:00Z, "20m ago")
    #[arg(long, value_name = "TIME", group = "moment", allow_hyphen_values = true)]
    to_time: Option<String>,
    /// Roll back to this revision, using the continuous backup
    #[arg(long, value_name = "REVISION", group = "moment", value_parser = value_parser!(u64).range(1..))]
    to_revision: Option<u64>,
    /// Location of the continuous backup, as seen from this machine [default: the nodes' --backup-to]
    #[arg(long, value_name = "TARGET", conflicts_with = "revision")]
    from: Option<OsString>,
    /// When the unwanted changes ended: a revision, "now", or a time (continuous backup only). Keys changed
    /// since then are left alone. If omitted, --rev assumes "now", while --to-time and --to-revision restore
    /// only deleted keys
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    as_of: Option<AsOf>,
    /// Apply the changes. Without this option, the command is a dry run
    #[arg(long)]
    yes: bool,
}

#[derive(Clone, Debug)]
enum AsOf {
    Revision(u64),
    /// Only `kvd` reads times.
    Time(String),
    Now,
}

impl From<String> for AsOf {
    fn from(text: String) -> Self {
        match text.trim() {
            "now" => Self::Now,
            number => number.parse().map_or_else(|_| Self::Time(text.clone()), Self::Revision),
        }
    }
}

/// A step as JSON.
#[derive(Serialize)]
struct Line<'a> {
    action: &'static str,
    #[serde(flatten)]
    key: Pair<'a>,
}

pub(crate) async fn undo(client: &Client, global: &Global, args: UndoArgs) -> Result<()> {
    let Key(start) = args.key.clone();
    if start.is_empty() && !args.prefix {
        return Err(Usage("the key is empty: add --prefix to undo the changes of all keys").into());
    }
    let end = if args.prefix { prefix_end(&start) } else { [&start[..], &[0]].concat() };
    let range = RangeQuery { start, end, ..RangeQuery::default() };
    let (plan, mut steps) = plan(client, global, &args, &range).await?;
    let mut undo =
        Undo::prepare(client, range, plan.checked_through, &mut steps).await.with_context(|| {
            format!("cannot read the changes after revision {}, so nothing was changed", plan.checked_through)
        })?;
    if let Some((count, last)) = undo.later_deletions().filter(|_| args.revision.is_some()) {
        eprintln!(
            "note: {count} keys were deleted after revision {}; --as-of {last} includes them",
            plan.as_of
        );
    }
    let output = Format::or_default(global.output);
    let same_plan = same_plan(&args, &plan);
    if args.yes && steps.iter().any(|step| step.action.writes()) {
        eprintln!(
            "undoing the changes through revision {}: after an interruption, repeat with {same_plan}",
            plan.as_of
        );
        if let Err((done, error)) = undo.apply(&mut steps).await {
            // The error of the cluster matters more than one of the output.
            drop(print(output, &steps[..done]));
            if done == 0 {
                return Err(error.into());
            }
            bail!(
                "the undo has stopped after {done} of {} keys: {error}; repeat with {same_plan}",
                steps.len()
            );
        }
    }
    let printed = print(output, &steps);
    summarise(&args, &plan, &steps);
    Ok(printed?)
}

async fn plan(
    client: &Client,
    global: &Global,
    args: &UndoArgs,
    range: &RangeQuery,
) -> Result<(Plan, Vec<Step>)> {
    let Some(revision) = args.revision else {
        let (plan, steps) = backup::plan(client, global, args, range).await?;
        eprintln!("comparing the keys with revision {} at {}", plan.revision, printable(&plan.time));
        plan.warnings.iter().for_each(|warning| eprintln!("warning: {}", printable(warning)));
        return Ok((plan, steps));
    };
    let as_of = match args.as_of {
        Some(AsOf::Revision(as_of)) if as_of < revision => {
            return Err(Usage(
                "--as-of is before --rev (expected the revision of the mistake, or a later one)",
            )
            .into());
        }
        Some(AsOf::Revision(as_of)) => Some(as_of),
        Some(AsOf::Time(_)) => {
            return Err(Usage(
                "--as-of is no revision: only the continuous backup has times, with --to-revision",
            )
            .into());
        }
        Some(AsOf::Now) | None => None,
    };
    history::plan(client, RangeQuery { revision, ..range.clone() }, as_of).await.with_context(|| {
        format!(
            "cannot compare the keys with revision {revision} of the history (--to-revision reads the continuous backup), \
             so nothing was changed"
        )
    })
}

/// Reads at most one key of the range, and returns the revision of the store.
async fn newest_revision(client: &Client, range: &RangeQuery) -> Result<u64, kv_client::Error> {
    Ok(client.range(RangeQuery { limit: 1, keys_only: true, ..range.clone() }).await?.revision)
}

/// The options with which a later run has the same plan.
fn same_plan(args: &UndoArgs, plan: &Plan) -> String {
    match (args.revision, &args.as_of) {
        (Some(_), _) => format!("--as-of {}", plan.as_of),
        (None, None) => format!("--to-revision {}", plan.revision),
        (None, Some(_)) => format!("--to-revision {} --as-of {}", plan.revision, plan.as_of),
    }
}

fn summarise(args: &UndoArgs, plan: &Plan, steps: &[Step]) {
    let count = |action: Action| steps.iter().filter(|step| step.action == action).count();
    let counts = Action::ALL.into_iter().filter(|action| count(*action) > 0);
    let summary =
        counts.map(|action| format!("{} {}", action.name(), count(action))).collect::<Vec<_>>().join(", ");
    if steps.is_empty() {
        return eprintln!("the keys at revision {} are as at revision {}", plan.as_of, plan.revision);
    }
    eprintln!("{}: {summary}", if args.yes { "done" } else { "planned" });
    let locks =
        steps.iter().filter(|step| step.action == Action::Restore && is_lock(&step.key, step.lease)).count();
    if locks > 0 {
        eprintln!(
            "warning: {locks} restored keys belong to locks or elections. One that was released blocks the others until its \
             lease ends: delete it again"
        );
    }
    if args.revision.is_none() && args.as_of.is_none() && count(Action::Changed) > 0 {
        eprintln!(
            "only deleted keys come back: to undo writes too, give the end of the mistake with --as-of"
        );
    }
    match (args.yes, args.revision) {
        (true, _) => {}
        (false, Some(_)) => eprintln!("nothing was changed yet: add --yes {}", same_plan(args, plan)),
        (false, None) => eprintln!(
            "nothing was changed yet: repeat with --yes, and with {} as the moment{}",
            same_plan(args, plan),
            plan.later_revision.map_or_else(String::new, |later| format!(
                ", or with --to-revision {later} as in the warning"
            ))
        ),
    }
}

/// The key of a lock or a candidate ends with the id of its lease.
fn is_lock(key: &[u8], lease: u64) -> bool {
    lease != 0 && key.ends_with(format!("/{lease:x}").as_bytes())
}

fn print(output: Format, steps: &[Step]) -> io::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    for Step { key, action, .. } in steps {
        match output {
            Format::Json => {
                output::json(&mut out, &Line { action: action.name(), key: Pair::new(key, None) })?
            }
            Format::Table | Format::Raw => writeln!(out, "{:<12} {}", action.name(), format::text(key))?,
        }
    }
    out.flush()
}
