//! `kvctl import`: loads key-value pairs from a file with concurrent puts. The `etcd` submodule implements
//! `--from-etcd`.

mod etcd;
mod etcdctl;
mod lines;
mod spool;
mod window;

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Args, ValueEnum};
use indicatif::ProgressBar;
use kv_client::command::{Limits, MAX_KEY_BYTES, MAX_VALUE_BYTES, Operation, Transaction};
use kv_client::protocol::Refusal;
use kv_client::{Cause, Client, Problem};
use raft_net::internal::shown_path;
use tokio::fs::File;
use tokio::sync::mpsc::Receiver;
use tokio::task::JoinSet;

use crate::options::Global;
use crate::{exit, output, progress, value};
pub(crate) use etcd::{EtcdArgs, follow};
use lines::PairReader;
use spool::Spool;
use window::ByteWindow;

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// File with one {"key":"..","value":".."} per line, or - for standard input. Use key_b64 or value_b64
    /// for base64
    ///
    /// The whole input is checked before the first write. Each line then becomes a put. Lines for the same key
    /// are applied in order, and the rest in parallel. Keys with a lease are skipped, because their copies
    /// would never expire. An interrupted import is safe to rerun. The output of kvctl get -o json is also
    /// accepted, but its revisions and versions are ignored.
    #[arg(required_unless_present = "from_etcd")]
    file: Option<PathBuf>,
    /// Input format
    #[arg(long, value_enum, default_value = "jsonl", conflicts_with = "from_etcd")]
    format: InputFormat,
    /// Store lines with the fields of etcdctl's pairs as text, instead of refusing them
    #[arg(long, conflicts_with_all = ["from_etcd", "format"])]
    literal: bool,
    #[command(flatten)]
    pub(crate) etcd: EtcdArgs,
    /// Maximum number of concurrent puts
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..=1024))]
    window: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum InputFormat {
    /// One key-value pair per line, as written by kvctl export
    Jsonl,
    /// The output of etcdctl get -w json, in base64. Revisions are ignored
    Etcdctl,
}

impl InputFormat {
    /// What [`Pair::number`] counts.
    const fn unit(self) -> &'static str {
        match self {
            Self::Jsonl => "line",
            Self::Etcdctl => "pair",
        }
    }
}

struct Pair {
    /// The position in the input, starting from 1.
    number: u64,
    key: Vec<u8>,
    value: Vec<u8>,
    is_leased: bool,
}

impl Pair {
    const fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }

    /// Whether the pair needs `Client::wide_transaction`. The etcd API allows larger keys and values than `Client::put`.
    const fn is_wide(&self) -> bool {
        self.key.len() > MAX_KEY_BYTES || self.value.len() > MAX_VALUE_BYTES
    }
}

enum Input {
    Lines(PairReader),
    Etcdctl(Receiver<Result<Pair>>),
    Spool(Spool),
}

impl Input {
    async fn open(global: &Global, path: &Path, args: &ImportArgs) -> Result<Self> {
        let ImportArgs { format, literal, .. } = *args;
        if path == Path::new("-") {
            value::check_stdin(global)?;
            return Ok(match format {
                InputFormat::Jsonl => Self::Lines(PairReader::new(Box::new(tokio::io::stdin()), literal)),
                InputFormat::Etcdctl => Self::Etcdctl(etcdctl::stream_pairs(std::io::stdin())),
            });
        }
        let file = File::open(path)
            .await
            .with_context(|| format!("cannot open the input file {}", shown_path(path).display()))?;
        Ok(match format {
            InputFormat::Jsonl => Self::Lines(PairReader::new(Box::new(file), literal)),
            InputFormat::Etcdctl => Self::Etcdctl(etcdctl::stream_pairs(file.into_std().await)),
        })
    }

    async fn next(&mut self) -> Result<Option<Pair>> {
        match self {
            Self::Lines(pairs) => pairs.next().await,
            Self::Etcdctl(pairs) => pairs.recv().await.transpose(),
            Self::Spool(spool) => spool.pop(),
        }
    }
}

pub(crate) async fn import(client: &Client, global: &Global, args: ImportArgs) -> Result<()> {
    let started = Instant::now();
    let path = args.file.as_deref().unwrap_or(Path::new(""));
    let input = Input::open(global, path, &args).await?;
    let is_rereadable = path != Path::new("-") && path.is_file();
    let mut spool = (!is_rereadable).then(Spool::new);
    let totals = check(client, input, &args, spool.as_mut()).await.context("nothing was imported")?;
    let mut input = match spool {
        Some(spool) => Input::Spool(spool),
        None => Input::open(global, path, &args).await?,
    };
    let mut import = Import {
        client,
        bar: progress::bytes(Some(totals.bytes)),
        puts: JoinSet::new(),
        in_flight_keys: HashSet::new(),
        byte_window: ByteWindow::new(),
        imported: 0,
        bytes: 0,
        first_error: None,
    };
    let result = import.run(&mut input, &args).await;
    import.bar.finish_and_clear();
    let summary = import.summary(started.elapsed());
    if let Err(error) = result {
        let remedy = if exit::is_timeout(&error) { "run it" } else { "fix the cause, then run it" };
        return Err(error.context(format!("import stopped early: {summary}; {remedy} again to continue")));
    }
    output::message(summary)?;
    if totals.leased > 0 {
        say!("skipped {} keys that have a lease, because their copies would never expire", totals.leased);
    }
    Ok(())
}

#[derive(Default)]
struct Totals {
    /// The size of the keys and values to write.
    bytes: u64,
    leased: u64,
}

