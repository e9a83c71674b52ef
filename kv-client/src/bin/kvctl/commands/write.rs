//! The commands `put`, `del`, `append`, `incr` and `cas`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use kv_client::command::{Comparison, KeyRange, Keys, Operation, Put, Target, Transaction, prefix_end};
use kv_client::internal::undo;
use kv_client::{Client, Error, Expect, Response};

use crate::exit::{ConditionsFailed, KeyNotFound, Usage};
use crate::format::Format;
use crate::options::Global;
use crate::output;
use crate::value::{self, Key, ValueArgs};

#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    /// The key
    pub(crate) key: Key,
    #[command(flatten)]
    value: ValueArgs,
    /// Set the key only if it does not exist
    #[arg(long, conflicts_with = "if_revision")]
    if_absent: bool,
    /// Set the key only if it was last modified at this revision
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
    /// Attach the key to this lease, so that it is deleted when the lease expires or is revoked
    #[arg(long, value_name = "ID", value_parser = crate::commands::lease::parse_lease_id, conflicts_with_all = ["if_absent", "if_revision"])]
    lease: Option<u64>,
    /// Expire the key after this TTL by attaching it to a new lease (10s, 1m, or a number of seconds)
    #[arg(long, value_name = "TIME", value_parser = crate::commands::lease::parse_ttl, conflicts_with = "lease")]
    ttl: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct DelArgs {
    /// The key
    #[arg(required_unless_present = "all")]
    pub(crate) key: Option<Key>,
    /// Delete all keys that start with KEY
    #[arg(long, conflicts_with = "if_revision")]
    pub(crate) prefix: bool,
    /// Delete every key in the store
    #[arg(long, conflicts_with_all = ["key", "prefix", "if_revision"])]
    pub(crate) all: bool,
    /// Delete the key only if it was last modified at this revision
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct AppendArgs {
    /// The key
    pub(crate) key: Key,
    #[command(flatten)]
    value: ValueArgs,
}

#[derive(Debug, Args)]
pub(crate) struct IncrArgs {
    /// The key
    pub(crate) key: Key,
    /// Number to add
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
}

#[derive(Debug, Args)]
#[command(
    override_usage = "kvctl cas [OPTIONS] <KEY> <OLD> <NEW>\n       kvctl cas [OPTIONS] <KEY> --absent <NEW>"
)]
pub(crate) struct CasArgs {
    /// The key
    pub(crate) key: Key,
    /// The expected old value and the new value; with --absent, only the new value
    #[arg(num_args = 1..=2, value_names = ["OLD", "NEW"])]
    values: Vec<OsString>,
    /// Read the new value from this file
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Set the key only if it does not exist
    #[arg(long)]
    absent: bool,
}

pub(crate) async fn put(client: &Client, global: &Global, args: PutArgs) -> Result<()> {
    let Key(key) = args.key;
    let value = args.value.read(global).await?;
    let with_lease = |lease| {
        let put = Put { key: &key, value: Some(&value), lease: Some(lease), previous: false };
        Transaction::of(Operation::Put(put))
    };
    if let Some(lease) = args.lease {
        return print(global.output, &client.transaction(with_lease(lease)).await?, None);
    }
    if let Some(ttl) = args.ttl {
        let lease = client.grant_lease(0, ttl).await?.value;
        let mut transaction = with_lease(lease);
        let revision = if args.if_absent { Some(0) } else { args.if_revision };
        transaction
            .compare
            .extend(revision.map(|revision| Comparison::equal(&key, Target::ModRevision(revision))));
        let error = match client.transaction(transaction).await {
            Ok(response) if response.value.succeeded => return print(global.output, &response, None),
            Ok(_) => ConditionsFailed.into(),
            Err(error @ (Error::NotApplied(_) | Error::Rejected(_))) => error.into(),
            Err(possibly_applied) => return Err(possibly_applied.into()),
        };
        // Revoke the unused lease. If this fails, it will expire anyway.
        drop(client.clone().with_deadline(global.grace()).revoke_lease(lease).await);
        return Err(error);
    }
    let expect = if args.if_absent { Expect::Absent } else { at_revision(args.if_revision) };
    let response = client.put_if(&key, &value, expect).await?;
    print(global.output, &response, None)
}

