//! `kvctl bench`: a closed-loop benchmark. Each *caller* is a task with one request in flight.

mod background;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use hdrhistogram::Histogram;
use kv_client::Client;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt};
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::clients;
use crate::format::{self, Format};
use crate::options::Global;
use crate::output;
use background::BackgroundArgs;

/// Unmeasured warm-up period, in which clients find the leader and open their connections and sessions.
const WARM_UP: Duration = Duration::from_millis(500);

/// The longest latency that the histogram can represent, in microseconds.
const MAX_MICROS: u64 = 600_000_000;

#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    /// Operation to measure
    #[arg(long, value_enum, default_value_t)]
    op: Operation,
    /// Number of concurrent callers, each with one request in flight
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..))]
    callers: u32,
    /// Number of connections that the callers share, each with its own session
    #[arg(long, value_name = "C", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..))]
    connections: u32,
    /// Seconds to measure, after a half-second warm-up
    #[arg(long, value_name = "S", default_value_t = 5.0)]
    seconds: f64,
    /// Value size in bytes; each put writes new random bytes
    #[arg(long, value_name = "B", default_value_t = 256)]
    value_bytes: usize,
    /// Number of distinct keys; each request picks one at random. A get benchmark writes them all first
    #[arg(long, value_name = "K", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Total requests per second across all callers [default: unlimited]
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    #[command(flatten)]
    background: BackgroundArgs,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
enum Operation {
    /// Put
    #[default]
    Put,
    /// Linearizable get
    Get,
}

/// The result of the benchmark. The fields that end with `_us` are in microseconds.
#[derive(Debug, Serialize)]
struct Report {
    op: Operation,
    callers: u32,
    connections: u32,
    seconds: f64,
    operations: u64,
    errors: u64,
    ops_per_second: f64,
    p50_us: u64,
    p99_us: u64,
    p999_us: u64,
    max_us: u64,
    /// The longest time in which no request succeeded.
    longest_gap_us: u64,
}

/// The state that all callers share.
struct Workload {
    op: Operation,
    keys: u64,
    value_bytes: usize,
    /// The interval between a caller's requests, if the rate is limited.
    interval: Option<Duration>,
    measure_from: Instant,
    end: Instant,
    tally: Mutex<Tally>,
}

struct Tally {
    micros: Histogram<u64>,
    /// When the last successful request finished; initially the start of the measurement.
    last_success_at: Instant,
    longest_gap: Duration,
    errors: u64,
    last_error: Option<kv_client::Error>,
}

/// Runs a benchmark. Adds the clients that it creates to `clients`, so that they can be closed later.
pub(crate) async fn bench(clients: &mut Vec<Client>, global: &Global, args: BenchArgs) -> Result<()> {
    let connections = args.connections.min(args.callers);
    for _ in 0..connections {
        clients.push(clients::connect(global, true)?);
    }
    if args.op == Operation::Get {
        prefill_keys(clients, &args).await?;
    }
    let background = args.background.start(global, key).await?;
    let measure_from = Instant::now() + WARM_UP;
    let seconds = Duration::try_from_secs_f64(args.seconds).context("--seconds")?;
    let micros = Histogram::new_with_max(MAX_MICROS, 3).context("histogram")?;
    let load = Arc::new(Workload {
        op: args.op,
        keys: args.keys,
        value_bytes: args.value_bytes,
        interval: args.rate.map(|rate| Duration::from_secs(args.callers.into()) / rate),
        measure_from,
        end: measure_from + seconds,
        tally: Mutex::new(Tally::new(micros, measure_from)),
    });
    let mut callers: JoinSet<()> = (0..args.callers)
        .zip(clients.iter().cycle())
        .map(|(_, client)| run_caller(client.clone(), Arc::clone(&load)))
        .collect();
    while let Some(joined) = callers.join_next().await {
        joined.context("a benchmark task failed")?;
    }
    background.stop().await?;
    let mut tally = load.tally.lock();
    // Count the time since the last success as a gap too.
    tally.record_success(load.end);
    print(global.output, &args, connections, &tally)?;
    match &tally.last_error {
        Some(error) if tally.micros.is_empty() => Err(error.clone().into()),
        _ => Ok(()),
    }
}

async fn prefill_keys(clients: &[Client], args: &BenchArgs) -> Result<()> {
    let puts = (0..args.keys).zip(clients.iter().cycle()).map(|(number, client)| {
        let (client, value) = (client.clone(), payload(&mut rand::make_rng(), args.value_bytes));
        async move { Ok(client.put(&key(number), &value).await.map(drop)?) }
    });
    run_all(puts, args.callers as usize).await.map(drop)
}

