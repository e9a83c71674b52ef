//! `kvctl watch`: prints changes as they happen, or runs a shell command for each change.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::pin::pin;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use clap::Args;
use kv_client::command::KeyMeta;
use kv_client::internal::escape::printable;
use kv_client::{Change, Client, Stamp, Stamped, Update, Watch};
use serde::Serialize;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::exit::Usage;
use crate::format::{self, Format};
use crate::jsonl::{Pair, StampFields};
use crate::output;
use crate::value::{Key, pass_key};

/// The maximum length of a value in `KV_VALUE`. Linux refuses environment variables of 128 KiB or more.
const MAX_ENV_VALUE_BYTES: usize = 100_000;

/// How many bytes of changes may wait for a slow `--exec` command. Later changes wait in the store's history.
const MAX_BACKLOG_BYTES: usize = 64 << 20;

#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// The key
    pub(crate) key: Key,
    /// Watch all keys that start with KEY; an empty KEY means all keys
    #[arg(long)]
    prefix: bool,
    /// Start watching at this revision, inclusive [default: the next revision]
    #[arg(long = "rev", value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    revision: u64,
    /// Report only puts
    #[arg(long, conflicts_with = "only_deletes")]
    only_puts: bool,
    /// Report only deletions
    #[arg(long)]
    only_deletes: bool,
    /// Shell command to run for each change; the watch continues if it fails. The command receives the
    /// environment variables KV_EVENT (put or delete), KV_KEY, KV_VALUE, KV_REVISION, KV_CHANGED_AT and
    /// KV_CHANGED_BY, and the value on standard input. The watch ends with an error at a value that KV_VALUE cannot hold: one above 100 kB, or
    /// with a NUL byte. KV_KEY shows NUL bytes as \0; KV_KEY_B64 holds the exact key in base64
    #[arg(long, value_name = "COMMAND")]
    exec: Option<OsString>,
    /// Pass the value only on standard input, which takes any value, and not in KV_VALUE
    #[arg(long, requires = "exec")]
    stdin_only: bool,
}

/// A change as JSON.
#[derive(Serialize)]
struct Event<'a> {
    event: &'static str,
    revision: u64,
    #[serde(flatten)]
    pair: Pair<'a>,
    #[serde(flatten)]
    meta: Option<Meta>,
    #[serde(flatten)]
    stamp: &'a StampFields,
}

/// The metadata of a changed key. `mod_revision` is left out, because it equals `Event::revision`.
#[derive(Serialize)]
struct Meta {
    create_revision: u64,
    version: u64,
    lease: u64,
}

impl From<KeyMeta> for Meta {
    fn from(KeyMeta { create_revision, version, lease, .. }: KeyMeta) -> Self {
        Self { create_revision, version, lease }
    }
}

/// Prints changes until the program is interrupted.
pub(crate) async fn watch(client: &Client, output: Option<Format>, args: WatchArgs) -> Result<()> {
    let format = Format::or_default(output);
    let Key(key) = args.key;
    if key.is_empty() && !args.prefix {
        return Err(Usage("the key is empty: add --prefix to watch all keys").into());
    }
    let watch = if args.prefix { client.watch_prefix(key) } else { client.watch(key) };
    let mut watch = watch.since(args.revision);
    if args.only_puts {
        watch = watch.only_puts();
    } else if args.only_deletes {
        watch = watch.only_deletes();
    }
    let mut watch = watch.stamped();
    if let Some(command) = args.exec {
        if args.stdin_only && expands_unset_value(&command.to_string_lossy()) {
            return Err(
                Usage("--stdin-only leaves KV_VALUE unset: read the value from standard input").into()
            );
        }
        return Exec { command, stdin_only: args.stdin_only }.follow(watch).await;
    }
    loop {
        let (update, stamp) = watch.next().await?;
        let stamp = StampFields::from(stamp);
        for change in &update.changes {
            print(format, update.revision, &stamp, change)?;
        }
        io::stdout().flush()?;
    }
}

const fn event(change: &Change) -> &'static str {
    if change.new.is_some() { "put" } else { "delete" }
}

