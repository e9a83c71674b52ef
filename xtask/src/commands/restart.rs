//! `restart NODE`: starts a node again with the same data directory and command line.

use std::process::ExitCode;

use anyhow::Result;

use crate::cluster::{Failure, Goal, Launch, Location, STOP_GRACE_PERIOD, render};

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
    if let Some(process) = cluster.nodes[position].live_process() {
        process.terminate(STOP_GRACE_PERIOD)?;
        eprintln!("{} (pid {}) stopped", args.node, process.pid);
    }
    let mut launch = Launch::new(&mut cluster, &lock);
    let outcome: Result<_, Failure> =
        launch.start(position).and_then(|()| launch.wait(Goal::Reachable(position)));
    match outcome {
        Ok(status) => {
            println!("{}", render(&cluster, Some(&status)));
            Ok(ExitCode::SUCCESS)
        }
        Err(failure) => {
            launch.abort(&failure)?;
            Ok(ExitCode::FAILURE)
        }
    }
}
