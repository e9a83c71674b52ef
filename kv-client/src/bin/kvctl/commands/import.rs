//! `kvctl import`: loads key-value pairs from a file with concurrent puts. The `etcd` submodule implements
//! `--from-etcd`.

mod etcd;
mod etcdctl;
mod window;

use std::collections::{HashSet, VecDeque};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use clap::{Args, ValueEnum};
use indicatif::ProgressBar;
use kv_client::Client;
use kv_client::command::{Comparison, MAX_KEY_BYTES, MAX_VALUE_BYTES, Operation, Transaction};
use kv_client::input::text::checked;
use tokio::fs::File;
use tokio::io::{AsyncBufRead, AsyncRead, BufReader};
use tokio::sync::mpsc::Receiver;
use tokio::task::JoinSet;

use crate::lines::Lines;
use crate::options::Global;
use crate::{jsonl, output, progress, value};
pub(crate) use etcd::{EtcdArgs, follow};
use etcdctl::Pair;
use window::ByteWindow;

/// The maximum line length. Fits the largest value even if JSON escaping expands every byte to six.
const MAX_LINE_BYTES: usize = 64 << 20;

const READ_BUFFER_BYTES: usize = 256 * 1024;

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// File with one {"key":"..","value":".."} per line, or - for standard input. Use key_b64 or value_b64
    /// for base64
    ///
    /// Each line becomes a put. Lines for the same key are applied in order, and the rest in parallel. An
    /// interrupted import is safe to rerun. The output of kvctl get -o json is also accepted, but its
    /// revisions, versions and leases are ignored.
    #[arg(required_unless_present = "from_etcd")]
    file: Option<PathBuf>,
    /// Input format
    #[arg(long, value_enum, default_value = "jsonl", conflicts_with = "from_etcd")]
    format: InputFormat,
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
    /// The output of etcdctl get -w json, in base64. Revisions and leases are ignored
    Etcdctl,
}

enum Input {
    Lines(PairReader<BufReader<Box<dyn AsyncRead + Unpin>>>),
    Etcdctl { pairs: Receiver<Result<Pair>>, number: u64 },
}

impl Input {
    /// Opens the input, and returns its size for the progress bar if known.
    async fn open(global: &Global, path: &Path, format: InputFormat) -> Result<(Self, Option<u64>)> {
        let name = || path.display().to_string();
        let file = if path == Path::new("-") {
            value::check_stdin(global)?;
            None
        } else {
            Some(File::open(path).await.with_context(name)?)
        };
        if format == InputFormat::Etcdctl {
            let pairs = match file {
                Some(file) => etcdctl::stream_pairs(file.into_std().await),
                None => etcdctl::stream_pairs(std::io::stdin()),
            };
            return Ok((Self::Etcdctl { pairs, number: 0 }, None));
        }
        let (input, total): (Box<dyn AsyncRead + Unpin>, _) = match file {
            Some(file) => {
                let meta = file.metadata().await.with_context(name)?;
                (Box::new(file), meta.is_file().then_some(meta.len()))
            }
            None => (Box::new(tokio::io::stdin()), None),
        };
        let lines = Lines::new(BufReader::with_capacity(READ_BUFFER_BYTES, input));
        Ok((
            Self::Lines(PairReader { lines, parsed: VecDeque::new(), number: 0, is_all_base64: true }),
            total,
        ))
    }

    /// Returns the next pair with its position: a line number, or an ordinal in etcdctl's output.
    async fn next(&mut self) -> Result<Option<(u64, Pair)>> {
        match self {
            Self::Lines(pairs) => {
                Ok(pairs.next().await?.map(|(key, value)| (pairs.number, (key, Some(value)))))
            }
            Self::Etcdctl { pairs, number } => {
                *number += 1;
                Ok(pairs.recv().await.transpose()?.map(|pair| (*number, pair)))
            }
        }
    }
}

