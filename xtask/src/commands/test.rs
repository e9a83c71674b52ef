//! `test`: runs the workspace's tests, or one of the suites in `suite`.
//!
//! Cargo builds the test binaries and runs the doctests. `runner` then runs every other test in its own process, and
//! `output` prints the summary.

mod output;
mod released_programs;
mod runner;
mod suite;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;
use std::{env, fs, thread};

use anyhow::{Context, Result, ensure};

use self::output::Summary;
use self::runner::{Outcome, Runner, Test};
use self::suite::SuiteArgs;
use crate::build::TestBuild;
use crate::commands::{package, sim};
use crate::scratch::TemporaryDirectory;
use crate::{command, help, parallel, workspace};

/// How many tests run concurrently in addition to one per core. Most tests spend their time waiting for I/O or
/// timeouts, which leaves the cores idle. The number does not grow with the core count, because all tests share one
/// disk.
const EXTRA_WORKERS: usize = 4;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Test only this crate; can be repeated
    #[arg(short = 'p', long = "package", value_name = "CRATE")]
    crates: Vec<String>,
    /// Also run the ignored tests, the simulations and the last release's programs, in an optimised build
    #[arg(long)]
    slow: bool,
    #[command(flatten)]
    suite: SuiteArgs,
    /// Arguments for cargo test, as in: -- --test it some_name. A name filter also matches ignored tests
    #[arg(last = true, help_heading = None)]
    arguments: Vec<String>,
}

impl Args {
    const fn build(&self) -> TestBuild {
        if self.slow { TestBuild::Optimised } else { TestBuild::Quick }
    }

    /// Whether the selection includes the simulator, which counts as one slow test of raft-core.
    fn covers_simulation(&self) -> bool {
        let core = self.crates.is_empty() || self.crates.iter().any(|name| name == "raft-core");
        core && self.arguments.is_empty()
    }

    fn has_argument(&self, option: &str) -> bool {
        self.arguments.iter().any(|word| word == option)
    }

    /// The number of tests that run at once.
    fn workers(&self) -> Result<usize> {
        let words = self.arguments.iter().flat_map(|word| word.split('='));
        let option = words.skip_while(|word| *word != "--test-threads").nth(1).map(str::to_owned);
        let Some(text) = option.or_else(|| env::var("RUST_TEST_THREADS").ok()) else {
            return Ok(parallel::cores() + EXTRA_WORKERS);
        };
        let count = text.parse().map(NonZeroUsize::get);
        count.with_context(|| {
            format!("--test-threads or RUST_TEST_THREADS is {text:?}, expected a number above 0")
        })
    }

    /// Whether the selected tests may spawn binaries or examples. Unit tests and doctests never do.
    fn needs_binaries(&self) -> bool {
        let has = |prefix: &str| {
            self.arguments.iter().take_while(|word| *word != "--").any(|word| word.starts_with(prefix))
        };
        !(has("--lib") || has("--doc")) || has("--test") || has("--all-targets")
    }
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    if help::is_requested(&args.arguments) {
        return command::status(&mut workspace::cargo(["test", "--help"]));
    }
    match args.suite.selected() {
        Ok(Some(suite)) => args.suite.run(suite),
        Ok(None) => test_workspace(args),
        Err(usage) => {
            eprintln!("error: {usage}");
            Ok(ExitCode::from(2))
        }
    }
}

