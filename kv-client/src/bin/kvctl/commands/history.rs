//! `kvctl history`: lists recent changes to a key or prefix, and suggests commands to undo deletes.

mod audit;
mod objects;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, BufWriter, Write};

use anyhow::Result;
use clap::{Args, value_parser};
use kv_client::Client;
use kv_client::internal::browsing::{CHANGES_PATH, Changes, Kind, MOST_ROWS, Number, Revision};
use kv_client::internal::escape::{shell_bytes, shell_option};
use kv_client::protocol::Consistency;
use serde::Serialize;

use super::undo::is_namespace_name;
use crate::browsing::{Reader, encode_key, key_cell, value_cell};
use crate::exit::Usage;
use crate::format::{self, Format};
use crate::jsonl::Pair;
use crate::options::{ConsistencyArgs, Global};
use crate::output;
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
    /// List only the changes before this revision
    #[arg(long, value_name = "REVISION", overrides_with = "before")]
    before: Option<u64>,
    /// List only the revisions that deleted a key
    #[arg(long)]
    only_deletes: bool,
    /// Show each change's user and time, from this time on ("8d ago"). Reads the continuous backup
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    since: Option<String>,
    /// Location of the continuous backup, as seen from this machine [default: the nodes' --backup-to]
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
    if let Some(since) = &args.since {
        return audit::history(client, global, &args, since).await;
    }
    let mut reader = Reader::new(client, global, &args.freshness)?;
    let selector = format!("{}={}", if args.prefix { "prefix" } else { "key" }, encode_key(&args.key.0));
    let max_revisions = usize::try_from(args.limit).unwrap_or(usize::MAX);
    let only_deletes = args.only_deletes;
    let mut revisions = Vec::new();
    let mut next = Some(args.before.unwrap_or(u64::MAX));
    let mut oldest = 0;
    while let Some(before) = next.filter(|_| revisions.len() < max_revisions) {
        let limit = MOST_ROWS.min(args.limit - revisions.len() as u64);
        let query = format!("{selector}&before={before}&limit={limit}&only_deletes={only_deletes}");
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
    let format = Format::or_default(global.output);
    let mut rows = Vec::new();
    for (index, entry) in revisions.iter().enumerate().filter(|_| format == Format::Table) {
        rows.push(row(entry, objects::summary(&mut reader, entry, &revisions[index + 1..]).await));
    }
    print(format, &revisions, rows)?;
    if format != Format::Table {
        return Ok(());
    }
    match next {
        Some(before) => say!("for earlier changes, add --before {before}"),
        None if oldest > 1 => say!("the history before revision {oldest} is compacted"),
        None if revisions.is_empty() => say!("no {}", if only_deletes { "deletes" } else { "changes" }),
        None => {}
    }
    if next.is_some() && !revisions.iter().any(has_deletes) {
        say!("to find a delete: {}", only_deletes_command(global, &args));
    }
    print_undo_hints(global, &revisions);
    Ok(())
}

fn has_deletes(entry: &Revision) -> bool {
    entry.kind != Kind::Put
}

fn print(format: Format, revisions: &[Revision], rows: Vec<[String; 4]>) -> io::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    if !rows.is_empty() {
        writeln!(out, "{}", format::table(["REVISION", "EVENT", "KEY", "VALUE"], rows.into_iter()))?;
    }
    for entry in revisions {
        let Revision { revision: Number(revision), count, prefix, .. } = entry;
        let event = event(entry.kind);
        match format {
            Format::Table => break,
            Format::Json => {
                let key = Pair::new(&prefix.0, None);
                let undo = entry.undo.as_deref();
                output::json(&mut out, &Line { revision: *revision, event, count: *count, key, undo })?;
            }
            Format::Raw => {
                write!(out, "{revision}\t{event}\t{count}\t")?;
                out.write_all(&[&*output::key(&prefix.0), b"\n"].concat())?;
            }
        }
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

fn row(entry: &Revision, summary: Option<String>) -> [String; 4] {
    let (key, value) = match &entry.first[..] {
        [only] => (key_cell(&only.key.0, 34), only.value.as_ref().map(|value| value_cell(value, 24))),
        _ => (format!("{}*", key_cell(&entry.prefix.0, 33)), Some(format!("({} keys)", entry.count))),
    };
    [entry.revision.0.to_string(), event(entry.kind).to_owned(), key, summary.or(value).unwrap_or_default()]
}

/// Returns the current command line with `--only-deletes` added.
fn only_deletes_command(global: &Global, args: &HistoryArgs) -> String {
    let prefix = if args.prefix { " --prefix" } else { "" };
    let before = args.before.map(|revision| format!(" --before {revision}")).unwrap_or_default();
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