pub(crate) async fn del(client: &Client, global: &Global, args: DelArgs) -> Result<()> {
    let output = global.output;
    let key = value::key_to_change(args.key)?;
    if args.prefix || args.all {
        let range = KeyRange { start: &key, end: &prefix_end(&key) };
        let response = client.delete_range(Keys::Range(range)).await?;
        print(output, &response, Some(("deleted", response.value.into())))?;
        if response.value > 0
            && io::stdout().is_terminal()
            && let Some(undo) = undo::command(&key, true, response.revision)
        {
            say!("to undo it: {}", global.with_connection(&undo));
        }
        return Ok(());
    }
    let response = client.delete_if(&key, at_revision(args.if_revision)).await?;
    if !response.value {
        return Err(KeyNotFound(key).into());
    }
    print(output, &response, None)
}

pub(crate) async fn append(client: &Client, global: &Global, args: AppendArgs) -> Result<()> {
    let Key(key) = args.key;
    let value = args.value.read(global).await?;
    let response = client.append(&key, &value).await?;
    print(global.output, &response, Some(("length", response.value.into())))
}

pub(crate) async fn incr(client: &Client, output: Option<Format>, args: IncrArgs) -> Result<()> {
    let response = client.increment(&args.key.0, args.by).await?;
    print(output, &response, Some(("value", response.value.into())))
}

pub(crate) async fn cas(client: &Client, global: &Global, args: CasArgs) -> Result<()> {
    let expected_operands = usize::from(!args.absent) + usize::from(args.file.is_none());
    if args.values.len() != expected_operands {
        return Err(
            Usage("cas takes the key, the old value (or --absent) and the new value (or --file)").into()
        );
    }
    if args.values == ["-", "-"] && global.literal_operands == 0 {
        return Err(Usage("cas: only one of the two values can be on standard input").into());
    }
    let mut values = Vec::new();
    for (index, operand) in args.values.into_iter().enumerate() {
        values.push(value::read_operand(global, operand, expected_operands - 1 - index).await?);
    }
    if let Some(path) = args.file {
        values.push(value::read_file(path).await?);
    }
    let new = values.pop().expect("the new value is an operand or a file");
    let old = values.pop();
    let Key(key) = args.key;
    let response = client.compare_and_swap(&key, old.as_deref(), &new).await?;
    print(global.output, &response, None)
}

pub(crate) async fn compact(client: &Client, output: Option<Format>, revision: u64) -> Result<()> {
    print(output, &client.compact(revision).await?, None)
}

fn at_revision(revision: Option<u64>) -> Expect {
    revision.map_or(Expect::Anything, Expect::ModRevision)
}

/// Prints the result of a write. `result_field` holds a JSON field name and the number that the write returns, such
/// as the new length after an append. If `result_field` is `None`, the table format prints the new revision.
fn print<T>(
    output: Option<Format>,
    response: &Response<T>,
    result_field: Option<(&'static str, serde_json::Value)>,
) -> Result<()> {
    let mut out = io::stdout().lock();
    match (Format::or_default(output), result_field) {
        (Format::Json, result_field) => {
            let numbers =
                [("revision", response.revision), ("term", response.term), ("index", response.index)];
            let numbers = numbers.map(|(name, number)| (name, number.into()));
            let fields: BTreeMap<_, _> = result_field.into_iter().chain(numbers).collect();
            output::json(&mut out, &fields)?;
        }
        (_, Some((_, number))) => writeln!(out, "{number}")?,
        (Format::Table, None) => writeln!(out, "revision {}", response.revision)?,
        (Format::Raw, None) => {}
    }
    Ok(())
}
