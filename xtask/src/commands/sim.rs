//! `sim` and `explore`: build and run the simulator and the state exploration of raft-core.

use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, ExitCode, Output};

use anyhow::{Context, Result};

use crate::command;
use crate::seeded_bugs::copy::Copy;

/// The simulator seeds to run with raft-log and raft-snapshot instead of simulated storage. They take about
/// 20 seconds.
const REAL_LOG_SEEDS: &str = "0..70";

#[derive(Debug, Default, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Arguments of the program; --help lists them. With --bug NAME first, the program contains
    /// that seeded bug
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENT")]
    arguments: Vec<OsString>,
}

impl Args {
    /// Arguments that run the default seeds, all of which must pass. Together, the seeds must reach every
    /// coverage mark (a rare situation that the simulator counts).
    fn slice() -> Self {
        Self { arguments: ["--report", "--require-marks"].map(OsString::from).to_vec() }
    }
}

/// Runs the seeds that every change must pass: first with the simulated stores, then with the real ones. Uses
/// the simulator that `cargo xtask test` has built, which is as fast as a release build. Returns the output, and
/// whether all seeds have passed.
///
/// The simulator has the lowest priority, so it can use the time in which other tests wait.
pub(crate) fn simulate_tested(programs: &Path) -> Result<(String, bool)> {
    let real_log = ["--real-log", "--seeds", REAL_LOG_SEEDS].map(OsString::from).to_vec();
    let mut text = String::new();
    for arguments in [Args::slice().arguments, real_log] {
        let mut sim = Command::new("nice");
        sim.args(["-n", "19"]).arg(programs.join("examples/sim")).args(arguments);
        let line = command::typed(&sim);
        let Output { status, stdout, stderr } =
            sim.output().with_context(|| format!("cannot start `{line}`"))?;
        text += &format!("$ {line}\n{}", String::from_utf8_lossy(&[stdout, stderr].concat()));
        if !status.success() {
            return Ok((format!("{text}`{line}` failed: {status}\n"), false));
        }
    }
    Ok((text, true))
}

/// Runs the simulator. Without arguments, it runs the seeds that every change must pass.
pub(crate) fn simulate(args: &Args) -> Result<ExitCode> {
    let slice = Args::slice();
    run("sim", if args.arguments.is_empty() { &slice } else { args })
}

pub(crate) fn explore(args: &Args) -> Result<ExitCode> {
    run("explore", &without_obsolete(args))
}

/// Removes `--no-symmetry`. The exploration always merges symmetric states, and finds the same violations.
fn without_obsolete(args: &Args) -> Args {
    let mut arguments = args.arguments.clone();
    arguments.retain(|argument| argument != "--no-symmetry");
    if arguments != args.arguments {
        eprintln!("warning: --no-symmetry has no effect; symmetric states count as one");
    }
    Args { arguments }
}

fn run(program: &str, args: &Args) -> Result<ExitCode> {
    match args.arguments.split_first() {
        Some((first, rest)) if first == "--bug" => {
            let (name, rest) = rest.split_first().context("--bug: expected the name of a seeded bug")?;
            let copy = Copy::build()?;
            let bug = copy.bug(&name.to_string_lossy())?;
            println!("{}", bug.bug.rule);
            command::status(copy.program(program, bug).args(rest))
        }
        _ => command::run_example(&["-p", "raft-core", "--features", "testing"], program, &args.arguments),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exploration_accepts_the_obsolete_switch_for_symmetry() {
        let args = Args { arguments: ["--nodes", "2", "--no-symmetry"].map(OsString::from).to_vec() };
        assert_eq!(without_obsolete(&args).arguments, ["--nodes", "2"]);
    }
}
