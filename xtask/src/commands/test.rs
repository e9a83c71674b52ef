//! `test`: runs all tests of the workspace and a part of the simulation. Cargo builds and selects the tests, and runs
//! the doctests. `runner` runs the others, and `output` has the last lines.

mod output;
mod runner;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;
use std::{env, fs, thread};

use anyhow::{Context, Result, ensure};

use self::output::Summary;
use self::runner::{Outcome, Runner, Test};
use crate::commands::{clients, conformance, crate_files, library, package, sim, upgrade};
use crate::scratch::TemporaryFolder;
use crate::{build, command, help, parallel, workspace};

/// Most tests wait for disks, sockets and timeouts, so this many more tests run than there are cores. All tests share
/// one disk, so the number does not grow with the cores.
const WAITING_TESTS: usize = 4;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("programs").args(["upgrade", "conformance", "clients", "images", "memory"]))]
pub(crate) struct Args {
    /// Test only this crate; can be repeated
    #[arg(short, long = "package", value_name = "CRATE")]
    packages: Vec<String>,
    #[command(flatten)]
    clients: clients::ClientArgs,
    #[command(flatten)]
    upgrade: upgrade::UpgradeArgs,
    /// Run the storage tests of Kubernetes against kvd instead. Needs 2 GB for Go and the sources
    #[arg(long, conflicts_with_all = ["clients", "packages", "arguments"])]
    conformance: bool,
    /// Test the images in real containers instead. Needs Docker and docker-compose, and pulls no image
    #[arg(long, conflicts_with_all = ["packages", "arguments"])]
    images: bool,
    /// With --images, let the build stage of the Dockerfile compile the programs
    #[arg(long, requires = "images")]
    compile: bool,
    /// Run clusters under limits of memory that the kernel enforces instead. Needs Docker, 20 minutes and 40 GB of disk
    #[arg(long, conflicts_with_all = ["packages", "arguments"])]
    memory: bool,
    /// With --upgrade, --conformance, --clients, --images or --memory, test the programs in this folder [default: build this tree]
    #[arg(long, value_name = "DIR", requires = "programs")]
    bin_dir: Option<PathBuf>,
    /// Build and run the program of docs/library.md instead, from the last commit
    #[arg(long = "library")]
    guide: bool,
    /// Build a release instead, and start clusters from each of its files and from cargo install. Needs Docker
    #[arg(long, conflicts_with_all = ["programs", "packages", "arguments"])]
    installation: bool,
    /// Run cargo package instead, and test kvd and kvctl as installed from the .crate files
    #[arg(long = "packages")]
    crate_files: bool,
    /// Arguments for cargo test, for example: cargo xtask test -- --test it some_name
    #[arg(last = true)]
    arguments: Vec<String>,
}

impl Args {
    /// The folder with the `kvd` and the `kvctl` to test.
    fn programs(&self) -> Result<PathBuf> {
        self.bin_dir.as_ref().map_or_else(build::tested_programs, |dir| Ok(std::path::absolute(dir)?))
    }

    /// Whether to run the simulation. It runs only if raft-core is among the tested crates and there are no
    /// extra arguments for `cargo test`.
    fn covers_simulation(&self) -> bool {
        let core = self.packages.is_empty() || self.packages.iter().any(|package| package == "raft-core");
        core && self.arguments.is_empty()
    }

    fn has(&self, option: &str) -> bool {
        self.arguments.iter().any(|word| word == option)
    }

    /// The number of tests that run at once.
    fn workers(&self) -> Result<usize> {
        let words = self.arguments.iter().flat_map(|word| word.split('='));
        let option = words.skip_while(|word| *word != "--test-threads").nth(1).map(str::to_owned);
        let Some(text) = option.or_else(|| env::var("RUST_TEST_THREADS").ok()) else {
            return Ok(parallel::cores() + WAITING_TESTS);
        };
        let count = text.parse().map(NonZeroUsize::get);
        count.with_context(|| {
            format!("--test-threads or RUST_TEST_THREADS is {text:?}, expected a number above 0")
        })
    }

