//! `kvctl lock` and `elect`: hold a distributed lock, optionally while running a command, or campaign in an election.

mod job;

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use kv_client::internal::escape::{printable, printable_bytes};
use kv_client::{Client, Lock};
use tokio::process::Command;
use tokio::time::timeout;

use crate::exit::{KeyNotFound, Kind, LockLost, LockTaken};
use crate::format::Format;
use crate::options::Global;
use crate::output;
use crate::signals::Signals;
use crate::value;
use job::Job;

/// The longest grace period between SIGTERM and SIGKILL when `kvctl lock` stops the user's command.
const MAX_KILL_DELAY: Duration = Duration::from_secs(1);

/// How long `kvctl` waits for a lock before it tells the user that it is waiting.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(1);

const DETAILS: &str = "\
kvctl forwards SIGINT and SIGTERM to the command and its descendants, and holds the lock until the command exits. A
second signal kills the command. kvctl returns the command's exit code, or 5 if the lock is lost. Deleting the lock's
key, or overwriting it with put, releases the lock.

If kvctl alone is suspended (SIGSTOP), the lock expires while the command keeps running. To guard against this, pass
the fencing token to every resource that the lock protects. For example, this write succeeds only while the lock is held:
  kvctl txn --if \"modified '$KV_LOCK_KEY' = $KV_LOCK_TOKEN\" --then 'put result 42'";

#[derive(Debug, Args)]
#[command(after_long_help = DETAILS)]
pub(crate) struct LockArgs {
    /// Lock name
    pub(crate) name: OsString,
    /// How long until the lock expires if kvctl dies
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = humantime::parse_duration)]
    ttl: Duration,
    /// Maximum time to wait for the lock before exiting with 4 [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,
    /// Command to run while holding the lock; it is stopped if the lock is lost. The KV_LOCK_KEY and
    /// KV_LOCK_TOKEN environment variables hold the lock's key and fencing token. Without a command, kvctl
    /// holds the lock until interrupted
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(crate) struct ElectArgs {
    /// Election name
    pub(crate) name: OsString,
    /// Campaign with this value and, once elected, lead until interrupted. Omit it to print the current
    /// leader's value
    value: Option<OsString>,
    /// Campaign with the value in this file
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    file: Option<PathBuf>,
    /// How long until another candidate can win if kvctl dies
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = humantime::parse_duration)]
    ttl: Duration,
}

pub(crate) async fn lock(client: &Client, args: LockArgs) -> Result<u8> {
    let mut signals = Signals::exclusive().await.context("cannot install signal handlers")?;
    let lock = tokio::select! {
        biased;
        signal = signals.next() => return Ok(Kind::from(signal).into()),
        lock = acquire(client, &args) => lock?,
    };
    let Some((program, arguments)) = args.command.split_first() else {
        output::message(lock.key().escape_ascii())?;
        return tokio::select! {
            signal = signals.next() => Ok(Kind::from(signal).into()),
            () = lock.lost() => Err(LockLost.into()),
        };
    };
    let mut command = Command::new(program);
    command.args(arguments);
    value::pass_key(&mut command, "KV_LOCK_KEY", lock.key());
    command.env("KV_LOCK_TOKEN", lock.token().to_string());
    let job = Job::start(&mut command).with_context(|| format!("cannot start {}", program.display()))?;
    let code = run_under_lock(&lock, job, &mut signals, MAX_KILL_DELAY.min(args.ttl / 10)).await?;
    tokio::select! {
        _ = signals.next() => {}
        released = lock.release() => if let Err(error) = released {
            let error = error.to_string();
            say!("warning: cannot release the lock, so it stays held until its TTL expires: {}", printable(&error));
        },
    }
    Ok(code)
}

/// Waits for the lock. Prints a message if the wait takes longer than [`WAIT_NOTICE_DELAY`].
async fn acquire(client: &Client, args: &LockArgs) -> Result<Lock> {
    let acquiring = client.try_lock(args.name.as_bytes(), args.ttl, args.wait.unwrap_or(Duration::MAX));
    tokio::pin!(acquiring);
    let result = match timeout(WAIT_NOTICE_DELAY, &mut acquiring).await {
        Ok(result) => result,
        Err(_elapsed) => {
            say!("waiting for the lock {}", printable_bytes(args.name.as_bytes()));
            acquiring.await
        }
    };
    if let Some(lock) = result? {
        return Ok(lock);
    }
    // The wait has timed out, either because the lock is taken or because the cluster is unavailable. This
    // read fails if the cluster is unavailable, so `kvctl` reports the right cause.
    client.winner(args.name.as_bytes()).await?;
    Err(LockTaken.into())
}

/// Waits until the command ends. If the lock is about to expire, stops the command before another machine
/// can get the lock.
async fn run_under_lock(
    lock: &Lock,
    mut job: Job,
    signals: &mut Signals,
    kill_delay: Duration,
) -> Result<u8> {
    tokio::select! {
        code = supervise(&mut job, signals) => return Ok(code?),
        () = lock.lost_within(kill_delay * 3 / 2) => {}
    }
    // Dropping `job` on return sends SIGKILL to any of its processes that have survived SIGTERM.
    drop(timeout(kill_delay, job.terminate()).await);
    Err(LockLost.into())
}

/// Forwards the first signal to the command. Returns an exit code when the command exits, or when a
/// second signal arrives.
async fn supervise(job: &mut Job, signals: &mut Signals) -> io::Result<u8> {
    let first = tokio::select! {
        biased;
        signal = signals.next() => signal,
        status = job.wait() => return status.map(exit_code),
    };
    tokio::select! {
        status = job.forward(first) => status.map(exit_code),
        second = signals.next() => Ok(Kind::from(second).into()),
    }
}

/// Returns the exit code that a shell would report for the command.
fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

pub(crate) async fn elect(client: &Client, global: &Global, args: ElectArgs) -> Result<()> {
    let name = args.name.into_vec();
    let value = match (args.value, args.file) {
        (Some(operand), _) => value::read_operand(global, operand, 0).await?,
        (None, Some(path)) => value::read_file(path).await?,
        (None, None) => return print_winner(client, global, name).await,
    };
    let leadership = client.campaign(&name, value, args.ttl).await?;
    output::message("elected")?;
    leadership.lost().await;
    Err(LockLost.into())
}

async fn print_winner(client: &Client, global: &Global, name: Vec<u8>) -> Result<()> {
    let leader = client.winner(&name).await?.ok_or(KeyNotFound(name))?;
    match Format::or_default(global.output) {
        Format::Json => {
            let pair = crate::jsonl::Pair::new(&leader.key, Some(&leader.value));
            output::json(&mut io::stdout(), &pair)?;
        }
        Format::Table => output::message(printable_bytes(&leader.value))?,
        Format::Raw => {
            io::stdout().write_all(&output::document(&leader.value))?;
            writeln!(io::stdout())?;
        }
    }
    Ok(())
}