pub(crate) async fn import(client: &Client, global: &Global, args: ImportArgs) -> Result<()> {
    let file = args.file.unwrap_or_default();
    let (mut input, total) = Input::open(global, &file, args.format).await?;
    let mut import = Import {
        client,
        bar: progress::bytes(total),
        puts: JoinSet::new(),
        in_flight_keys: HashSet::new(),
        byte_window: ByteWindow::new(),
        imported: 0,
        bytes: 0,
        first_error: None,
    };
    let started = Instant::now();
    let result = import.run(&mut input, usize::from(args.window)).await;
    import.bar.finish_and_clear();
    let summary = import.summary(started.elapsed());
    if let Err(error) = result {
        let outcome = if error.is::<kv_client::Error>() {
            format!("import stopped early: {summary}; run it again to continue")
        } else if import.imported == 0 {
            "cannot read the input, so nothing was imported (kvctl import --help lists the formats)"
                .to_owned()
        } else {
            format!("import stopped early: {summary}; fix the input, then run it again to continue")
        };
        bail!(error.context(outcome));
    }
    output::message(summary)?;
    if matches!(input, Input::Lines(PairReader { is_all_base64: true, .. })) && import.imported > 0 {
        say!(
            "hint: all keys and values look like base64, but were stored without decoding. To import the output \
             of etcdctl get -w json, use --format etcdctl. To import base64 from JSON lines, use the fields \
             key_b64 and value_b64"
        );
    }
    Ok(())
}

/// Writes a key. The etcd API allows larger keys and values than `Client::put`, so oversized pairs are sent with
/// `Client::wide_transaction`.
async fn put(client: &Client, key: &[u8], value: &[u8]) -> Result<(), kv_client::Error> {
    if key.len() <= MAX_KEY_BYTES && value.len() <= MAX_VALUE_BYTES {
        return client.put(key, value).await.map(drop);
    }
    client.wide_transaction(Transaction::of(Operation::put(key, value))).await.map(drop)
}

/// Creates a key with an empty value. Returns false if the key exists.
async fn create(client: &Client, key: &[u8]) -> Result<bool, kv_client::Error> {
    let mut transaction = Transaction::of(Operation::put(key, b""));
    transaction.compare.push(Comparison::absent(key));
    let response = if key.len() <= MAX_KEY_BYTES {
        client.transaction(transaction).await?
    } else {
        client.wide_transaction(transaction).await?
    };
    Ok(response.value.succeeded)
}

struct PutOutcome {
    line: u64,
    key: Vec<u8>,
    value_bytes: usize,
    latency: Duration,
    /// Whether the key was written.
    result: Result<bool, kv_client::Error>,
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
    async fn run(&mut self, input: &mut Input, window: usize) -> Result<()> {
        let mut read_result = Ok(());
        while self.first_error.is_none() {
            match input.next().await {
                Ok(Some((number, (key, value)))) => self.put(number, key, value, window).await,
                Ok(None) => break,
                Err(error) => {
                    read_result = Err(error);
                    break;
                }
            }
            self.bar.set_position(match input {
                Input::Lines(pairs) => pairs.lines.bytes_read,
                Input::Etcdctl { .. } => self.bytes,
            });
        }
        while self.finish_one().await {}
        match self.first_error.take() {
            Some((number, error)) => {
                let unit = if matches!(input, Input::Lines(_)) { "line" } else { "pair" };
                Err(anyhow!(error).context(format!("{unit} {number}")))
            }
            None => read_result,
        }
    }

    /// Starts a put. First waits until the number and the size of the puts in flight are below their limits, and no put
    /// of the same key is in flight. If `value` is `None`, the key is written only if it does not exist yet.
    async fn put(&mut self, line: u64, key: Vec<u8>, value: Option<Vec<u8>>, window: usize) {
        while self.puts.len() >= window || self.byte_window.is_full() || self.in_flight_keys.contains(&key) {
            self.finish_one().await;
        }
        // Stop after the first failure. If the cluster is down, another put would only time out and delay the exit.
        if self.first_error.is_some() {
            return;
        }
        self.in_flight_keys.insert(key.clone());
        let value_bytes = value.as_ref().map_or(0, Vec::len);
        self.byte_window.start(key.len() + value_bytes);
        let client = self.client.clone();
        self.puts.spawn(async move {
            let started = Instant::now();
            let result = match value {
                Some(value) => put(&client, &key, &value).await.map(|()| true),
                None => create(&client, &key).await,
            };
            PutOutcome { line, key, value_bytes, latency: started.elapsed(), result }
        });
    }

