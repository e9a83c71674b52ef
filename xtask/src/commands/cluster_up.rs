//! `cluster-up`: starts a local cluster and waits until it serves requests, or prints why it does
//! not.
//!
//! The command is idempotent. It starts stopped nodes and leaves running nodes alone.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Result, bail, ensure};

use crate::cluster::{
    Cluster, ClusterStatus, Failure, Goal, Launch, Location, Lock, PEER_PORT_OFFSET, STATUS_TIMEOUT, render,
};
use crate::commands::cluster_down;
use crate::{build, command};

const DEFAULT_NODES: u16 = 3;
const DEFAULT_BASE_PORT: u16 = 7101;
const MAX_NODES: u16 = 9;
/// The default cargo profile, tuned for compile time.
const QUICK_PROFILE: &str = "quick";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of nodes [default: 3, or the nodes of the existing cluster]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_NODES)))]
    nodes: Option<u16>,
    /// Client port of n1; n2 uses the next one, and so on. Peer ports are 100 higher [default:
    /// 7101]
    #[arg(long, value_name = "PORT",
          value_parser = clap::value_parser!(u16).range(1..=i64::from(u16::MAX - PEER_PORT_OFFSET - MAX_NODES)))]
    base_port: Option<u16>,
    #[command(flatten)]
    location: Location,
    /// Use an optimised build, for benchmarks. Compiling takes several times as long. Restarts the nodes if they are
    /// running another build
    #[arg(long, conflicts_with_all = ["debug", "bin_dir"])]
    release: bool,
    /// Build with debug information
    #[arg(long)]
    debug: bool,
    /// Use the kvd and kvctl in this directory and build nothing
    #[arg(long, value_name = "DIR", hide = true)]
    bin_dir: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let lock = args.location.lock()?;
    let mut cluster = load_or_plan(args, &lock)?;
    let switch_to_release = args.release && !cluster.bin_dir.ends_with("release");
    if let Some(status) = status_if_serving(&cluster).filter(|_| !switch_to_release) {
        println!("The cluster is already running.\n");
        print_overview(&cluster, &status, &args.location);
        return Ok(ExitCode::SUCCESS);
    }
    cluster.bin_dir = build_binaries(args, &cluster)?;
    if switch_to_release {
        cluster_down::stop(&mut cluster, &lock)?;
    }
    let mut launch = Launch::new(&mut cluster, &lock);
    match bring_up(&mut launch, &lock) {
        Ok(status) => {
            println!();
            print_overview(&cluster, &status, &args.location);
            Ok(ExitCode::SUCCESS)
        }
        Err(failure) => {
            launch.abort(&failure)?;
            Ok(ExitCode::FAILURE)
        }
    }
}

/// Restarts the cluster with the release build if it is running the default build. Benchmarks call this first.
pub(crate) fn ensure_optimised(location: &Location) -> Result<()> {
    let cluster = location.cluster()?;
    if is_quick(&cluster) && cluster.any_running() {
        eprintln!("the cluster is running an unoptimised build; restarting it with the release build");
        let location = Location::at(&location.path()?);
        let args =
            Args { nodes: None, base_port: None, location, release: true, debug: false, bin_dir: None };
        ensure!(run(&args)? == ExitCode::SUCCESS, "the cluster failed to start with the release build");
    }
    Ok(())
}

fn is_quick(cluster: &Cluster) -> bool {
    cluster.bin_dir.ends_with(QUICK_PROFILE)
}

fn load_or_plan(args: &Args, lock: &Lock) -> Result<Cluster> {
    let nodes = args.nodes.unwrap_or(DEFAULT_NODES);
    let base_port = args.base_port.unwrap_or(DEFAULT_BASE_PORT);
    let requested = Cluster::plan(lock.dir(), nodes, base_port, Path::new(""));
    let Some(existing) = Cluster::load(lock.dir())? else { return Ok(requested) };
    let no_layout_requested = args.nodes.is_none() && args.base_port.is_none();
    if no_layout_requested || existing.endpoints() == requested.endpoints() {
        return Ok(existing);
    }
    if existing.served || existing.any_running() {
        bail!(
            "{} already contains a cluster at {}. To start that cluster, omit --nodes and --base-port. To create \
             a new cluster, choose another --dir, or remove the existing cluster and its data with cargo xtask \
             cluster-down --wipe{}",
            command::display_path(lock.dir()),
            existing.endpoints(),
            args.location.dir_flag()
        );
    }
    // The existing cluster never served a client, so its directories contain no acknowledged writes. Remove the
    // directories, because they refer to the old ports.
    for node in &existing.nodes {
        node.remove_directory()?;
    }
    Ok(requested)
}

