//! The benchmarks that start their own clusters: `bench --etcd` (comparison with etcd), `bench --distance` (round trips
//! over a high-latency link) and `bench --turns` (longest event loop iteration).
//!
//! Other programs take the measurements: `clients/bench/side_by_side.py` for `--etcd`, `clients/bench/distance.py` for
//! `--distance`, and the `grpc_bench` example for `--turns` and for the `minimal` row of `--etcd`.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::ValueEnum;

use super::tools::{Tools, version};
use crate::commands::clients::script_command;
use crate::machine::Machine;
use crate::{build, command, workspace};

pub(super) const LOCAL_CLUSTER_OPTIONS: [&str; 4] = ["callers", "connections", "json", "dir"];

/// The options that apply to the `--etcd` comparison, but not to `--distance` or `--turns`.
const ETCD_OPTIONS: [&str; 11] = [
    "seconds",
    "rows",
    "megabytes",
    "gigabytes",
    "values",
    "keys",
    "loads",
    "rounds",
    "kvd_only",
    "no_noise",
    "svg",
];

const DEFAULT_SECONDS: u32 = 10;
const DEFAULT_ROUNDS: u32 = 3;
const DEFAULT_MEGABYTES: u32 = 600;
const DEFAULT_GIGABYTES: f64 = 1.0;
const VALUE_KINDS: [&str; 2] = ["kubernetes", "random"];

/// The default workloads for the `minimal` row. The list is short because each workload takes a minute, and another
/// minute if it is repeated while a second, "noisy" client loads the cluster.
const DEFAULT_LOADS: &str = "put,get";

/// `--loads` accepts this name as an alias of [`Row::Kubernetes`].
const KUBERNETES_LOAD: &str = "kubernetes";

// A row of the `--etcd` comparison table. `Minimal` runs the `--loads` workloads with a minimal gRPC client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Row {
    Kubernetes,
    Puts,
    OnePut,
    Failover,
    SlowDisk,
    Restart,
    Watchers,
    Footprint,
    Calls,
    Large,
    Minimal,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Benchmarks that start their own clusters")]
#[command(group = clap::ArgGroup::new("own_clusters").multiple(true))]
pub(super) struct GrpcArgs {
    /// Compare kvd with this etcd binary over gRPC [default: Debian's newest etcd]
    #[arg(long, value_name = "FILE", group = "own_clusters", conflicts_with_all = LOCAL_CLUSTER_OPTIONS)]
    #[arg(conflicts_with_all = ["sizes", "events"])]
    etcd: Option<Option<PathBuf>>,
    /// Rows of the comparison table to measure [default: all except "large", or only "minimal" with --loads]
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', requires = "etcd")]
    rows: Vec<Row>,
    /// Store size for the "restart" and "footprint" rows [default: 600]
    #[arg(long, requires = "etcd", value_parser = clap::value_parser!(u32).range(1..))]
    megabytes: Option<u32>,
    /// Store size for the "large" row, which needs four times as much memory [default: 1]
    #[arg(long, requires = "etcd", requires = "rows", value_parser = positive_number)]
    gigabytes: Option<f64>,
    /// Kinds of values for the "large" row
    #[arg(long, value_name = "KIND,…", value_delimiter = ',', requires = "etcd")]
    #[arg(value_parser = VALUE_KINDS, default_values = VALUE_KINDS)]
    values: Vec<String>,
    /// Store sizes for the "calls" row
    #[arg(long, value_name = "N,…", value_delimiter = ',', requires = "etcd", default_values_t = [1000, 200_000])]
    #[arg(value_parser = clap::value_parser!(u32).range(1000..))]
    keys: Vec<u32>,
    /// Workloads for the minimal client, each run with and without a noisy client: put, get, put-all, get-all, one-put,
    /// one-put-follower, one-get, watchers, quiet [default: put and get, without the noisy client]
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', requires = "etcd")]
    loads: Vec<String>,
    /// Number of measurements per workload [default: 3]
    #[arg(long, requires = "etcd", value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Run the workloads without etcd, for example to profile kvd
    #[arg(long, requires = "etcd")]
    kvd_only: bool,
    /// Skip the measurements with a noisy client
    #[arg(long, requires = "etcd")]
    no_noise: bool,
    /// Output file for the chart of the minimal client's results [default: etcd.svg in the target directory]
    #[arg(long, value_name = "FILE", requires = "etcd")]
    svg: Option<PathBuf>,
    /// Count the round trips of kvd and etcd at 150 ms RTT. Needs root, iproute2 and /dev/net/tun; --etcd FILE
    /// selects the etcd binary
    #[arg(long, group = "own_clusters", conflicts_with_all = LOCAL_CLUSTER_OPTIONS, conflicts_with_all = ETCD_OPTIONS)]
    #[arg(conflicts_with_all = ["sizes", "events"])]
    distance: bool,
    /// Measure the longest iteration of the node's event loop with many keys, leases or watches
    #[arg(long, group = "own_clusters", conflicts_with_all = LOCAL_CLUSTER_OPTIONS, conflicts_with_all = ETCD_OPTIONS)]
    #[arg(conflicts_with_all = ["etcd", "distance"])]
    turns: bool,
    /// Numbers of keys, leases or watches [default: 100000,1000000]
    #[arg(long, value_name = "N,…", requires = "turns")]
    sizes: Option<String>,
    /// Events to measure: leader-change, delete, revoke, watches [default: all]
    #[arg(long, value_name = "NAME,…", requires = "turns")]
    events: Option<String>,
    /// Measure the kvd in this directory instead of building it
    #[arg(long, value_name = "DIR", requires = "own_clusters")]
    bin_dir: Option<PathBuf>,
}

