//! `cluster-down`: stops the local cluster. Stops the leader last, so that no election is
//! necessary.

use std::process::ExitCode;

use anyhow::Result;
use rustix::process::Signal;

use crate::cluster::{Cluster, Location, Lock, STATUS_TIMEOUT, STOP_GRACE_PERIOD};
use crate::command::display_path;
use crate::process::StopOutcome;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    location: Location,
    /// Also remove the data directories, the logs and the cluster's state file
    #[arg(long)]
    wipe: bool,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    if !args.location.path()?.exists() {
        println!("No cluster in {}.", display_path(&args.location.path()?));
        return Ok(ExitCode::SUCCESS);
    }
    let lock = args.location.lock()?;
    let Some(mut cluster) = Cluster::load(lock.dir())? else {
        println!("No cluster in {}.", display_path(lock.dir()));
        return Ok(ExitCode::SUCCESS);
    };
    stop(&mut cluster, &lock)?;
    let dir = display_path(lock.dir());
    if args.wipe {
        lock.wipe(&cluster)?;
        println!("Stopped the cluster and removed its data from {dir}.");
    } else {
        println!("Stopped the cluster. Its data remains in {dir}.");
    }
    Ok(ExitCode::SUCCESS)
}

/// Stops all followers at once, then the leader.
pub(super) fn stop(cluster: &mut Cluster, lock: &Lock) -> Result<()> {
    let leader = leader(cluster);
    let running: Vec<_> =
        (0..cluster.nodes.len()).filter(|&position| cluster.nodes[position].is_running()).collect();
    let (leaders, followers): (Vec<_>, Vec<_>) =
        running.into_iter().partition(|&position| Some(position) == leader);
    for batch in [followers, leaders] {
        for &position in &batch {
            if let Some(process) = cluster.nodes[position].process {
                process.signal(Signal::TERM)?;
            }
        }
        for position in batch {
            let node = &mut cluster.nodes[position];
            let Some(process) = node.process.take() else { continue };
            let killed = process.terminate(STOP_GRACE_PERIOD)? == StopOutcome::Killed;
            let outcome = if killed { "did not stop in time and was killed" } else { "stopped" };
            eprintln!("{} (pid {}) {outcome}", node.name, process.pid);
            cluster.save(lock)?;
        }
    }
    Ok(())
}

/// Returns the leader's position in `cluster.nodes`, or `None` if there is no leader or no node responds.
fn leader(cluster: &Cluster) -> Option<usize> {
    if !cluster.any_running() {
        return None;
    }
    let status = cluster.kvctl().status(STATUS_TIMEOUT).ok()?;
    let address = &status.leader()?.client_address;
    cluster.nodes.iter().position(|node| node.client_address == *address)
}