    /// Waits for one put to finish. Returns false if none is in flight.
    async fn finish_one(&mut self) -> bool {
        let Some(joined) = self.puts.join_next().await else { return false };
        let put = joined.expect("a put neither panics nor is aborted");
        self.in_flight_keys.remove(&put.key);
        self.byte_window.finish(put.key.len() + put.value_bytes, put.latency);
        match put.result {
            Ok(true) => {
                self.imported += 1;
                self.bytes += (put.key.len() + put.value_bytes) as u64;
                self.bar.set_message(format!("{} keys", self.imported));
            }
            Err(error) if self.first_error.as_ref().is_none_or(|(line, _)| put.line < *line) => {
                self.first_error = Some((put.line, error));
            }
            Ok(false) | Err(_) => {}
        }
        true
    }

    fn summary(&self, elapsed: Duration) -> String {
        let (keys, megabytes) = (self.imported, self.bytes as f64 / 1e6);
        format!("imported {keys} keys ({megabytes:.1} MB) in {:.2} s", elapsed.as_secs_f64())
    }
}

/// Reads key-value pairs from the input, skipping empty lines.
struct PairReader<R> {
    lines: Lines<R>,
    /// The remaining keys and values of the current line.
    parsed: VecDeque<(Vec<u8>, Vec<u8>)>,
    /// The number of the current line, starting from 1.
    number: u64,
    is_all_base64: bool,
}

impl<R: AsyncBufRead + Unpin> PairReader<R> {
    async fn next(&mut self) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
        while self.parsed.is_empty() {
            self.number += 1;
            let number = self.number;
            if !self.read_line().await.with_context(|| format!("line {number}"))? {
                break;
            }
        }
        Ok(self.parsed.pop_front())
    }

    /// Parses the next line. Returns false at the end of the input.
    async fn read_line(&mut self) -> Result<bool> {
        let line = self.lines.next(MAX_LINE_BYTES).await?;
        ensure!(
            line.len() <= MAX_LINE_BYTES,
            "the line is longer than {MAX_LINE_BYTES} bytes, too long for a valid key-value pair"
        );
        let mut rest = line;
        while let Some(pair) = jsonl::parse_next(&mut rest) {
            let (key, value) = pair.map_err(|error| explain_parse_error(line, error))?;
            let is_base64 = |bytes| BASE64_STANDARD.decode(bytes).is_ok();
            self.is_all_base64 = self.is_all_base64 && is_base64(&key) && is_base64(&value);
            self.parsed.push_back((key, value));
        }
        Ok(!line.is_empty())
    }
}

/// Replaces a parse error with a more helpful one if the input has the wrong encoding or JSON layout.
fn explain_parse_error(line: &[u8], error: jsonl::LineError) -> anyhow::Error {
    match checked(line).map(str::trim) {
        Err(encoding) => encoding.into(),
        Ok(text) if text.starts_with('[') => {
            anyhow!(
                "expected one key-value pair per line, but the input is a JSON array: convert it with jq -c \
                 '.[]'"
            )
        }
        Ok(text) if text.starts_with(r#"{"header":"#) => {
            anyhow!(
                "expected one key-value pair per line, but the input is etcdctl output: add --format etcdctl"
            )
        }
        Ok("{") => {
            anyhow!(
                "expected one key-value pair per line, but the object spans several lines: convert the input \
                 with jq -c ."
            )
        }
        Ok(_) => error.into(),
    }
}