fn positive_number(text: &str) -> Result<f64, &'static str> {
    let number = text.parse::<f64>().ok();
    number.filter(|number| number.is_finite() && *number > 0.0).ok_or("expected a number above 0")
}

impl GrpcArgs {
    pub(super) const fn is_set(&self) -> bool {
        self.etcd.is_some() || self.distance || self.turns
    }

    /// Returns the selected rows in output order.
    fn rows(&self) -> Vec<Row> {
        let all = self.rows.is_empty() && self.loads.is_empty();
        let implied = |row: Row| match row {
            Row::Kubernetes => self.loads.iter().any(|load| load == KUBERNETES_LOAD),
            Row::Minimal => !self.minimal_loads().is_empty() || self.svg.is_some(),
            _ => false,
        };
        // `Large` takes minutes for each gigabyte and round, so it runs only on request.
        let is_selected = |row: &Row| (all && *row != Row::Large) || self.rows.contains(row) || implied(*row);
        Row::value_variants().iter().copied().filter(is_selected).collect()
    }

    fn minimal_loads(&self) -> Vec<&str> {
        self.loads.iter().map(String::as_str).filter(|&load| load != KUBERNETES_LOAD).collect()
    }

    /// Returns the etcd binary given with `--etcd`, or installs the default one.
    fn etcd(&self, tools: &Tools) -> Result<PathBuf> {
        match &self.etcd {
            Some(Some(file)) => Ok(file.clone()),
            _ => tools.etcd(),
        }
    }

    /// Returns kvd's directory and version. Builds kvd unless `--bin-dir` is given.
    fn kvd(&self) -> Result<(PathBuf, String)> {
        let directory = self.bin_dir.clone().map_or_else(|| build::binaries("release"), Ok)?;
        let version = version(Command::new(directory.join("kvd")).arg("--version"));
        Ok((directory, version.context("cannot run kvd: specify its directory with --bin-dir DIR")?))
    }
}

pub(super) fn run(args: &GrpcArgs, seconds: Option<u32>) -> Result<ExitCode> {
    let target = workspace::target()?;
    let tools = Tools::new(&target)?;
    if args.distance {
        return run_distance(args, &tools);
    }
    if args.turns { run_turns(args, &tools) } else { compare(args, seconds, &tools, &target) }
}

