//! `kvctl history`: lists recent changes to a key or prefix, and suggests commands to undo deletes.

mod objects;
mod since;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::time::{Duration, SystemTime};

use anyhow::Result;
use clap::{Args, value_parser};
use kv_client::internal::browsing::{CHANGES_PATH, Changes, Kind, MOST_ROWS, Number, Revision};
use kv_client::internal::escape::{shell_bytes, shell_option};
use kv_client::internal::time::parse_now;
use kv_client::protocol::Consistency;
use kv_client::{Client, ReadOptions};
use serde::Serialize;

use super::undo::is_namespace_name;
use crate::browsing::{Reader, encode_key, key_cell, value_cell};
use crate::exit::Usage;
use crate::format::{self, Format};
use crate::jsonl::Pair;
use crate::options::{ConsistencyArgs, Global};
use crate::output;
use crate::times::{Moment, revision_at};
use crate::value::Key;

/// Where Kubernetes stores its Namespace objects by default.
const NAMESPACE_PREFIX: &str = "/registry/namespaces/";

#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    /// The key
    pub(crate) key: Key,
    /// List changes to all keys that start with KEY; an empty KEY means all keys
    #[arg(long)]
    prefix: bool,
    /// Maximum number of revisions
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = value_parser!(u64).range(1..))]
    limit: u64,
    /// List only the changes before this revision or time; a Unix time needs its @
    #[arg(long, value_name = "MOMENT", overrides_with = "before", allow_hyphen_values = true)]
    before: Option<Moment>,
    /// List only the revisions that deleted a key
    #[arg(long)]
    only_deletes: bool,
    /// List the changes from this time on ("8d ago"), each with its undo command. Reads the continuous backup if the
    /// history does not reach back that far
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = parse_now)]
    since: Option<SystemTime>,
    /// Read this continuous backup instead of the history, as seen from this machine [default: the nodes' --backup-to]
    #[arg(long, value_name = "TARGET", requires = "since")]
    from: Option<OsString>,
    #[command(flatten)]
    freshness: ConsistencyArgs,
}

/// One revision in the JSON output. If it changed several keys, `key` is their common prefix.
#[derive(Serialize)]
struct Line<'a> {
    revision: u64,
    event: &'static str,
    count: u64,
    #[serde(flatten)]
    key: Pair<'a>,
    undo: Option<&'a str>,
}

pub(crate) async fn history(client: &Client, global: &Global, args: HistoryArgs) -> Result<()> {
    if args.key.0.is_empty() && !args.prefix {
        return Err(Usage("the key is empty: add --prefix to list the changes of all keys").into());
    }
    let consistency = args.freshness.consistency(global);
    let client = &client.clone().with_reads(ReadOptions { consistency, ..ReadOptions::default() });
    if let Some(since) = args.since {
        return since::history(client, global, &args, since).await;
    }
    let before = match args.before {
        Some(Moment::Revision(revision)) => revision,
        Some(Moment::Time(time)) => revision_at(client, just_before(time), "--before").await? + 1,
        None => u64::MAX,
    };
    let mut reader = Reader::new(client, global, &args.freshness)?;
    let Listing { revisions, next, oldest } = list(&mut reader, global, &args, 0, before).await?;
    let format = Format::or_default(global.output);
    match format {
        Format::Table => print_table(&mut reader, &revisions).await?,
        Format::Json => return print_json(&mut reader, &revisions).await,
        Format::Raw => return Ok(print_raw(&revisions)?),
    }
    match next {
        Some(before) => say!("for earlier changes, add --before {before}"),
        None if oldest > 1 => say!("the history before revision {oldest} is compacted"),
        None if revisions.is_empty() => say!("no {}", if args.only_deletes { "deletes" } else { "changes" }),
        None => {}
    }
    if next.is_some() && !revisions.iter().any(has_deletes) {
        say!("to find a delete: {}", only_deletes_command(global, &args, before));
    }
    print_undo_hints(global, &revisions);
    Ok(())
}

fn has_deletes(entry: &Revision) -> bool {
    entry.kind != Kind::Put
}

fn just_before(time: SystemTime) -> SystemTime {
    time.checked_sub(Duration::from_millis(1)).unwrap_or(time)
}

struct Listing {
    /// Newest first.
    revisions: Vec<Revision>,
    /// The `--before` that continues the listing, if the limit has cut it off.
    next: Option<u64>,
    /// The oldest readable revision, when the last page was read.
    oldest: u64,
}

