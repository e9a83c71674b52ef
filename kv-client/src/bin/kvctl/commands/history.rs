//! The command `history`.

use std::io::{self, BufWriter, Write};

use anyhow::Result;
use clap::{Args, value_parser};
use kv_client::Client;
use kv_client::browsing::{CHANGES_PATH, Changes, Kind, MOST_ROWS, Number, Revision};
use serde::Serialize;

use crate::browsing::{Reader, encoded, key_cell, value_cell};
use crate::exit::Usage;
use crate::format::{self, Format};
use crate::jsonl::Pair;
use crate::options::{ConsistencyArgs, Global};
use crate::output;
use crate::value::Key;

#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    /// The key
    key: Key,
    /// List changes to all keys that start with KEY; an empty KEY means all keys
    #[arg(long)]
    prefix: bool,
    /// Maximum number of revisions
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = value_parser!(u64).range(1..))]
    limit: u64,
    /// List only the changes before this revision
    #[arg(long, value_name = "REVISION")]
    before: Option<u64>,
    #[command(flatten)]
    freshness: ConsistencyArgs,
}

/// A revision as JSON. With several changed keys, `key` is their prefix.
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
    let mut reader = Reader::new(client, global, &args.freshness)?;
    let subject = format!("{}={}", if args.prefix { "prefix" } else { "key" }, encoded(&args.key.0));
    let mut revisions = Vec::new();
    let mut next = Some(args.before.unwrap_or(u64::MAX));
    let mut oldest = 0;
    while let Some(before) = next.filter(|_| (revisions.len() as u64) < args.limit) {
        let limit = MOST_ROWS.min(args.limit - revisions.len() as u64);
        let page =
            reader.page::<Changes>(CHANGES_PATH, &format!("{subject}&before={before}&limit={limit}")).await?;
        oldest = page.oldest_revision.0;
        next = page.contents.next.map(|Number(revision)| revision);
        revisions.extend(page.contents.revisions);
    }
    let format = Format::or_default(global.output);
    print(format, &revisions)?;
    if format == Format::Table {
        advise(&revisions, next, oldest);
    }
    Ok(())
}

fn print(format: Format, revisions: &[Revision]) -> io::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    if format == Format::Table && !revisions.is_empty() {
        writeln!(out, "{}", format::table(["REVISION", "EVENT", "KEY", "VALUE"], revisions.iter().map(row)))?;
    }
    for found in revisions {
        let Revision { revision: Number(revision), count, prefix, .. } = found;
        let event = event(found.kind);
        match format {
            Format::Table => break,
            Format::Json => {
                let key = Pair::new(&prefix.0, None);
                let undo = found.undo.as_deref();
                output::json(&mut out, &Line { revision: *revision, event, count: *count, key, undo })?;
            }
            Format::Raw => {
                write!(out, "{revision}\t{event}\t{count}\t")?;
                out.write_all(&[&*output::field(&prefix.0), b"\n"].concat())?;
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

fn row(found: &Revision) -> [String; 4] {
    let (key, value) = match &found.first[..] {
        [only] => (key_cell(&only.key.0, 34), only.value.as_ref().map(|value| value_cell(value, 24))),
        _ => (format!("{}*", key_cell(&found.prefix.0, 33)), Some(format!("({} keys)", found.count))),
    };
    [found.revision.0.to_string(), event(found.kind).to_owned(), key, value.unwrap_or_default()]
}

/// Says where the list ends, and how to undo its newest deletion.
fn advise(revisions: &[Revision], next: Option<u64>, oldest: u64) {
    match next {
        Some(before) => eprintln!("for earlier changes, add --before {before}"),
        None if oldest > 1 => eprintln!("the history before revision {oldest} is compacted"),
        None if revisions.is_empty() => eprintln!("no changes"),
        None => {}
    }
    let deletion = revisions.iter().find(|found| found.kind != Kind::Put);
    if let Some(Revision { revision, undo: Some(undo), .. }) = deletion.or(revisions.first()) {
        eprintln!("to undo revision {}: {undo}", revision.0);
    }
}
