//! `kvctl get`: prints one value, or the keys with a prefix.

use std::io::{self, BufWriter, IsTerminal, Write};

use anyhow::Result;
use clap::{Args, ValueEnum};
use kv_client::command::{MAX_PAGE_KEYS, Order, RangeQuery, SortBy, prefix_end};
use kv_client::{Client, Record};

use crate::exit::KeyNotFound;
use crate::format::{self, Format};
use crate::jsonl::Pair;
use crate::options::{Global, ReadArgs};
use crate::output;
use crate::value::Key;

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// The key
    pub(crate) key: Key,
    /// Print all keys that start with KEY; an empty KEY means all keys
    #[arg(long)]
    prefix: bool,
    /// Maximum number of keys
    #[arg(long, requires = "prefix", value_name = "N")]
    limit: Option<u64>,
    /// Start after this key
    #[arg(long, requires = "prefix", value_name = "KEY")]
    after: Option<Key>,
    /// Sort the keys by this property
    #[arg(
        long,
        requires = "prefix",
        value_name = "PROPERTY",
        default_value = "key",
        conflicts_with = "after"
    )]
    sort_by: Property,
    /// Print the keys in descending order
    #[arg(long, requires = "prefix")]
    descending: bool,
    /// Print only the keys, without values
    #[arg(long, requires = "prefix")]
    keys_only: bool,
    /// Print only the number of keys
    #[arg(long, requires = "prefix", conflicts_with_all = ["limit", "after", "keys_only"])]
    count_only: bool,
    #[command(flatten)]
    read: ReadArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Property {
    Key,
    Version,
    CreateRevision,
    ModRevision,
    Value,
}

impl From<Property> for SortBy {
    fn from(property: Property) -> Self {
        match property {
            Property::Key => Self::Key,
            Property::Version => Self::Version,
            Property::CreateRevision => Self::CreateRevision,
            Property::ModRevision => Self::ModRevision,
            Property::Value => Self::Value,
        }
    }
}

pub(crate) async fn get(client: &Client, global: &Global, args: GetArgs) -> Result<()> {
    let client = client.clone().with_reads(args.read.options(client, global).await?);
    match args.prefix {
        true if args.count_only => Ok(writeln!(io::stdout(), "{}", client.count(args.key.0).await?.value)?),
        true => get_prefix(&client, global, args).await,
        false => get_key(&client, global, args.key.0).await,
    }
}

/// Prints a single value, with a trailing newline on a terminal or in `kvctl shell`.
async fn get_key(client: &Client, global: &Global, key: Vec<u8>) -> Result<()> {
    if Format::or_default(global.output) == Format::Json {
        let (found, stamp) = client.get_stamped(&key).await?.value.ok_or_else(|| KeyNotFound(key.clone()))?;
        let pair = Pair::new(&key, Some(&found.bytes)).with_meta(found.meta).with_stamp(stamp.into());
        return Ok(output::json(&mut io::stdout().lock(), &pair)?);
    }
    let found = client.get(&key).await?.value.ok_or(KeyNotFound(key))?;
    let mut out = io::stdout().lock();
    out.write_all(&output::document(&found.bytes))?;
    if out.is_terminal() || global.shell.is_some() {
        out.write_all(b"\n")?;
    }
    Ok(out.flush()?)
}

async fn get_prefix(client: &Client, global: &Global, args: GetArgs) -> Result<()> {
    let format = Format::or_default(global.output);
    let mut remaining = args.limit.unwrap_or(u64::MAX);
    let Key(prefix) = args.key;
    let query = RangeQuery {
        end: prefix_end(&prefix),
        start: prefix,
        after: args.after.unwrap_or_default().0,
        limit: remaining.min(u64::from(MAX_PAGE_KEYS)) as u32,
        keys_only: args.keys_only,
        order: Order { by: args.sort_by.into(), descending: args.descending },
        ..RangeQuery::default()
    };
    let mut scan = client.scan(query);
    let mut out = BufWriter::new(io::stdout().lock());
    if format == Format::Json {
        let mut scan = scan.stamped();
        while remaining > 0
            && let Some((record, stamp)) = scan.next().await?
        {
            remaining -= 1;
            let value = (!args.keys_only).then_some(&record.value[..]);
            output::json(
                &mut out,
                &Pair::new(&record.key, value).with_meta(record.meta).with_stamp(stamp.into()),
            )?;
        }
        return Ok(out.flush()?);
    }
    let mut rows = Vec::new();
    while remaining > 0
        && let Some(record) = scan.next().await?
    {
        remaining -= 1;
        if format == Format::Table {
            rows.push(row(&record));
        } else {
            write_raw(&mut out, &record, args.keys_only)?;
        }
    }
    if !rows.is_empty() {
        writeln!(out, "{}", format::table(["KEY", "VALUE", "REVISION", "VERSION"], rows))?;
    }
    Ok(out.flush()?)
}

fn row(record: &Record) -> [String; 4] {
    let Record { key, value, meta } = record;
    [format::cell(key), format::cell(value), meta.mod_revision.to_string(), meta.version.to_string()]
}

/// Prints the key and value on one line, separated by a tab.
fn write_raw(out: &mut impl Write, record: &Record, keys_only: bool) -> io::Result<()> {
    out.write_all(&output::key(&record.key))?;
    if !keys_only {
        out.write_all(b"\t")?;
        out.write_all(&output::value(&record.value))?;
    }
    out.write_all(b"\n")
}