fn status_if_serving(cluster: &Cluster) -> Option<ClusterStatus> {
    let running = cluster.nodes.iter().all(|node| node.is_running());
    if !cluster.served || !running {
        return None;
    }
    let status = cluster.kvctl().status(STATUS_TIMEOUT).ok()?;
    Goal::Leader.unmet_reason(cluster, &status).is_none().then_some(status)
}

/// Builds kvd and kvctl. Returns their directory.
fn build_binaries(args: &Args, cluster: &Cluster) -> Result<PathBuf> {
    if let Some(bin_dir) = &args.bin_dir {
        return Ok(std::path::absolute(bin_dir)?);
    }
    build::binaries(match args {
        Args { release: true, .. } => "release",
        Args { debug: true, .. } => "debug",
        // Restart stopped nodes with the same build as those still running.
        _ if cluster.any_running() && cluster.bin_dir.ends_with("release") => "release",
        _ if cluster.any_running() && cluster.bin_dir.ends_with("debug") => "debug",
        _ => return build::test_binaries(build::TestBuild::Quick),
    })
}

/// Starts the nodes that are not running, waits for a leader, and checks that the cluster works.
fn bring_up(launch: &mut Launch<'_>, lock: &Lock) -> Result<ClusterStatus, Failure> {
    let begin = Instant::now();
    for position in 0..launch.cluster().nodes.len() {
        let node = &launch.cluster().nodes[position];
        if node.is_running() {
            eprintln!("{} is already running", node.name);
        } else {
            launch.start(position)?;
        }
    }
    eprintln!("waiting for the nodes to start and elect a leader");
    launch.wait(Goal::Leader)?;
    eprintln!("leader elected after {:.2} s", begin.elapsed().as_secs_f64());
    let cluster = launch.cluster();
    smoke_test(cluster)?;
    cluster.served = true;
    cluster.save(lock)?;
    Ok(cluster.kvctl().status(STATUS_TIMEOUT)?)
}

/// Writes a key, reads it back and deletes it.
fn smoke_test(cluster: &Cluster) -> Result<()> {
    let kvctl = cluster.kvctl();
    let key = "xtask/cluster-up";
    let value = std::process::id().to_string();
    let begin = Instant::now();
    kvctl.run(&["put", key, &value])?;
    let found = kvctl.run(&["get", key])?;
    if found.trim_end() != value {
        bail!("key {key}: found {:?}, expected {value:?}", found.trim_end());
    }
    kvctl.run(&["del", key])?;
    eprintln!("wrote, read and deleted a key in {:.0} ms", begin.elapsed().as_secs_f64() * 1e3);
    Ok(())
}

/// Prints the table of nodes and some commands to try next.
fn print_overview(cluster: &Cluster, status: &ClusterStatus, location: &Location) {
    let flag = location.dir_flag();
    let is_leader = |address: &str| status.leader().is_some_and(|leader| leader.client_address == address);
    let leader =
        cluster.nodes.iter().find(|node| is_leader(&node.client_address)).unwrap_or(&cluster.nodes[0]);
    let name = &leader.name;
    println!("{}\n\nNext:", render(cluster, Some(status)));
    let lines = [
        (format!("eval \"$(cargo xtask env{flag})\""), "sets KV_ENDPOINTS and PATH in this shell"),
        ("kvctl put hello world".to_owned(), "returns once the write is on disk on a majority of nodes"),
        ("kvctl get hello".to_owned(), "reads the key back (linearizable)"),
        ("kvctl status".to_owned(), "shows the status of every node"),
        (format!("cargo xtask kill {name}{flag}"), "kills the leader; another node takes over"),
        (format!("cargo xtask restart {name}{flag}"), "restarts the killed node, which then catches up"),
        (format!("cargo xtask cluster-down{flag}"), "stops the cluster; --wipe also removes its data"),
    ];
    let width = lines.iter().map(|(line, _)| line.len()).max().unwrap_or(0);
    for (line, description) in lines {
        println!("  {line:<width$}  # {description}");
    }
    if is_quick(cluster) {
        println!(
            "\nThis build is not optimised. Before benchmarking, run cargo xtask cluster-up --release{flag}"
        );
    }
}
