//! `bench --etcd` and `bench --turns`: run the example `grpc_bench`, which starts its own clusters.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};

use crate::machine::Machine;
use crate::{build, command, workspace};

/// The options that need the local cluster.
const LOCAL: [&str; 4] = ["callers", "connections", "json", "dir"];

/// The options of `--etcd`.
const COMPARISON: [&str; 6] = ["seconds", "loads", "rounds", "kvd_only", "no_noise", "svg"];

/// The folder in which `install.sh` unpacks Debian's newest etcd.
const NEWEST_ETCD: &str = "etcd-newest";

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Benchmarks that start their own clusters")]
pub(super) struct GrpcArgs {
    /// Compare kvd with this program over gRPC [default: Debian's newest etcd]
    #[arg(long, value_name = "FILE", group = "own_clusters", conflicts_with_all = LOCAL)]
    #[arg(conflicts_with_all = ["sizes", "events"])]
    etcd: Option<Option<PathBuf>>,
    /// Loads of the comparison: put, get, put-all, get-all, one-put, one-put-follower, one-get, kubernetes,
    /// watchers, quiet [default: all]
    #[arg(long, value_name = "NAME,…", requires = "etcd")]
    loads: Option<String>,
    /// Number of measurements of each load [default: 3]
    #[arg(long, requires = "etcd", value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Run the loads without etcd, for example to profile kvd
    #[arg(long, requires = "etcd")]
    kvd_only: bool,
    /// Skip the measurements beside the noisy client
    #[arg(long, requires = "etcd")]
    no_noise: bool,
    /// Write the chart to this file [default: etcd.svg in the target folder]
    #[arg(long, value_name = "FILE", requires = "etcd")]
    svg: Option<PathBuf>,
    /// Measure the longest turn of the node's loop with many keys, leases or watches
    #[arg(long, group = "own_clusters", conflicts_with_all = LOCAL, conflicts_with_all = COMPARISON)]
    turns: bool,
    /// Numbers of keys, leases or watches [default: 100000,1000000]
    #[arg(long, value_name = "N,…", requires = "turns")]
    sizes: Option<String>,
    /// Events to measure: leader-change, delete, revoke, watches [default: all]
    #[arg(long, value_name = "NAME,…", requires = "turns")]
    events: Option<String>,
    /// Measure the kvd in this folder instead of building it
    #[arg(long, value_name = "DIR", requires = "own_clusters")]
    bin_dir: Option<PathBuf>,
}

impl GrpcArgs {
    pub(super) const fn is_set(&self) -> bool {
        self.etcd.is_some() || self.turns
    }
}

pub(super) fn run(args: &GrpcArgs, seconds: Option<u32>) -> Result<ExitCode> {
    let target = workspace::target()?;
    let etcd = args.etcd.as_ref().filter(|_| !args.kvd_only);
    let etcd = etcd.map(|given| working_etcd(given.as_deref(), &target)).transpose()?;
    let svg = (!args.turns).then(|| args.svg.clone().unwrap_or_else(|| target.join("etcd.svg")));
    let bin_dir = args.bin_dir.clone().map_or_else(|| build::programs("release"), Ok)?;
    let benchmark = if args.turns { "turns" } else { "compare" };
    let mut arguments: Vec<OsString> = vec!["--bin-dir".into(), bin_dir.into(), benchmark.into()];
    let options = [
        ("--etcd", etcd.map(OsString::from)),
        ("--svg", svg.map(OsString::from)),
        ("--loads", args.loads.as_ref().map(OsString::from)),
        ("--rounds", args.rounds.map(|rounds| rounds.to_string().into())),
        ("--seconds", seconds.map(|seconds| seconds.to_string().into())),
        ("--sizes", args.sizes.as_ref().map(OsString::from)),
        ("--events", args.events.as_ref().map(OsString::from)),
    ];
    arguments.extend(options.into_iter().filter_map(|(name, value)| Some([name.into(), value?])).flatten());
    arguments.extend(args.no_noise.then(|| "--no-noise".into()));
    command::run(&mut workspace::cargo(["build", "--release", "--example", "grpc_bench"]))?;
    let status = command::status(Command::new(target.join("release/examples/grpc_bench")).args(arguments))?;
    println!("\nmachine: {}", Machine::here());
    Ok(status)
}

/// Returns the given program or Debian's etcd. Runs it once, so that an error appears before the long build.
fn working_etcd(given: Option<&Path>, target: &Path) -> Result<PathBuf> {
    let etcd = given.map_or_else(|| download_etcd(&target.join("clients")), |path| Ok(path.to_owned()))?;
    command::run(Command::new(&etcd).arg("--version"))
        .context("etcd does not run: name a working program with --etcd FILE, or add --kvd-only")?;
    Ok(etcd)
}

fn download_etcd(dir: &Path) -> Result<PathBuf> {
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let script = workspace::root().join("xtask/clients/install.sh");
    command::run(Command::new(script).arg(NEWEST_ETCD).current_dir(dir))?;
    let folder = dir.join(NEWEST_ETCD);
    let etcd = folder.join("bin/etcd");
    ensure!(
        etcd.exists(),
        "cannot get Debian's etcd, which needs apt-get and a Debian mirror (see {}.log): \
         name a program with --etcd FILE, or add --kvd-only",
        command::shown(&folder)
    );
    Ok(etcd)
}
