//! `cont NODE`: resumes a frozen node.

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
    process.signal(Signal::CONT)?;
    println!("{} (pid {}) resumed", args.node, process.pid);
    Ok(ExitCode::SUCCESS)
}
