//! `outages`: measures how long writes stall when the leader fails.
//!
//! Each round injects a [`Fault`] into the leader while `kvctl bench` is writing with 16 callers. The outage is the
//! longest gap between successful writes. All nodes are brought back before the next round.

use std::process::{Command, ExitCode, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use rustix::process::Signal;
use serde::Deserialize;

use crate::cluster::{Cluster, Goal, Launch, Location, Lock, STATUS_TIMEOUT, STOP_GRACE_PERIOD, columns};
use crate::machine::Machine;
use crate::process::{POLL_INTERVAL, Process};

const CALLERS: &str = "16";
/// The duration of a round's measurement in seconds. It must be longer than any outage.
const SECONDS: &str = "2";
/// Delay between starting `kvctl bench` and injecting the fault. Includes the benchmark's half-second warm-up.
const FAULT_AFTER: Duration = Duration::from_millis(900);
/// Timeout for electing a leader and letting all nodes catch up between rounds.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of outages per fault
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Faults to inject into the leader
    #[arg(long, value_enum, value_delimiter = ',', value_name = "FAULT,..", default_values_t = Fault::ALL)]
    faults: Vec<Fault>,
    #[command(flatten)]
    location: Location,
}

/// A fault to inject into the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Fault {
    /// Its process is killed (SIGKILL)
    Kill,
    /// Its process shuts down cleanly (SIGTERM)
    Term,
    /// Its process is frozen (SIGSTOP)
    Freeze,
    /// Leadership moves to another node (kvctl leader move)
    Move,
}

/// The part of the output of `kvctl bench -o json` that this command reads.
#[derive(Deserialize)]
struct Load {
    longest_gap_us: u64,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    super::cluster_up::ensure_optimised(&args.location)?;
    let (lock, mut cluster) = args.location.lock_and_load()?;
    let mut rows = Vec::new();
    for &fault in &args.faults {
        let mut outages = Vec::new();
        for round in 1..=args.rounds {
            outages.push(measure(&mut cluster, &lock, fault)?);
            eprintln!("{fault:?} {round}/{}: {:?}", args.rounds, outages[outages.len() - 1]);
        }
        rows.push(row(fault, outages));
    }
    println!("{}\n", columns(["FAULT", "ROUNDS", "MEDIAN MS", "P99 MS", "LONGEST MS"], rows.into_iter()));
    println!("{} nodes, {CALLERS} writers; machine: {}", cluster.nodes.len(), Machine::detect());
    Ok(ExitCode::SUCCESS)
}

/// Measures one outage. When this function returns, all nodes are running again.
fn measure(cluster: &mut Cluster, lock: &Lock, fault: Fault) -> Result<Duration> {
    let leader = wait_for_catch_up(cluster)?;
    let mut bench = cluster.kvctl().command();
    bench.args(["-o", "json", "bench", "--callers", CALLERS, "--connections", CALLERS, "--seconds", SECONDS]);
    let bench = bench.stdout(Stdio::piped()).spawn().context("cannot start kvctl")?;
    thread::sleep(FAULT_AFTER);
    let process = cluster.nodes[leader].live_process().context("the leader exited unexpectedly")?;
    let injected = inject(fault, cluster, process);
    // Wait for `kvctl bench` even if the fault injection failed. It exits after `SECONDS` in either case.
    let output = bench.wait_with_output().context("kvctl bench")?;
    injected?;
    match fault {
        Fault::Kill | Fault::Term => restart(cluster, lock, leader)?,
        Fault::Freeze => drop(process.signal(Signal::CONT)?),
        Fault::Move => {}
    }
    ensure!(output.status.success(), "kvctl bench: {}", output.status);
    let report: Load =
        serde_json::from_slice(&output.stdout).context("kvctl bench did not print valid JSON")?;
    Ok(Duration::from_micros(report.longest_gap_us))
}

fn inject(fault: Fault, cluster: &Cluster, leader: Process) -> Result<()> {
    let signal = match fault {
        Fault::Kill => Signal::KILL,
        Fault::Term => Signal::TERM,
        Fault::Freeze => Signal::STOP,
        Fault::Move => return run_checked(cluster.kvctl().command().args(["leader", "move"])),
    };
    leader.signal(signal).map(drop)
}

/// Waits until all nodes have applied all committed entries. Returns the leader's index in `cluster.nodes`.
fn wait_for_catch_up(cluster: &Cluster) -> Result<usize> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while Instant::now() < deadline {
        let status = cluster.kvctl().status(STATUS_TIMEOUT)?;
        let committed = status.leader().and_then(|leader| leader.commit_index);
        let is_caught_up = |address| {
            let applied = status.node(address).and_then(|node| node.applied_index);
            committed.is_some() && applied >= committed
        };
        if cluster.nodes.iter().all(|node| is_caught_up(&node.client_address)) {
            let leader = status.leader().map(|leader| leader.client_address.as_str());
            let position = cluster.nodes.iter().position(|node| Some(node.client_address.as_str()) == leader);
            return position.context("the leader is not a node of this cluster");
        }
        thread::sleep(POLL_INTERVAL);
    }
    bail!(
        "the nodes did not converge within {} s of the last round: see cargo xtask cluster-status",
        RECOVERY_TIMEOUT.as_secs()
    )
}

fn restart(cluster: &mut Cluster, lock: &Lock, position: usize) -> Result<()> {
    if let Some(process) = cluster.nodes[position].live_process() {
        process.terminate(STOP_GRACE_PERIOD)?;
    }
    let mut launch = Launch::new(cluster, lock);
    match launch.start(position).and_then(|()| launch.wait(Goal::Reachable(position))) {
        Ok(_status) => Ok(()),
        Err(failure) => {
            launch.abort(&failure)?;
            bail!("a node failed to restart")
        }
    }
}

fn run_checked(command: &mut Command) -> Result<()> {
    let output = command.output().context("cannot start kvctl")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

fn row(fault: Fault, mut outages: Vec<Duration>) -> [String; 5] {
    outages.sort_unstable();
    let millis = |outage: Duration| format!("{:.0}", outage.as_secs_f64() * 1000.0);
    // With fewer than 100 samples, the 99th percentile is the longest outage.
    let p99 = (outages.len() * 99).div_ceil(100) - 1;
    let name = format!("{fault:?}").to_lowercase();
    let (median, longest) = (outages[outages.len() / 2], outages[outages.len() - 1]);
    [name, outages.len().to_string(), millis(median), millis(outages[p99]), millis(longest)]
}

impl Fault {
    const ALL: [Self; 4] = [Self::Kill, Self::Term, Self::Freeze, Self::Move];
}

impl std::fmt::Display for Fault {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&format!("{self:?}").to_lowercase())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_p99_of_100_rounds_is_the_second_longest_outage() {
        let outages = (1..=100).rev().map(Duration::from_millis).collect();
        assert_eq!(row(Fault::Kill, outages), ["kill", "100", "51", "99", "100"]);
        assert_eq!(row(Fault::Move, vec![Duration::from_millis(7)]), ["move", "1", "7", "7", "7"]);
    }
}
