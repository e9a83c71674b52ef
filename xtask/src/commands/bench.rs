//! `bench`: measures puts and linearizable gets on the local cluster, and their cost in CPU time and fsyncs.
//!
//! `kvctl bench` sends the requests and measures latencies. This command reads the cluster's own counters and
//! CPU times before and after each measurement. The load generator shares the cores with the cluster, so
//! compare results only with others from the same machine.

mod grpc;
mod peers;
mod tools;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, Location, STATUS_TIMEOUT, columns};
use crate::command::{echo, quoted};
use crate::machine::Machine;

const DEFAULT_SECONDS: u32 = 5;
const VALUE_BYTES: &str = "256";
const OPERATIONS: [&str; 2] = ["put", "get"];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Duration of each measurement, in seconds [default: 5, or 10 with --etcd, or 3 with --peers]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: Option<u32>,
    /// Concurrency levels (numbers of callers) to measure
    #[arg(long, value_delimiter = ',', value_name = "N,N,..", default_values_t = [1, 64, 256], value_parser = clap::value_parser!(u32).range(1..))]
    callers: Vec<u32>,
    /// Number of connections that the callers share; each load is also measured with one connection
    /// per caller
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..))]
    connections: u32,
    /// Write the results, command line and machine details to this JSON file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Compare the library with openraft and raft-rs, without the local cluster
    #[arg(long, conflicts_with_all = grpc::LOCAL_CLUSTER_OPTIONS, conflicts_with = "GrpcArgs")]
    peers: bool,
    #[command(flatten)]
    location: Location,
    #[command(flatten)]
    grpc: grpc::GrpcArgs,
}

/// The output of `kvctl bench -o json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Load {
    op: String,
    callers: u32,
    connections: u32,
    seconds: f64,
    operations: u64,
    errors: u64,
    ops_per_second: f64,
    p50_us: f64,
    p99_us: f64,
    p999_us: f64,
}

/// A sample of the cluster's counters. `entries` and `syncs` refer to the leader's log.
#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    term: u64,
    entries: u64,
    syncs: u64,
    /// The CPU time of all nodes.
    cpu: Duration,
}

/// One line of the printed table.
#[derive(Clone, Debug, Serialize)]
struct Measurement {
    #[serde(flatten)]
    load: Load,
    /// The average number of entries per fsync of the leader's log. `None` if there was no fsync or the leader changed.
    entries_per_sync: Option<f64>,
    /// CPU time per operation in microseconds, summed over all nodes. `None` if there were no operations.
    cpu_us_per_operation: Option<f64>,
    leader_changed: bool,
}

