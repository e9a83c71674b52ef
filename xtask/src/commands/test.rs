//! `test`: runs all tests of the workspace, a part of the simulation and all seeded bugs, and prints the
//! total number of tests.

mod output;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;
use std::{env, thread};

use anyhow::{Result, ensure};

use crate::commands::{bugs, clients, conformance, crate_files, library, package, sim, upgrade};
use crate::{build, command, help, parallel, workspace};

/// Most tests wait for disks, sockets and timeouts, so this many more tests run than there are cores. All tests share
/// one disk, so the number does not grow with the cores.
const WAITING_TESTS: usize = 4;
/// The lowest priority of a thread, which the processes that it starts inherit.
const LOWEST_PRIORITY: i32 = 19;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("programs").args(["upgrade", "conformance", "clients"]))]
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
    /// With --upgrade, --conformance or --clients, test the programs in this folder [default: build this tree]
    #[arg(long, value_name = "DIR", requires = "programs")]
    bin_dir: Option<PathBuf>,
    /// Build and run the program of docs/library.md instead, from the last commit
    #[arg(long = "library")]
    guide: bool,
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
    if args.guide {
        return library::run();
    }
    if args.crate_files {
        return crate_files::run();
    }
    if args.clients.is_set() {
        return clients::run(&args.clients, &args.programs()?);
    }
    let mut test = cargo_test(&args.packages)?;
    test.args(&args.arguments);
    let (begin, bin_dir) = (Instant::now(), workspace::target()?.join("debug"));
    if args.needs_programs() {
        command::run(build::as_tested("test").arg("--no-run"))?;
        test.env("KVD", bin_dir.join("kvd")).env("KVCTL", bin_dir.join("kvctl"));
        if args.packages.is_empty() && package::is_possible() {
            test.env("KVD_PACKAGE", package::build(&bin_dir, "none")?);
        }
    }
    let built = Instant::now();
    let (tests, simulation) = thread::scope(|scope| {
        let simulation = args.covers_simulation().then(|| scope.spawn(|| simulate(&bin_dir)));
        (output::counted(test), simulation.map(|thread| thread.join().expect("the thread does not panic")))
    });
    let (count, success) = tests?;
    let simulation = simulation.transpose();
    if let Err(error) = &simulation {
        println!("the simulation failed: {error:#}");
    }
    eprintln!(
        "built in {:.0} s, tested in {:.0} s",
        (built - begin).as_secs_f64(),
        built.elapsed().as_secs_f64()
    );
    println!("{count}");
    Ok(if success && simulation.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Creates the command that tests these crates, or all if there are none. Cargo's own `-p` would change the
/// features of the build, so a script skips the tests of the other crates.
fn cargo_test(packages: &[String]) -> Result<Command> {
    let mut test = build::as_tested("test");
    test.arg("--no-fail-fast");
    if env::var_os("RUST_TEST_THREADS").is_none() {
        test.env("RUST_TEST_THREADS", (parallel::cores() + WAITING_TESTS).to_string());
    }
    if !packages.is_empty() {
        let known: Vec<_> = workspace::metadata(workspace::root())?
            .packages
            .into_iter()
            .map(|package| package.name)
            .collect();
        for package in packages {
            ensure!(known.contains(package), "no crate {package}: choose from {}", known.join(", "));
        }
        let script = workspace::root().join("xtask/selected-crates.sh");
        test.arg("--config")
            .arg(format!("target.\"cfg(all())\".runner=[{}]", serde_json::to_string(&script)?));
        test.env("RUSTDOC", script).env("SELECTED_CRATES", packages.join(" "));
    }
    Ok(test)
}

/// Runs the simulator and the seeded bugs, in the time in which the other tests wait.
fn simulate(bin_dir: &Path) -> Result<()> {
    rustix::process::setpriority_process(None, LOWEST_PRIORITY)?;
    print!("{}", sim::simulate_tested(bin_dir)?);
    ensure!(
        bugs::run(&bugs::Args::all())? == ExitCode::SUCCESS,
        "it misses a seeded bug: run cargo xtask bugs --quick"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_simulation_runs_unless_other_crates_or_particular_tests_are_selected() {
        let args = |packages: &[&str], arguments: &[&str]| Args {
            clients: clients::ClientArgs::default(),
            upgrade: upgrade::UpgradeArgs::default(),
            conformance: false,
            bin_dir: None,
            guide: false,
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
        assert!(one.contains("SELECTED_CRATES=raft-core") && !all.contains("SELECTED_CRATES"), "{one}");
        let (_, build) = all.split_once(" cargo ").unwrap();
        assert!(one.contains(build) && !one.contains(" -p "), "{one}");
        assert!(line(&["raft".to_owned()]).unwrap_err().to_string().contains("choose from raft-core"));
    }

    #[test]
    fn only_the_programs_of_selected_crates_run() {
        for (package, code) in [("raft-log", 7), ("xtask", 7), ("raft", 0), ("raft-core", 0)] {
            let mut script = Command::new(workspace::root().join("xtask/selected-crates.sh"));
            script.env("SELECTED_CRATES", "raft-log xtask").env("CARGO_PKG_NAME", package);
            assert_eq!(script.args(["sh", "-c", "exit 7"]).status().unwrap().code(), Some(code), "{package}");
        }
    }
}