fn print(format: Format, revision: u64, stamp: &StampFields, change: &Change) -> Result<()> {
    let mut out = io::stdout().lock();
    let (event, key) = (event(change), &change.key);
    let value = change.new.as_ref().map(|new| &new.bytes[..]);
    match format {
        Format::Json => {
            let meta = change.new.as_ref().map(|new| new.meta.into());
            output::json(&mut out, &Event { event, revision, pair: Pair::new(key, value), meta, stamp })?;
        }
        Format::Table => {
            let value = value.map(format::cell).unwrap_or_default();
            let user = printable(stamp.user_text());
            writeln!(out, "{}  {user}  {event:<6}  {}  {value}", stamp.time_text(), format::cell(key))?;
        }
        Format::Raw => {
            write!(out, "{event}\t")?;
            out.write_all(&output::key(key))?;
            if let Some(value) = value {
                out.write_all(b"\t")?;
                out.write_all(&output::value(value))?;
            }
            out.write_all(b"\n")?;
        }
    }
    Ok(())
}

/// The command of `--exec`.
struct Exec {
    command: OsString,
    stdin_only: bool,
}

impl Exec {
    /// Runs the command for each change. Keeps polling meanwhile, because a node lets only a waiting poll pass a
    /// compaction of other keys' changes.
    async fn follow(&self, mut watch: Stamped<Watch>) -> Result<()> {
        let mut backlog = VecDeque::new();
        let mut backlog_bytes = 0;
        loop {
            if backlog.is_empty() {
                let update = watch.next().await?;
                backlog_bytes = size(&update);
                backlog.push_back(Ok(update));
            }
            let update = backlog.pop_front().expect("the backlog was just filled")?;
            backlog_bytes -= size(&update);
            let mut running = pin!(self.run_all(&update));
            loop {
                let should_poll =
                    backlog_bytes < MAX_BACKLOG_BYTES && backlog.back().is_none_or(Result::is_ok);
                tokio::select! {
                    result = &mut running => break result?,
                    next = watch.next(), if should_poll => {
                        backlog_bytes += next.as_ref().map_or(0, size);
                        backlog.push_back(next);
                    }
                }
            }
        }
    }

    async fn run_all(&self, (update, stamp): &(Update, Stamp)) -> Result<()> {
        let stamp = StampFields::from(stamp.clone());
        for change in &update.changes {
            self.run(update.revision, &stamp, change).await?;
        }
        Ok(())
    }

    async fn run(&self, revision: u64, stamp: &StampFields, change: &Change) -> Result<()> {
        let value = value_of(change);
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(&self.command).kill_on_drop(true);
        shell.env("KV_EVENT", event(change)).env("KV_REVISION", revision.to_string());
        shell.env("KV_CHANGED_AT", stamp.time.as_deref().unwrap_or_default());
        shell.env("KV_CHANGED_BY", &*printable(stamp.user.as_deref().unwrap_or_default()));
        pass_key(&mut shell, "KV_KEY", &change.key);
        shell.env_remove("KV_VALUE").stdin(Stdio::piped());
        if !self.stdin_only {
            ensure!(
                value.len() <= MAX_ENV_VALUE_BYTES && !value.contains(&0),
                "the command was not run for revision {revision}, because the value of \"{}\" exceeds 100 kB or has \
                 a NUL byte, so KV_VALUE cannot hold it: read the value from standard input, and continue with \
                 --stdin-only --rev {revision}",
                change.key.escape_ascii()
            );
            shell.env("KV_VALUE", OsStr::from_bytes(value));
        }
        let mut shell = shell.spawn().context("cannot start sh")?;
        let mut input = shell.stdin.take().expect("stdin is piped");
        let status = tokio::select! {
            status = shell.wait() => status?,
            // Write errors are ignored, because the command does not have to read its input.
            _ = async move { input.write_all(value).await } => shell.wait().await?,
        };
        if !status.success() {
            say!("warning: the command failed for revision {revision}: {status}");
        }
        Ok(())
    }
}

/// Whether every mention of `KV_VALUE` is a plain expansion, so that nothing sets it or gives it a default.
fn expands_unset_value(command: &str) -> bool {
    let command = command.replace("${KV_VALUE}", "$KV_VALUE ").replace('$', " $");
    let words =
        command.split(|character: char| !(character.is_alphanumeric() || matches!(character, '_' | '$')));
    words.clone().any(|word| word == "$KV_VALUE") && words.clone().all(|word| word != "KV_VALUE")
}

fn value_of(change: &Change) -> &[u8] {
    change.new.as_ref().map_or(&[], |new| &new.bytes)
}

/// The approximate memory use of an update.
fn size((update, _): &(Update, Stamp)) -> usize {
    update.changes.iter().map(|change| size_of::<Change>() + change.key.len() + value_of(change).len()).sum()
}