/// The content of the `--json` file.
#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    command: String,
    value_bytes: &'static str,
    nodes: usize,
    measurements: Vec<Measurement>,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    if args.peers {
        return peers::run(args.seconds);
    }
    if args.grpc.is_set() {
        return grpc::run(&args.grpc, args.seconds);
    }
    let seconds = args.seconds.unwrap_or(DEFAULT_SECONDS);
    super::cluster_up::ensure_optimised(&args.location)?;
    let cluster = args.location.cluster()?;
    // Fail early if a node is down or there is no leader.
    Counters::read(&cluster)?;
    let mut measurements = Vec::new();
    for op in OPERATIONS {
        for (callers, connections) in loads(&args.callers, args.connections) {
            measurements.push(measure(&cluster, op, callers, connections, seconds)?);
        }
    }
    let arguments: Vec<_> = std::env::args().skip(1).map(|word| quoted(&word)).collect();
    let report = Report {
        machine: Machine::detect(),
        command: format!("cargo xtask {}", arguments.join(" ")),
        value_bytes: VALUE_BYTES,
        nodes: cluster.nodes.len(),
        measurements,
    };
    print(&report);
    if let Some(path) = &args.json {
        let text = serde_json::to_string_pretty(&report).context("report")? + "\n";
        fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the `(callers, connections)` pairs to measure: each concurrency level with shared connections, and with one
/// connection per caller.
fn loads(callers: &[u32], connections: u32) -> BTreeSet<(u32, u32)> {
    callers
        .iter()
        .flat_map(|&callers| [(callers, connections.clamp(1, callers)), (callers, callers)])
        .collect()
}

fn measure(cluster: &Cluster, op: &str, callers: u32, connections: u32, seconds: u32) -> Result<Measurement> {
    let mut command = cluster.kvctl().command();
    command.args(["-o", "json", "bench", "--op", op, "--value-bytes", VALUE_BYTES]);
    for (option, value) in [("--callers", callers), ("--connections", connections), ("--seconds", seconds)] {
        command.args([option, &value.to_string()]);
    }
    echo(&command);
    let before = Counters::read(cluster)?;
    let output = command.stderr(Stdio::inherit()).output().context("cannot start kvctl")?;
    let after = Counters::read(cluster)?;
    ensure!(output.status.success(), "kvctl bench: {}", output.status);
    let load: Load =
        serde_json::from_slice(&output.stdout).context("kvctl bench did not print valid JSON")?;
    Ok(Measurement::new(load, before, after))
}

impl Counters {
    /// Reads the current counters.
    ///
    /// # Errors
    /// There is no leader, or a node is down.
    fn read(cluster: &Cluster) -> Result<Self> {
        let mut cpu = Duration::ZERO;
        for node in &cluster.nodes {
            let time = node.live_process().and_then(|process| process.cpu_time());
            cpu += time.with_context(|| {
                format!("{} is not running: start it with cargo xtask restart {}", node.name, node.name)
            })?;
        }
        let status = cluster.kvctl().status(STATUS_TIMEOUT)?;
        let leader = status.leader().context("no leader: see cargo xtask cluster-status")?;
        Ok(Self { term: leader.term.unwrap_or(0), entries: leader.log.entries, syncs: leader.log.syncs, cpu })
    }
}

impl Measurement {
    fn new(load: Load, before: Counters, after: Counters) -> Self {
        let leader_changed = before.term != after.term;
        let syncs = after.syncs.saturating_sub(before.syncs);
        let entries = after.entries.saturating_sub(before.entries);
        let cpu = after.cpu.saturating_sub(before.cpu);
        Self {
            entries_per_sync: (syncs > 0 && !leader_changed).then(|| entries as f64 / syncs as f64),
            cpu_us_per_operation: (load.operations > 0)
                .then(|| cpu.as_micros() as f64 / load.operations as f64),
            leader_changed,
            load,
        }
    }

    fn row(&self) -> [String; 11] {
        let number = |number: f64| format!("{number:.0}");
        let one_decimal =
            |number: Option<f64>| number.map_or_else(|| "-".to_owned(), |number| format!("{number:.1}"));
        [
            self.load.op.clone(),
            self.load.callers.to_string(),
            self.load.connections.to_string(),
            number(self.load.ops_per_second),
            number(self.load.p50_us),
            number(self.load.p99_us),
            number(self.load.p999_us),
            one_decimal(self.entries_per_sync),
            one_decimal(self.cpu_us_per_operation),
            self.load.errors.to_string(),
            if self.leader_changed { "leader changed".to_owned() } else { String::new() },
        ]
    }
}

fn print(report: &Report) {
    let header = [
        "OP",
        "CALLERS",
        "CONNECTIONS",
        "OPS/S",
        "P50 US",
        "P99 US",
        "P99.9 US",
        "ENTRIES/SYNC",
        "CPU US/OP",
        "ERRORS",
        "",
    ];
    println!("{}\n", columns(header, report.measurements.iter().map(Measurement::row)));
    println!(
        "{} nodes, values of {} bytes; ENTRIES/SYNC is measured on the leader, CPU on all nodes",
        report.nodes, VALUE_BYTES
    );
    println!("machine: {}", report.machine);
    println!("command: {}", report.command);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(operations: u64) -> Load {
        Load {
            op: "put".to_owned(),
            callers: 64,
            connections: 8,
            seconds: 5.0,
            operations,
            errors: 0,
            ops_per_second: 2000.0,
            p50_us: 900.4,
            p99_us: 3000.0,
            p999_us: 9000.0,
        }
    }

    #[test]
    fn each_load_runs_with_shared_connections_and_with_one_per_caller() {
        let loads: Vec<_> = loads(&[1, 64], 8).into_iter().collect();
        assert_eq!(loads, [(1, 1), (64, 8), (64, 64)]);
    }

    #[test]
    fn the_costs_are_the_differences_between_the_counters() {
        let before = Counters { term: 2, entries: 10, syncs: 10, cpu: Duration::from_secs(1) };
        let after = Counters { term: 2, entries: 5010, syncs: 110, cpu: Duration::from_secs(2) };
        let measurement = Measurement::new(load(10_000), before, after);
        let expected = ["put", "64", "8", "2000", "900", "3000", "9000", "50.0", "100.0", "0", ""];
        assert_eq!(measurement.row(), expected);
        assert_eq!(Measurement::new(load(10_000), before, before).row()[7], "-");
    }

    #[test]
    fn entries_per_sync_is_omitted_after_a_leader_change() {
        let before = Counters { term: 2, entries: 10, syncs: 10, ..Counters::default() };
        let after = Counters { term: 3, entries: 900, syncs: 20, ..Counters::default() };
        let row = Measurement::new(load(1), before, after).row();
        assert_eq!((row[7].as_str(), row[10].as_str()), ("-", "leader changed"));
    }
}