/// Runs the requests, at most `concurrency` at a time. Returns their results in any order, or the first error.
async fn run_all<T: Send + 'static>(
    requests: impl Iterator<Item = impl Future<Output = Result<T>> + Send + 'static>,
    concurrency: usize,
) -> Result<Vec<T>> {
    let (mut running, mut results) = (JoinSet::new(), Vec::new());
    let mut requests = requests.fuse();
    loop {
        for request in requests.by_ref().take(concurrency - running.len()) {
            running.spawn(request);
        }
        let Some(joined) = running.join_next().await else { return Ok(results) };
        results.push(joined??);
    }
}

async fn run_caller(client: Client, load: Arc<Workload>) {
    let mut rng: SmallRng = rand::make_rng();
    let mut due = Instant::now() + load.interval.unwrap_or_default().mul_f64(rng.random());
    loop {
        if let Some(interval) = load.interval {
            sleep_until(due.min(load.end)).await;
            due += interval;
        }
        let started = Instant::now();
        if started >= load.end {
            return;
        }
        let key = key(rng.random_range(0..load.keys));
        let result = match load.op {
            Operation::Put => client.put(&key, &payload(&mut rng, load.value_bytes)).await.map(drop),
            Operation::Get => client.get(&key).await.map(drop),
        };
        load.record(started, result);
    }
}

impl Workload {
    /// Records the result of a request. Counts its latency if the request started after the warm-up
    /// and ended before the end of the benchmark.
    fn record(&self, started: Instant, result: Result<(), kv_client::Error>) {
        let now = Instant::now();
        let mut tally = self.tally.lock();
        if result.is_ok() {
            tally.record_success(now.min(self.end));
        }
        match result {
            Ok(()) if started >= self.measure_from && now <= self.end => {
                let micros = u64::try_from((now - started).as_micros()).unwrap_or(u64::MAX);
                tally.micros.saturating_record(micros.max(1));
            }
            Ok(()) => {}
            Err(error) => {
                tally.errors += 1;
                tally.last_error = Some(error);
            }
        }
    }
}

impl Tally {
    const fn new(micros: Histogram<u64>, measure_from: Instant) -> Self {
        Self {
            micros,
            last_success_at: measure_from,
            longest_gap: Duration::ZERO,
            errors: 0,
            last_error: None,
        }
    }

    /// Records that a request succeeded at `now`. The warm-up does not count towards the longest gap.
    fn record_success(&mut self, now: Instant) {
        self.longest_gap = self.longest_gap.max(now.saturating_duration_since(self.last_success_at));
        self.last_success_at = self.last_success_at.max(now);
    }
}

fn key(number: u64) -> Vec<u8> {
    format!("bench/{number:010}").into_bytes()
}

fn payload(rng: &mut SmallRng, bytes: usize) -> Vec<u8> {
    let mut payload = vec![0; bytes];
    rng.fill_bytes(&mut payload);
    payload
}

fn print(output: Option<Format>, args: &BenchArgs, connections: u32, tally: &Tally) -> Result<()> {
    let Tally { micros, errors, .. } = tally;
    let operations = micros.len();
    let report = Report {
        op: args.op,
        callers: args.callers,
        connections,
        seconds: args.seconds,
        operations,
        errors: *errors,
        ops_per_second: operations as f64 / args.seconds,
        p50_us: micros.value_at_quantile(0.5),
        p99_us: micros.value_at_quantile(0.99),
        p999_us: micros.value_at_quantile(0.999),
        max_us: micros.max(),
        longest_gap_us: u64::try_from(tally.longest_gap.as_micros()).unwrap_or(u64::MAX),
    };
    if output == Some(Format::Json) {
        return Ok(output::json(&mut io::stdout().lock(), &report)?);
    }
    let header =
        ["OP", "CALLERS", "CONNECTIONS", "OPS/S", "P50 US", "P99 US", "P99.9 US", "MAX US", "ERRORS"];
    let row = [
        format!("{:?}", report.op).to_lowercase(),
        report.callers.to_string(),
        report.connections.to_string(),
        format!("{:.0}", report.ops_per_second),
        report.p50_us.to_string(),
        report.p99_us.to_string(),
        report.p999_us.to_string(),
        report.max_us.to_string(),
        report.errors.to_string(),
    ];
    output::message(format::table(header, [row]))
}