fn test_workspace(args: &Args) -> Result<ExitCode> {
    let mut cargo = cargo_test(args.build(), &args.crates)?;
    let workers = args.workers()?;
    let begin = Instant::now();
    let bin_dir = args.build().bin_dir()?;
    let env_vars = build_binaries(args, &bin_dir)?;
    let built = Instant::now();

    let scratch = TemporaryDirectory::new("test", "")?;
    // Cargo invokes `test-programs.sh` for each test binary. Instead of running the binary, the script appends its
    // command line to this file.
    let binary_list = scratch.join("programs");
    fs::write(&binary_list, "").with_context(|| format!("cannot write {}", binary_list.display()))?;
    cargo.args(&args.arguments).env("TEST_PROGRAMS", &binary_list);
    let mut summary = Summary::default();
    if args.slow && released_programs::are_available() {
        released_programs::write(&scratch)?;
        cargo.env("RELEASED_PROGRAMS", &*scratch);
    } else if args.slow {
        let reason = "the git history lacks the last release".to_owned();
        summary.add("the released programs", Outcome::Skipped(vec![reason]));
    }
    summary.run_cargo(cargo)?;
    let mut tests = runner::list(&fs::read_to_string(&binary_list)?)?;
    if args.has_argument("--list") {
        tests.drain(..).for_each(|test| println!("{}: test", test.name));
    }
    if !args.slow {
        let selected = tests.len() + usize::from(args.covers_simulation());
        tests.retain(|test| !test.is_ignored);
        summary.slow_not_run = selected - tests.len();
    }

    let (timed, others): (Vec<_>, Vec<_>) = tests.into_iter().partition(Test::is_timed);
    // Tests that start real nodes run in a separate phase, because the simulations saturate all cores and would make
    // those tests time out.
    let (mut with_nodes, others): (Vec<_>, Vec<_>) = others.into_iter().partition(Test::starts_nodes);
    // Start the slow `releases` tests first, so that they do not end up running alone at the end.
    with_nodes.sort_by_key(|test| !test.title().contains(" releases::"));
    let shows_output =
        ["--nocapture", "--no-capture", "--show-output"].iter().any(|option| args.has_argument(option))
            || env::var_os("RUST_TEST_NOCAPTURE").is_some_and(|value| value != "0");
    let runner = Runner { env_vars: &env_vars, scratch: &scratch, shows_output };
    let mut outcomes = thread::scope(|scope| {
        let simulation = (args.slow && args.covers_simulation()).then(|| scope.spawn(|| simulate(&bin_dir)));
        let outcomes = runner.run(&others, workers);
        if let Some(simulation) = simulation {
            summary.add("the raft-core simulator", simulation.join().expect("the thread does not panic"));
        }
        outcomes
    })?;
    outcomes.extend(runner.run(&with_nodes, workers)?);
    outcomes.extend(runner.run(&timed, 1)?);
    for (test, outcome) in others.iter().chain(&with_nodes).chain(&timed).zip(outcomes) {
        summary.add(&test.title(), outcome);
    }
    eprintln!("built in {} s, tested in {} s", (built - begin).as_secs(), built.elapsed().as_secs());
    println!("{summary}");
    Ok(if summary.is_success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Builds the binaries that the selected tests spawn. Returns environment variables with their paths.
fn build_binaries(args: &Args, bin_dir: &Path) -> Result<Vec<(&'static str, PathBuf)>> {
    if !args.needs_binaries() {
        return Ok(Vec::new());
    }
    command::run(args.build().cargo_test(&args.crates).arg("--no-run"))?;
    let mut env_vars = vec![("KVD", bin_dir.join("kvd")), ("KVCTL", bin_dir.join("kvctl"))];
    if args.crates.is_empty() && package::has_dpkg() {
        env_vars.push(("KVD_PACKAGE", package::build_for_tests(bin_dir)?));
    }
    // Flush the build's dirty pages, which would delay the nodes' fsyncs.
    rustix::fs::sync();
    Ok(env_vars)
}

/// Creates the `cargo test` command for `packages`. An empty list selects all crates. Cargo may also build crates that
/// are not selected, but `test-programs.sh` filters out their tests.
fn cargo_test(build: TestBuild, packages: &[String]) -> Result<Command> {
    let known: Vec<_> =
        workspace::metadata(workspace::root())?.packages.into_iter().map(|package| package.name).collect();
    for package in packages {
        ensure!(known.contains(package), "unknown crate {package}: choose from {}", known.join(", "));
    }
    let selected = if packages.is_empty() { &known } else { packages };
    let script = workspace::root().join("xtask/test-programs.sh");
    let mut test = build.cargo_test(packages);
    test.args(["--no-fail-fast", "--config"]);
    test.arg(format!("target.\"cfg(all())\".runner=[{}]", serde_json::to_string(&script)?));
    test.env("RUSTDOC", script).env("SELECTED_CRATES", selected.join(" "));
    Ok(test)
}

fn simulate(bin_dir: &Path) -> Outcome {
    match sim::simulate_for_tests(bin_dir) {
        Ok(output) => {
            print!("{output}");
            Outcome::Passed
        }
        Err(error) => {
            println!("the simulation failed: {error:#}");
            Outcome::Failed
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn parse(line: &str) -> Result<Args, clap::Error> {
        let words = ["xtask", "test"].into_iter().chain(line.split_whitespace());
        match <crate::Cli as clap::Parser>::try_parse_from(words)?.command {
            crate::Command::Test(args) => Ok(args),
            _ => unreachable!(),
        }
    }

    #[test]
    fn the_simulation_runs_unless_other_crates_or_particular_tests_are_selected() {
        assert!(parse("--slow").unwrap().covers_simulation());
        assert!(parse("--slow -p raft-log -p raft-core").unwrap().covers_simulation());
        assert!(!parse("--slow -p raft-log").unwrap().covers_simulation());
        assert!(!parse("--slow -- some_name").unwrap().covers_simulation());
    }

    #[test]
    fn only_the_raft_crates_are_built_without_the_rest_of_the_workspace() {
        let line = |packages: &[String]| {
            cargo_test(TestBuild::Quick, packages).map(|test| command::shell_line(&test))
        };
        let (all, one) = (line(&[]).unwrap(), line(&["kv-client".to_owned()]).unwrap());
        assert!(one.contains("SELECTED_CRATES=kv-client ") && all.contains("kv-service"), "{one}");
        let (_, build) = all.split_once(" cargo ").unwrap();
        assert!(one.contains(build) && !one.contains(" -p "), "{one}");
        let raft = line(&["raft-log".to_owned()]).unwrap();
        assert!(raft.contains(" -p raft-log ") && !raft.contains("--workspace"), "{raft}");
        assert!(line(&["raft".to_owned()]).unwrap_err().to_string().contains("choose from raft-core"));
    }

    #[test]
    fn only_test_binaries_of_selected_crates_are_recorded() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for package in ["raft-log", "xtask", "raft", "raft-core"] {
            let mut script = Command::new(workspace::root().join("xtask/test-programs.sh"));
            script.env("SELECTED_CRATES", "raft-log xtask").env("CARGO_PKG_NAME", package);
            script.env("TEST_PROGRAMS", file.path()).current_dir("/");
            assert!(script.args([package, "a b"]).status().unwrap().success());
        }
        assert_eq!(fs::read_to_string(&file).unwrap(), "/\0raft-log\0a b\0\n/\0xtask\0a b\0\n");
    }
}