fn run_distance(args: &GrpcArgs, tools: &Tools) -> Result<ExitCode> {
    command::run(Command::new("unshare").args(["--mount", "--net", "ip", "link", "set", "lo", "up"]))
        .context("cannot set up a network namespace: --distance needs iproute2 and must run as root with permission \
             to create namespaces")?;
    let python = tools.grpc_python()?;
    let etcd = args.etcd(tools)?;
    let etcd_version = version(Command::new(&etcd).arg("--version"))
        .context("cannot run etcd: specify a working binary with --etcd FILE")?;
    let (bin_dir, kvd_version) = args.kvd()?;
    println!("Machine: {}.\nVersions: kvd {kvd_version}, etcd {etcd_version}.", Machine::detect());
    // The mount namespace releases the script's tmpfs mounts even if the script is killed.
    let mut unshare = Command::new("unshare");
    unshare.arg("--mount").arg(python);
    let mut script = script_command(unshare, "bench/distance.py");
    script.arg("--etcd").arg(etcd).arg("--kvd").arg(bin_dir.join("kvd"));
    command::status(&mut script)
}

fn run_turns(args: &GrpcArgs, tools: &Tools) -> Result<ExitCode> {
    let (bin_dir, _) = args.kvd()?;
    let mut turns = Command::new(tools.grpc_bench()?);
    turns.arg("--bin-dir").arg(bin_dir).arg("turns");
    turns.args(args.sizes.iter().map(|sizes| format!("--sizes={sizes}")));
    turns.args(args.events.iter().map(|events| format!("--events={events}")));
    let status = command::status(&mut turns)?;
    println!("\nMachine: {}.", Machine::detect());
    Ok(status)
}

fn compare(args: &GrpcArgs, seconds: Option<u32>, tools: &Tools, target: &Path) -> Result<ExitCode> {
    let (seconds, rounds) = (seconds.unwrap_or(DEFAULT_SECONDS), args.rounds.unwrap_or(DEFAULT_ROUNDS));
    let mut common_args = vec![format!("--rounds={rounds}"), format!("--seconds={seconds}")];
    let mut versions = Vec::new();
    // Set up the other tools first, so that any error is reported before the slow kvd build.
    version(Command::new("openssl").arg("version"))
        .context("cannot run openssl, which is needed to create certificates: install openssl")?;
    if !args.kvd_only {
        let etcd = args.etcd(tools)?;
        let version = version(Command::new(&etcd).arg("--version"))
            .context("cannot run etcd: specify a working binary with --etcd FILE, or add --kvd-only")?;
        versions.push(format!("etcd {version}"));
        common_args.push(format!("--etcd={}", etcd.display()));
    }
    let rows = args.rows();
    let side_by_side = side_by_side_command(args, &rows, tools, &mut versions)?;
    let minimal = rows.contains(&Row::Minimal).then(|| tools.grpc_bench()).transpose()?;
    let (bin_dir, version) = args.kvd()?;
    let versions = [vec![format!("kvd {version}")], versions].concat().join(", ");
    println!("Machine: {}.", Machine::detect());
    println!("Versions: {versions}. Rounds: {rounds} of {seconds} s. Mutual TLS on both ports.");
    let mut status = ExitCode::SUCCESS;
    if let Some(mut script) = side_by_side {
        status = command::status(script.arg("--bin-dir").arg(&bin_dir).args(&common_args))?;
    }
    if let Some(binary) = minimal {
        let mut minimal = Command::new(binary);
        minimal.arg("--bin-dir").arg(&bin_dir).arg("compare").args(&common_args);
        let loads = args.minimal_loads().join(",");
        minimal.args(["--loads", if loads.is_empty() { DEFAULT_LOADS } else { loads.as_str() }]);
        minimal.args((args.no_noise || loads.is_empty()).then_some("--no-noise"));
        command::run(minimal.arg("--svg").arg(args.svg.clone().unwrap_or_else(|| target.join("etcd.svg"))))?;
    }
    Ok(status)
}

