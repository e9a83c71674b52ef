//! `stop NODE`: freezes the process of one node. Its connections stay open.

use std::process::ExitCode;

use anyhow::{Result, bail};
use rustix::process::Signal;

use crate::cluster::Location;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the node, for example n2
    node: String,
    #[command(flatten)]
    location: Location,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let cluster = args.location.cluster()?;
    let Some(process) = cluster.node(&args.node)?.live_process() else {
        bail!("{} is not running", args.node)
    };
    process.signal(Signal::STOP)?;
    println!("{} (pid {}) frozen; resume it with cargo xtask cont {}", args.node, process.pid, args.node);
    Ok(ExitCode::SUCCESS)
}