    /// Whether the selected tests can start programs and examples. Unit tests and doctests start none.
    fn needs_programs(&self) -> bool {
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
    if args.upgrade.upgrade {
        return upgrade::run(&args.upgrade, &args.programs()?);
    }
    if args.conformance {
        return conformance::run(&args.programs()?);
    }
    if args.images {
        return clients::run_images(&args.programs()?, args.compile);
    }
    if args.memory {
        return clients::run_memory(&args.programs()?);
    }
    if args.installation {
        return clients::run_installation();
    }
    if args.guide {
        return library::run();
    }
    if args.crate_files {
        return crate_files::run();
    }
    if args.clients.is_set() {
        return clients::run(&args.clients, &args.programs()?);
    }
    test_workspace(args)
}

fn test_workspace(args: &Args) -> Result<ExitCode> {
    let mut cargo = cargo_test(&args.packages)?;
    let workers = args.workers()?;
    let begin = Instant::now();
    let bin_dir = workspace::target()?.join("debug");
    let variables = build_programs(args, &bin_dir)?;
    let built = Instant::now();

    let scratch = TemporaryFolder::new("test", "")?;
    let programs = scratch.join("programs");
    fs::write(&programs, "").with_context(|| format!("cannot write {}", programs.display()))?;
    cargo.args(&args.arguments).env("TEST_PROGRAMS", &programs);
    let mut summary = Summary::default();
    summary.run_cargo(cargo)?;
    let mut tests = runner::list(&fs::read_to_string(&programs)?)?;
    if args.has("--list") {
        tests.drain(..).for_each(|test| println!("{}: test", test.name));
    }

    let (timed, others): (Vec<_>, Vec<_>) = tests.into_iter().partition(Test::is_timed);
    // The simulations use all cores, and real nodes beside them would miss their own time limits.
    let (with_nodes, others): (Vec<_>, Vec<_>) = others.into_iter().partition(Test::starts_nodes);
    let shows_output = ["--nocapture", "--no-capture", "--show-output"].iter().any(|option| args.has(option))
        || env::var_os("RUST_TEST_NOCAPTURE").is_some_and(|value| value != "0");
    let runner = Runner { variables: &variables, scratch: &scratch, shows_output };
    let mut outcomes = thread::scope(|scope| {
        let simulation = args.covers_simulation().then(|| scope.spawn(|| simulate(&bin_dir)));
        let outcomes = runner.run(&others, workers);
        if let Some(simulation) = simulation {
            summary.add("the simulator of raft-core", simulation.join().expect("the thread does not panic"));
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

/// Builds what the selected tests start. Returns the environment variables that tell the tests where it is.
fn build_programs(args: &Args, bin_dir: &Path) -> Result<Vec<(&'static str, PathBuf)>> {
    if !args.needs_programs() {
        return Ok(Vec::new());
    }
    command::run(build::as_tested("test").arg("--no-run"))?;
    let mut variables = vec![("KVD", bin_dir.join("kvd")), ("KVCTL", bin_dir.join("kvctl"))];
    if args.packages.is_empty() && package::is_possible() {
        variables.push(("KVD_PACKAGE", package::for_tests(bin_dir)?));
    }
    // Unwritten files of the build would delay the syncs of the nodes.
    rustix::fs::sync();
    Ok(variables)
}

/// Creates the command that selects the tests of these crates, or of all if there are none. Cargo's own `-p` would
/// change the features of the build, so a script ignores the other crates.
fn cargo_test(packages: &[String]) -> Result<Command> {
    let known: Vec<_> =
        workspace::metadata(workspace::root())?.packages.into_iter().map(|package| package.name).collect();
    for package in packages {
        ensure!(known.contains(package), "no crate {package}: choose from {}", known.join(", "));
    }
    let selected = if packages.is_empty() { &known } else { packages };
    let script = workspace::root().join("xtask/test-programs.sh");
    let mut test = build::as_tested("test");
    test.args(["--no-fail-fast", "--config"]);
    test.arg(format!("target.\"cfg(all())\".runner=[{}]", serde_json::to_string(&script)?));
    test.env("RUSTDOC", script).env("SELECTED_CRATES", selected.join(" "));
    Ok(test)
}

fn simulate(bin_dir: &Path) -> Outcome {
    match sim::simulate_tested(bin_dir) {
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

    #[test]
    fn the_simulation_runs_unless_other_crates_or_particular_tests_are_selected() {
        let args = |packages: &[&str], arguments: &[&str]| Args {
            images: false,
            memory: false,
            compile: false,
            clients: clients::ClientArgs::default(),
            upgrade: upgrade::UpgradeArgs::default(),
            conformance: false,
            bin_dir: None,
            guide: false,
            installation: false,
            crate_files: false,
            packages: packages.iter().map(|&package| package.to_owned()).collect(),
            arguments: arguments.iter().map(|&argument| argument.to_owned()).collect(),
        };
        assert!(args(&[], &[]).covers_simulation());
        assert!(args(&["raft-log", "raft-core"], &[]).covers_simulation());
        assert!(!args(&["raft-log"], &[]).covers_simulation());
        assert!(!args(&[], &["some_name"]).covers_simulation());
    }

    #[test]
    fn selected_crates_use_the_build_of_the_whole_workspace() {
        let line = |packages: &[String]| cargo_test(packages).map(|test| command::typed(&test));
        let (all, one) = (line(&[]).unwrap(), line(&["raft-core".to_owned()]).unwrap());
        assert!(one.contains("SELECTED_CRATES=raft-core ") && all.contains("kv-service"), "{one}");
        let (_, build) = all.split_once(" cargo ").unwrap();
        assert!(one.contains(build) && !one.contains(" -p "), "{one}");
        assert!(line(&["raft".to_owned()]).unwrap_err().to_string().contains("choose from raft-core"));
    }

    #[test]
    fn only_the_programs_of_selected_crates_are_recorded() {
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