/// Installs the tools that `rows` need, and returns the command that runs `side_by_side.py`. Returns `None` if the only
/// row is `minimal`, which does not use that script.
fn side_by_side_command(
    args: &GrpcArgs,
    rows: &[Row],
    tools: &Tools,
    versions: &mut Vec<String>,
) -> Result<Option<Command>> {
    if rows == [Row::Minimal] {
        return Ok(None);
    }
    version(Command::new("python3").arg("--version"))
        .context("cannot run python3, which every benchmark except --rows minimal needs")?;
    let needs_grpc = rows.iter().any(|row| matches!(row, Row::Footprint | Row::Calls | Row::Large));
    let python = if needs_grpc { tools.grpc_python()? } else { PathBuf::from("python3") };
    let mut script = script_command(Command::new(python), "bench/side_by_side.py");
    let values = rows.iter().filter(|&&row| row != Row::Minimal).filter_map(Row::to_possible_value);
    script.args(values.map(|value| value.get_name().to_owned()));
    script.arg(format!("--megabytes={}", args.megabytes.unwrap_or(DEFAULT_MEGABYTES)));
    script.arg(format!("--gigabytes={}", args.gigabytes.unwrap_or(DEFAULT_GIGABYTES)));
    script.arg("--values").args(&args.values);
    script.arg("--keys").args(args.keys.iter().map(u32::to_string));
    if rows.iter().any(|row| matches!(row, Row::Kubernetes | Row::Footprint | Row::Large)) {
        let server = tools.api_server()?;
        versions.push(format!("Kubernetes {}", version(Command::new(&server).arg("--version"))?));
        script.arg("--api-server").arg(server);
    }
    if rows.contains(&Row::SlowDisk) {
        tools.strace()?;
    }
    if rows.iter().any(|row| matches!(row, Row::Puts | Row::OnePut | Row::Failover | Row::SlowDisk)) {
        script.arg("--etcd-load").arg(tools.etcd_load()?);
    }
    if rows.contains(&Row::Watchers) {
        script.arg("--grpc-bench").arg(tools.grpc_bench()?);
    }
    Ok(Some(script))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: crate::commands::bench::Args,
    }

    fn rows(flags: &[&str]) -> Vec<Row> {
        Cli::parse_from([&["bench", "--etcd"], flags].concat()).args.grpc.rows()
    }

    #[test]
    fn the_flags_choose_the_rows() {
        let mut default_rows = Row::value_variants().to_vec();
        default_rows.retain(|&row| row != Row::Large);
        assert_eq!(rows(&["--svg=chart.svg"]), default_rows);
        assert_eq!(rows(&["--rows=large", "--gigabytes=0.5"]), [Row::Large]);
        assert_eq!(rows(&["--loads=put"]), [Row::Minimal]);
        assert_eq!(rows(&["--rows=restart,puts,puts"]), [Row::Puts, Row::Restart]);
        assert_eq!(rows(&["--rows=restart", "--loads=put"]), [Row::Restart, Row::Minimal]);
        assert_eq!(rows(&["--loads=kubernetes"]), [Row::Kubernetes]);
        assert_eq!(rows(&["--loads=put,kubernetes"]), [Row::Kubernetes, Row::Minimal]);
    }

    #[test]
    fn the_size_of_the_large_row_is_a_positive_number() {
        for size in ["--gigabytes=0", "--gigabytes=-1", "--gigabytes=inf", "--gigabytes=4GB"] {
            assert!(Cli::try_parse_from(["bench", "--etcd", "--rows=large", size]).is_err(), "{size}");
        }
    }

    #[test]
    fn the_distance_benchmark_accepts_only_the_options_that_select_binaries() {
        let parses = |flag| Cli::try_parse_from(["bench", "--distance", flag]).is_ok();
        for flag in ["--etcd=file", "--bin-dir=dir"] {
            assert!(parses(flag), "{flag}");
        }
        for flag in ["--turns", "--peers", "--rounds=2", "--sizes=1", "--callers=8"] {
            assert!(!parses(flag), "{flag}");
        }
    }

    #[test]
    fn the_peers_flag_conflicts_with_options_of_other_benchmarks() {
        let parses = |flag| Cli::try_parse_from(["bench", "--peers", flag]).is_ok();
        assert!(parses("--seconds=1"));
        for flag in ["--etcd", "--turns", "--rounds=2", "--callers=8", "--json=file"] {
            assert!(!parses(flag), "{flag}");
        }
    }
}
