//! `sim` and `explore`: build and run raft-core's simulator and its state space explorer.

use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};

use crate::seeded_bugs::copy::SeededBuild;
use crate::{build, command, help};

/// Simulator seeds for `cargo xtask test --slow`. The simulator counts rare situations with *coverage marks*. This
/// range is smaller than the default of `cargo xtask sim`, but still hits every mark several times.
const TESTED_SEEDS: &str = "0..300";

/// The simulator seeds to run with raft-log and raft-snapshot instead of simulated storage. They take about
/// 20 seconds.
const REAL_LOG_SEEDS: &str = "0..70";

#[derive(Debug, Default, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Arguments for the simulator or explorer; --help lists them. Put --bug NAME first to build with that seeded bug
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENT")]
    arguments: Vec<OsString>,
}

impl Args {
    /// Arguments that run the default seeds and require that every coverage mark is hit.
    fn default_run() -> Self {
        Self { arguments: ["--report", "--require-marks"].map(OsString::from).to_vec() }
    }
}

/// Runs the seeds that every change must pass, first with simulated storage and then with real storage, and returns the
/// output. Reuses the simulator binary built by `cargo xtask test --slow`, since it is as fast as a release build.
///
/// # Errors
/// A seed fails.
pub(crate) fn simulate_for_tests(bin_dir: &Path) -> Result<String> {
    let real_log = ["--real-log", "--seeds", REAL_LOG_SEEDS].map(OsString::from).to_vec();
    let simulated =
        [Args::default_run().arguments, ["--seeds", TESTED_SEEDS].map(OsString::from).to_vec()].concat();
    let simulate =
        |arguments| command::run_captured(Command::new(bin_dir.join("examples/sim")).args(arguments));
    [simulated, real_log].into_iter().map(simulate).collect()
}

/// Runs the simulator. Without arguments, it runs its default seeds.
pub(crate) fn simulate(args: &Args) -> Result<ExitCode> {
    let default_run = Args::default_run();
    run("sim", help::SIM, if args.arguments.is_empty() { &default_run } else { args })
}

pub(crate) fn explore(args: &Args) -> Result<ExitCode> {
    run("explore", help::EXPLORE, &strip_obsolete_flag(args))
}

/// Strips the obsolete `--no-symmetry` flag. Symmetry reduction is always on and does not hide any violations.
fn strip_obsolete_flag(args: &Args) -> Args {
    let mut arguments = args.arguments.clone();
    arguments.retain(|argument| argument != "--no-symmetry");
    if arguments != args.arguments {
        eprintln!("warning: --no-symmetry has no effect; symmetric states are always merged");
    }
    Args { arguments }
}

fn run(example: &str, help: &str, args: &Args) -> Result<ExitCode> {
    if help::is_requested(&args.arguments) {
        println!(
            "{help}\nIf the arguments start with --bug NAME, the program runs with that seeded bug enabled."
        );
        return Ok(ExitCode::SUCCESS);
    }
    match args.arguments.split_first() {
        Some((first, rest)) if first == "--bug" => {
            let (name, rest) = rest.split_first().context("--bug: expected the name of a seeded bug")?;
            let copy = SeededBuild::build()?;
            let bug = copy.bug(&name.to_string_lossy())?;
            println!("{}", bug.bug.rule);
            command::status(copy.program(example, bug).args(rest))
        }
        _ => command::status(build::example_command(example)?.args(&args.arguments)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explore_ignores_the_no_symmetry_flag() {
        let args = Args { arguments: ["--nodes", "2", "--no-symmetry"].map(OsString::from).to_vec() };
        assert_eq!(strip_obsolete_flag(&args).arguments, ["--nodes", "2"]);
    }
}