/// Reads the whole input, so that bad input is refused before the first write. Copies the pairs to write to `spool`.
async fn check(
    client: &Client,
    mut input: Input,
    args: &ImportArgs,
    mut spool: Option<&mut Spool>,
) -> Result<Totals> {
    let unit = args.format.unit();
    let mut totals = Totals::default();
    let mut widest: Option<Pair> = None;
    while let Some(pair) = input.next().await? {
        if pair.is_leased {
            totals.leased += 1;
            continue;
        }
        check_lengths(&pair).with_context(|| format!("{unit} {}", pair.number))?;
        totals.bytes += pair.bytes() as u64;
        if let Some(spool) = &mut spool {
            spool.push(&pair)?;
        }
        if pair.is_wide() && widest.as_ref().is_none_or(|widest| pair.bytes() > widest.bytes()) {
            widest = Some(pair);
        }
    }
    if let Some(pair) = &widest {
        check_cluster_limit(client, pair).await.with_context(|| format!("{unit} {}", pair.number))?;
    }
    Ok(totals)
}

/// Only the cluster knows its size limit. It checks both branches of a transaction, so the put need not run.
async fn check_cluster_limit(client: &Client, pair: &Pair) -> Result<()> {
    let probe = Transaction::default().or_else(Operation::put(&pair.key, &pair.value));
    let result = client.wide_transaction(probe).await;
    if let Err(kv_client::Error::NotApplied(Cause::Refused(refused))) = &result
        && let Problem::Refused(reason @ Refusal::BadRequest(_)) = &refused.problem
    {
        bail!("{reason}: shorten the value, or raise kvd's --max-request-bytes");
    }
    Ok(result.map(drop)?)
}

fn check_lengths(Pair { key, value, .. }: &Pair) -> Result<()> {
    let Limits { key_bytes, value_bytes, .. } = Limits::WIDE;
    ensure!(
        (1..=key_bytes).contains(&key.len()),
        "the key is {} bytes (expected 1 to {key_bytes}): change or remove it",
        key.len()
    );
    ensure!(
        value.len() <= value_bytes,
        "the value is {} bytes (expected at most {value_bytes}): shorten or remove it",
        value.len()
    );
    Ok(())
}

async fn put(client: &Client, pair: &Pair) -> Result<(), kv_client::Error> {
    if pair.is_wide() {
        return client
            .wide_transaction(Transaction::of(Operation::put(&pair.key, &pair.value)))
            .await
            .map(drop);
    }
    client.put(&pair.key, &pair.value).await.map(drop)
}

struct PutOutcome {
    pair: Pair,
    latency: Duration,
    result: Result<(), kv_client::Error>,
}

struct Import<'a> {
    client: &'a Client,
    bar: ProgressBar,
    puts: JoinSet<PutOutcome>,
    in_flight_keys: HashSet<Vec<u8>>,
    byte_window: ByteWindow,
    imported: u64,
    bytes: u64,
    /// The earliest line whose put failed, and its error.
    first_error: Option<(u64, kv_client::Error)>,
}

impl Import<'_> {
    /// Reads lines and writes their keys until the end of the input or the first error. Then waits
    /// for all puts in flight.
    async fn run(&mut self, input: &mut Input, args: &ImportArgs) -> Result<()> {
        let mut read_result = Ok(());
        while self.first_error.is_none() {
            match input.next().await {
                Ok(Some(pair)) if pair.is_leased => {}
                Ok(Some(pair)) => self.put(pair, usize::from(args.window)).await,
                Ok(None) => break,
                Err(error) => {
                    read_result = Err(error);
                    break;
                }
            }
        }
        while self.finish_one().await {}
        match self.first_error.take() {
            Some((number, error)) => Err(anyhow!(error).context(format!("{} {number}", args.format.unit()))),
            None => read_result,
        }
    }

    /// Starts a put. First waits until the number and the size of the puts in flight are below their limits, and no put
    /// of the same key is in flight.
    async fn put(&mut self, pair: Pair, window: usize) {
        while self.puts.len() >= window
            || self.byte_window.is_full()
            || self.in_flight_keys.contains(&pair.key)
        {
            self.finish_one().await;
        }
        // Stop after the first failure. If the cluster is down, another put would only time out and delay the exit.
        if self.first_error.is_some() {
            return;
        }
        self.in_flight_keys.insert(pair.key.clone());
        self.byte_window.start(pair.bytes());
        let client = self.client.clone();
        self.puts.spawn(async move {
            let started = Instant::now();
            let result = put(&client, &pair).await;
            PutOutcome { pair, latency: started.elapsed(), result }
        });
    }

    /// Waits for one put to finish. Returns false if none is in flight.
    async fn finish_one(&mut self) -> bool {
        let Some(joined) = self.puts.join_next().await else { return false };
        let PutOutcome { pair, latency, result } = joined.expect("a put neither panics nor is aborted");
        self.in_flight_keys.remove(&pair.key);
        self.byte_window.finish(pair.bytes(), latency);
        match result {
            Ok(()) => {
                self.imported += 1;
                self.bytes += pair.bytes() as u64;
                self.bar.set_position(self.bytes);
                self.bar.set_message(format!("{} keys", self.imported));
            }
            Err(error) if self.first_error.as_ref().is_none_or(|(number, _)| pair.number < *number) => {
                self.first_error = Some((pair.number, error));
            }
            Err(_later) => {}
        }
        true
    }

    fn summary(&self, elapsed: Duration) -> String {
        let (keys, megabytes) = (self.imported, self.bytes as f64 / 1e6);
        format!("imported {keys} keys ({megabytes:.1} MB) in {:.2} s", elapsed.as_secs_f64())
    }
}
