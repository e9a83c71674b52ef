//! `test`: runs all tests of the workspace, a part of the simulation and all seeded bugs, and prints the
//! total number of tests.

use std::fmt;
use std::io::{BufRead, BufReader};
use std::process::{Command, ExitCode, Stdio};
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result};

use crate::command;
use crate::commands::{bugs, clients, crate_files, library, package, sim, upgrade};
use crate::workspace;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Test only this crate; can be repeated
    #[arg(short, long = "package", value_name = "CRATE")]
    packages: Vec<String>,
    #[command(flatten)]
    clients: clients::ClientArgs,
    #[command(flatten)]
    upgrade: upgrade::UpgradeArgs,
    /// Build and run the program of docs/library.md instead, from the last commit
    #[arg(long)]
    library: bool,
    /// Run cargo package instead, and test kvd and kvctl as installed from the .crate files
    #[arg(long = "packages")]
    crate_files: bool,
    /// Arguments for cargo test, for example: cargo xtask test -- --test it some_name
    #[arg(last = true)]
    arguments: Vec<String>,
}

impl Args {
    /// Whether to run the simulation. It runs only if raft-core is among the tested crates and there are no
    /// extra arguments for `cargo test`.
    fn covers_simulation(&self) -> bool {
        let core = self.packages.is_empty() || self.packages.iter().any(|package| package == "raft-core");
        core && self.arguments.is_empty()
    }
}

/// Sum of the results of all test binaries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Count {
    passed: u64,
    failed: u64,
    ignored: u64,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    if args.upgrade.upgrade {
        return upgrade::run(&args.upgrade);
    }
    if args.library {
        return library::run();
    }
    if args.crate_files {
        return crate_files::run();
    }
    let begin = Instant::now();
    // Build programs and tests together, with cargo's `test` profile. The tests can then start any program,
    // even one whose crate has no tests.
    let mut build = workspace::cargo(["build", "--profile", "test", "--all-features"]);
    build.args(selection(&with_programs(&args.packages))).args(["--bins", "--tests", "--examples"]);
    command::run(&mut build)?;
    let built = Instant::now();

    let bin_dir = workspace::metadata(workspace::root())?.target_directory.join("debug");
    if args.clients.is_set() {
        return clients::run(&args.clients, &bin_dir);
    }
    let mut test = workspace::cargo(["test", "--all-features", "--no-fail-fast"]);
    test.args(selection(&args.packages)).args(&args.arguments);
    test.env("KVD", bin_dir.join("kvd")).env("KVCTL", bin_dir.join("kvctl"));
    if args.packages.is_empty() && package::is_possible() {
        test.env("KVD_PACKAGE", package::build(&bin_dir, "none")?);
    }
    let (tests, simulation) = thread::scope(|scope| {
        let simulation = args.covers_simulation().then(|| scope.spawn(|| sim::simulate_tested(&bin_dir)));
        (counted(&mut test), simulation.map(|thread| thread.join().expect("the thread does not panic")))
    });
    let (count, success) = tests?;
    let simulated = match simulation.transpose()? {
        Some((output, has_passed)) => {
            print!("{output}");
            has_passed && bugs::run(&bugs::Args::all())? == ExitCode::SUCCESS
        }
        None => true,
    };
    eprintln!(
        "built in {:.0} s, tested in {:.0} s",
        (built - begin).as_secs_f64(),
        built.elapsed().as_secs_f64()
    );
    if !simulated {
        println!("the simulation failed: see the output above");
    }
    println!("{count}");
    Ok(if success && simulated { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the packages to build. Selecting kv-service or kv-client adds the other crate too, because their
/// tests start the programs of both.
fn with_programs(packages: &[String]) -> Vec<String> {
    const PROGRAMS: [&str; 2] = ["kv-service", "kv-client"];
    let mut packages = packages.to_vec();
    if packages.iter().any(|package| PROGRAMS.contains(&package.as_str())) {
        packages.extend(PROGRAMS.map(str::to_owned));
    }
    packages
}

fn selection(packages: &[String]) -> Vec<&str> {
    if packages.is_empty() {
        return vec!["--workspace"];
    }
    packages.iter().flat_map(|package| ["-p", package]).collect()
}

/// Runs `cargo test`, prints its output and adds up the results. Also returns whether its exit
/// status was 0.
fn counted(test: &mut Command) -> Result<(Count, bool)> {
    command::echo(test);
    let mut child = test.stdout(Stdio::piped()).spawn().context("cannot start cargo")?;
    let output = child.stdout.take().context("cargo test has no output")?;
    let mut count = Count::default();
    for line in BufReader::new(output).lines() {
        let line = line.context("output of cargo test")?;
        println!("{line}");
        count.add(&line);
    }
    Ok((count, child.wait()?.success()))
}

impl Count {
    /// Adds the counts from a line like `test result: ok. 5 passed; 0 failed; 0 ignored; 0 measured; …`.
    /// Ignores other lines.
    fn add(&mut self, line: &str) {
        let Some((_, result)) = line.split_once("test result: ") else { return };
        let Some((_, numbers)) = result.split_once(". ") else { return };
        for part in numbers.split("; ") {
            match part.split_once(' ').map(|(number, what)| (number.parse::<u64>(), what)) {
                Some((Ok(number), "passed")) => self.passed += number,
                Some((Ok(number), "failed")) => self.failed += number,
                Some((Ok(number), "ignored")) => self.ignored += number,
                _ => {}
            }
        }
    }
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} passed, {} failed", self.passed, self.failed)?;
        if self.ignored > 0 { write!(f, ", {} skipped", self.ignored) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_results_of_all_test_binaries_are_added_up() {
        let mut count = Count::default();
        for line in [
            "running 5 tests",
            "test result: ok. 5 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.00s",
            "test a::b ... ok",
            "test result: FAILED. 2 passed; 3 failed; 0 ignored; 0 measured; 0 filtered out; finished in 1.20s",
        ] {
            count.add(line);
        }
        assert_eq!(count, Count { passed: 7, failed: 3, ignored: 1 });
        assert_eq!(count.to_string(), "7 passed, 3 failed, 1 skipped");
        assert_eq!(Count::default().to_string(), "0 passed, 0 failed");
    }

    #[test]
    fn the_simulation_runs_unless_other_crates_or_particular_tests_are_selected() {
        let args = |packages: &[&str], arguments: &[&str]| Args {
            clients: clients::ClientArgs::default(),
            upgrade: upgrade::UpgradeArgs::default(),
            library: false,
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
    fn selected_crates_replace_the_whole_workspace() {
        assert_eq!(selection(&[]), ["--workspace"]);
        assert_eq!(selection(&["raft-core".to_owned()]), ["-p", "raft-core"]);
        assert_eq!(with_programs(&["raft-core".to_owned()]), ["raft-core"]);
        assert_eq!(with_programs(&["kv-service".to_owned()]), ["kv-service", "kv-service", "kv-client"]);
    }
}
