//! `kvctl ls`: lists keys like a directory, treating slashes as separators.

use std::io::{self, BufWriter, Write};

use anyhow::{Error, Result, bail};
use clap::{Args, value_parser};
use hyper::StatusCode;
use kv_client::Client;
use kv_client::internal::browsing::{Binary, Entry, LEVEL_PATH, Level, MOST_ROWS};
use kv_client::internal::escape::shell_bytes;
use serde::Serialize;

use crate::browsing::{Reader, encode_key, key_cell, value_cell};
use crate::exit::Kind;
use crate::format::{self, Format};
use crate::jsonl::Pair;
use crate::options::{Global, ReadArgs};
use crate::output;
use crate::pages::Refused;
use crate::value::Key;

const DEFAULT_TABLE_ROWS: u64 = 100;

#[derive(Debug, Args)]
pub(crate) struct LsArgs {
    /// List the keys that start with PREFIX, grouped up to the next slash [default: the top level]
    prefix: Option<Key>,
    /// Maximum number of entries [default: 100 in a table, otherwise all]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Start at this key
    #[arg(long, value_name = "KEY", overrides_with = "from")]
    from: Option<Key>,
    #[command(flatten)]
    read: ReadArgs,
}

/// An entry as JSON.
#[derive(Serialize)]
struct Line<'a> {
    #[serde(flatten)]
    name: Pair<'a>,
    #[serde(flatten)]
    details: Details,
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum Details {
    Directory { keys: u64 },
    Key { mod_revision: u64, bytes: u64 },
}

pub(crate) async fn ls(client: &Client, global: &Global, args: LsArgs) -> Result<()> {
    let format = Format::or_default(global.output);
    let mut reader = Reader::new(client, global, &args.read.freshness)?;
    let revision = args.read.options(client, global).await?.revision;
    let prefix = encode_key(&args.prefix.unwrap_or_default().0);
    let mut remaining =
        args.limit.unwrap_or(if format == Format::Table { DEFAULT_TABLE_ROWS } else { u64::MAX });
    let mut next = Some(args.from.unwrap_or_default().0);
    let mut out = BufWriter::new(io::stdout().lock());
    let mut rows = Vec::new();
    while let Some(from) = next.as_ref().filter(|_| remaining > 0) {
        let query = format!(
            "prefix={prefix}&from={}&limit={}&revision={revision}",
            encode_key(from),
            remaining.min(MOST_ROWS)
        );
        let level: Level =
            reader.page(LEVEL_PATH, &query).await.map_err(|error| explain(error, revision))?.contents;
        if revision != 0 && level.at.is_none() {
            bail!(
                "the node's release cannot list an earlier revision: upgrade it, or use get --prefix --keys-only"
            );
        }
        remaining = remaining.saturating_sub(level.entries.len() as u64);
        next = level.next.map(|Binary(key)| key);
        for entry in &level.entries {
            match format {
                Format::Table => rows.push(row(entry)),
                Format::Json => output::json(&mut out, &line(entry))?,
                Format::Raw => out.write_all(&[&*output::key(name(entry)), b"\n"].concat())?,
            }
        }
    }
    if !rows.is_empty() {
        writeln!(out, "{}", format::table(["NAME", "KEYS", "REVISION", "VALUE"], rows))?;
    }
    out.flush()?;
    if let Some(next) = next.filter(|_| format == Format::Table) {
        say!("more entries follow: add --from={}", shell_bytes(&next));
    }
    Ok(())
}

/// Gives a missing revision the exit code that it has in `get`.
fn explain(error: Error, revision: u64) -> Error {
    match error.downcast_ref::<Refused>() {
        Some(refused) if revision != 0 && refused.status == StatusCode::NOT_FOUND => {
            Kind::KeyNotFound.error(refused.to_string())
        }
        _ => error,
    }
}

fn name(entry: &Entry) -> &[u8] {
    let (Entry::Directory { prefix: Binary(name), .. } | Entry::Key { key: Binary(name), .. }) = entry;
    name
}

fn row(entry: &Entry) -> [String; 4] {
    let name = key_cell(name(entry), 34);
    match entry {
        Entry::Directory { keys, .. } => [name, keys.to_string(), String::new(), String::new()],
        Entry::Key { revision, value, .. } => {
            [name, String::new(), revision.0.to_string(), value_cell(value, 22)]
        }
    }
}

fn line(entry: &Entry) -> Line<'_> {
    let details = match entry {
        Entry::Directory { keys, .. } => Details::Directory { keys: *keys },
        Entry::Key { revision, value, .. } => Details::Key { mod_revision: revision.0, bytes: value.bytes },
    };
    Line { name: Pair::new(name(entry), None), details }
}
