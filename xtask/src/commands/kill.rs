//! `kill NODE`: kills a node's process to simulate a crash.

use std::process::ExitCode;

use anyhow::{Result, bail};

use crate::cluster::Location;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the node, for example n2
    node: String,
    #[command(flatten)]
    location: Location,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let (lock, mut cluster) = args.location.lock_and_load()?;
    let position = cluster.position(&args.node)?;
    let Some(process) = cluster.nodes[position].live_process() else { bail!("{} is not running", args.node) };
    process.kill()?;
    cluster.nodes[position].process = None;
    cluster.save(&lock)?;
    println!("{} (pid {}) killed", args.node, process.pid);
    Ok(ExitCode::SUCCESS)
}