/// Lists the changes between two revisions, both exclusive.
async fn list(
    reader: &mut Reader<'_>,
    global: &Global,
    args: &HistoryArgs,
    after: u64,
    before: u64,
) -> Result<Listing> {
    let selector = format!("{}={}", if args.prefix { "prefix" } else { "key" }, encode_key(&args.key.0));
    let max_revisions = usize::try_from(args.limit).unwrap_or(usize::MAX);
    let only_deletes = args.only_deletes;
    let mut revisions = Vec::new();
    let mut next = Some(before);
    let mut oldest = 0;
    while let Some(before) = next.filter(|_| revisions.len() < max_revisions) {
        let limit = MOST_ROWS.min(args.limit - revisions.len() as u64);
        let query =
            format!("{selector}&after={after}&before={before}&limit={limit}&only_deletes={only_deletes}");
        let page = reader.page::<Changes>(CHANGES_PATH, &query).await?;
        oldest = page.oldest_revision.0;
        next = page.contents.next.map(|Number(revision)| revision);
        revisions.extend(page.contents.revisions);
    }
    if revisions.len() > max_revisions {
        revisions.truncate(max_revisions);
        next = revisions.last().map(|last| last.revision.0);
    }
    for undo in revisions.iter_mut().flat_map(|entry| &mut entry.undo) {
        *undo = global.with_connection(undo);
    }
    Ok(Listing { revisions, next, oldest })
}

async fn print_table(reader: &mut Reader<'_>, revisions: &[Revision]) -> io::Result<()> {
    let mut rows = Vec::new();
    for (index, entry) in revisions.iter().enumerate() {
        rows.push(row(entry, objects::summary(reader, entry, &revisions[index + 1..]).await));
    }
    if rows.is_empty() {
        return Ok(());
    }
    writeln!(io::stdout(), "{}", format::table(["REVISION", "TIME", "USER", "EVENT", "KEY", "VALUE"], rows))
}

async fn print_json(reader: &mut Reader<'_>, revisions: &[Revision]) -> Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    for entry in revisions {
        let value = objects::whole_value(reader, entry).await;
        let line = Line {
            revision: entry.revision.0,
            event: event(entry.kind),
            count: entry.count,
            key: Pair::new(&entry.prefix.0, value.as_deref()).with_stamp(entry.stamp.clone()),
            undo: entry.undo.as_deref(),
        };
        output::json(&mut out, &line)?;
    }
    Ok(out.flush()?)
}

fn print_raw(revisions: &[Revision]) -> io::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    for Revision { revision: Number(revision), kind, count, prefix, .. } in revisions {
        write!(out, "{revision}\t{}\t{count}\t", event(*kind))?;
        out.write_all(&[&*output::key(&prefix.0), b"\n"].concat())?;
    }
    out.flush()
}

const fn event(kind: Kind) -> &'static str {
    match kind {
        Kind::Put => "put",
        Kind::Delete => "delete",
        Kind::Mixed => "mixed",
    }
}

fn row(entry: &Revision, summary: Option<String>) -> [String; 6] {
    let (key, value) = match &entry.first[..] {
        [only] => (key_cell(&only.key.0, 34), only.value.as_ref().map(|value| value_cell(value, 24))),
        _ => (format!("{}*", key_cell(&entry.prefix.0, 33)), Some(format!("({} keys)", entry.count))),
    };
    [
        entry.revision.0.to_string(),
        entry.stamp.time_text().to_owned(),
        entry.stamp.user_text().to_owned(),
        event(entry.kind).to_owned(),
        key,
        summary.or(value).unwrap_or_default(),
    ]
}

/// Returns the current command line with `--only-deletes` added.
fn only_deletes_command(global: &Global, args: &HistoryArgs, before: u64) -> String {
    let prefix = if args.prefix { " --prefix" } else { "" };
    let before = args.before.map(|_| format!(" --before {before}")).unwrap_or_default();
    let accepts_stale = args.freshness.consistency(global) == Consistency::Serializable;
    let consistency = if accepts_stale { " --consistency serializable" } else { "" };
    let table = if global.output.is_some() { " -o table" } else { "" };
    let options = format!("{prefix} --only-deletes{before}{consistency}{table}");
    let key = shell_bytes(&args.key.0);
    if args.key.0.starts_with(b"-") {
        global.command(&format!("history{options} -- {key}"))
    } else {
        global.command(&format!("history {key}{options}"))
    }
}

/// Prints undo commands for the newest delete and each deleted namespace. Puts get no hint, because on a busy cluster
/// the newest put is usually a routine write, such as a client's heartbeat.
fn print_undo_hints(global: &Global, revisions: &[Revision]) {
    let namespaces: BTreeSet<_> = revisions.iter().filter_map(deleted_namespace).collect();
    for name in namespaces {
        let undo = global.command(&format!("undo {}", shell_option("--namespace", name)));
        say!("to undo the deletion of namespace {name}: {undo}");
    }
    // An expiry has no undo command, and a namespace deletion already has its hint.
    if let Some(newest) = revisions.iter().find(|entry| has_deletes(entry) && entry.undo.is_some())
        && deleted_namespace(newest).is_none()
        && let Some(undo) = &newest.undo
    {
        say!("to undo revision {}: {undo}", newest.revision.0);
    }
}

/// Returns the namespace that this revision deleted, if any. Kubernetes deletes one key per revision, so multi-key
/// revisions are ignored.
fn deleted_namespace(entry: &Revision) -> Option<&str> {
    let [only] = &entry.first[..] else { return None };
    let name = str::from_utf8(&only.key.0).ok()?.strip_prefix(NAMESPACE_PREFIX)?;
    (has_deletes(entry) && is_namespace_name(name)).then_some(name)
}
