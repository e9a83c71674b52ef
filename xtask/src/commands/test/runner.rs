//! Runs each test in its own process.
//!
//! Between fork and exec, a child process holds copies of its parent's sockets and file locks. Tests that share a
//! process could therefore keep each other's ports and directories busy.
//!
//! A test whose name starts with `timed_` makes assertions about wall-clock time or the number of elections. Load from
//! other tests could make it fail, so it runs alone.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::{command, parallel, skips};

/// How often to report that a test is still running.
const NOTICE_INTERVAL: Duration = Duration::from_mins(2);

/// One test in a test binary.
#[derive(Debug)]
pub(super) struct Test {
    /// The directory of the crate.
    dir: PathBuf,
    binary: PathBuf,
    pub(super) name: String,
    /// Whether the test has `#[ignore]`, and the arguments do not ask for it.
    pub(super) is_ignored: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Passed,
    Failed,
    /// The test was fully or partly skipped, for these reasons.
    Skipped(Vec<String>),
}

pub(super) struct Runner<'a> {
    pub(super) env_vars: &'a [(&'static str, PathBuf)],
    /// The directory for the output of running tests.
    pub(super) scratch: &'a Path,
    /// Whether to print the output of tests that pass.
    pub(super) shows_output: bool,
}

/// Lists the selected tests of each test binary. `recorded` is written by `test-programs.sh`, and has one line per
/// binary with NUL-terminated fields: the working directory, the binary's path and its arguments.
pub(super) fn list(recorded: &str) -> Result<Vec<Test>> {
    let mut tests = Vec::new();
    for line in recorded.split_terminator("\0\n") {
        let mut words = line.split('\0');
        let dir = words.next().context("test-programs.sh recorded a line without a directory")?;
        let binary = words.next().context("test-programs.sh recorded a line without a binary")?;
        let arguments = words.filter(|word| *word != "--list");
        let list_names = |options: &[&str]| -> Result<Vec<String>> {
            let mut listing = Command::new(binary);
            listing.current_dir(dir).args(options).args(arguments.clone()).stderr(Stdio::inherit());
            let output = command::run_captured(&mut listing)?;
            Ok(output.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
        };
        let wants_ignored = has_name_filter(arguments.clone())
            || arguments.clone().any(|word| word == "--ignored" || word == "--include-ignored");
        let ignored = if wants_ignored { Vec::new() } else { list_names(&["--list", "--ignored"])? };
        for name in list_names(&["--list"])? {
            tests.push(Test {
                dir: dir.into(),
                binary: binary.into(),
                is_ignored: ignored.contains(&name),
                name,
            });
        }
    }
    Ok(tests)
}

/// Whether these arguments of a test binary select tests by name.
fn has_name_filter<'a>(mut arguments: impl Iterator<Item = &'a str>) -> bool {
    while let Some(argument) = arguments.next() {
        if ["--color", "--format", "--logfile", "--skip", "--test-threads", "-Z"].contains(&argument) {
            arguments.next();
        } else if !argument.starts_with('-') {
            return true;
        }
    }
    false
}

impl Test {
    pub(super) fn is_timed(&self) -> bool {
        self.name.split("::").any(|part| part.starts_with("timed_"))
    }

    /// Whether this is an integration test of kv-service, of its node or of its replica library.
    pub(super) fn starts_nodes(&self) -> bool {
        let binary = self.binary.file_name().unwrap_or_default().to_string_lossy();
        let crates = ["kv-service", "kv-service/node", "kv-service/replica"];
        crates.iter().any(|dir| self.dir.ends_with(dir)) && binary.starts_with("it-")
    }

    /// The crate name followed by the test name.
    pub(super) fn title(&self) -> String {
        format!("{} {}", self.dir.file_name().unwrap_or_default().display(), self.name)
    }
}

impl Runner<'_> {
    /// Runs `workers` tests at a time, printing a line for each. Returns the outcomes in input order.
    pub(super) fn run(&self, tests: &[Test], workers: usize) -> Result<Vec<Outcome>> {
        parallel::map(tests, workers, |worker, test| self.run_one(worker, test)).into_iter().collect()
    }

    fn run_one(&self, worker: usize, test: &Test) -> Result<Outcome> {
        let title = test.title();
        // Capture output in a file, because a child process leaked by the test would keep a pipe open.
        let path = self.scratch.join(format!("{worker}.log"));
        let log = File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
        let mut process = Command::new(&test.binary);
        process
            .args(["--exact", &test.name, "--include-ignored", "--nocapture", "--quiet"])
            .current_dir(&test.dir);
        process.envs(self.env_vars.iter().cloned()).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let begin = Instant::now();
        let status = with_notices(&title, || process.status());
        let status = status.with_context(|| format!("cannot start {}", test.binary.display()))?;
        let output = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
        fs::remove_file(&path)?;

        let outcome = Outcome::from_output(status.success(), &output);
        let result = match outcome {
            Outcome::Passed => "ok".to_owned(),
            Outcome::Failed => format!("FAILED ({status})"),
            Outcome::Skipped(_) => "skipped".to_owned(),
        };
        let printed_output = if self.shows_output || outcome == Outcome::Failed { &output } else { "" };
        print!("test {title} ... {result} in {:.1} s\n{printed_output}", begin.elapsed().as_secs_f64());
        Ok(outcome)
    }
}

/// Runs `job`, printing a "still running" notice at intervals of [`NOTICE_INTERVAL`].
fn with_notices<T>(title: &str, job: impl FnOnce() -> T) -> T {
    thread::scope(|scope| {
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(NOTICE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                println!("test {title} is still running");
            }
        });
        job()
    })
}

impl Outcome {
    fn from_output(has_succeeded: bool, output: &str) -> Self {
        // Check the output too, because a process can exit with 0 before its test finishes.
        let has_passed = has_succeeded && output.contains("test result: ok. 1 passed");
        let panics: Vec<_> = output.split(" panicked at ").skip(1).collect();
        // A test can skip itself by panicking with a message that starts with `SKIPPED:`.
        let is_skip = |panic: &&str| panic.lines().nth(1).and_then(skips::reason).is_some();
        let panicked_to_skip =
            !panics.is_empty() && panics.iter().all(is_skip) && output.contains("test result: ");
        if !has_passed && !panicked_to_skip {
            return Self::Failed;
        }
        let reasons: Vec<_> = output.lines().filter_map(skips::reason).map(str::to_owned).collect();
        if reasons.is_empty() { Self::Passed } else { Self::Skipped(reasons) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSED: &str = "test result: ok. 1 passed; 0 failed\n";
    const PANIC: &str = "thread 'a' (7) panicked at a.rs:1:1:\n";
    const SKIP: &str = "SKIPPED: needs root\n";

    #[test]
    // `lists_and_runs_the_selected_tests` selects this test by name.
    fn a_skip_is_no_pass_and_hides_no_failure() {
        let skipped = Outcome::Skipped(vec!["needs root".to_owned()]);
        assert_eq!(Outcome::from_output(true, PASSED), Outcome::Passed);
        assert_eq!(Outcome::from_output(true, &[SKIP, PASSED].concat()), skipped);
        let failed = |lines: &[&str]| Outcome::from_output(false, &(lines.concat() + "test result: FAILED"));
        assert_eq!(failed(&[PANIC, SKIP]), skipped);
        assert_eq!(failed(&[SKIP, PANIC, "wrong\n"]), Outcome::Failed);
        assert_eq!(failed(&[PANIC, SKIP, PANIC, "wrong\n"]), Outcome::Failed);
        assert_eq!(Outcome::from_output(false, &[PANIC, SKIP].concat()), Outcome::Failed);
    }

    #[test]
    fn option_values_are_not_name_filters() {
        assert!(has_name_filter("--exact lease".split(' ')));
        assert!(!has_name_filter("--test-threads 2 --skip lease --nocapture".split(' ')));
    }

    #[test]
    fn a_test_passes_only_if_it_runs_to_its_end() {
        assert_eq!(Outcome::from_output(true, "running 1 test\n"), Outcome::Failed);
        assert_eq!(
            Outcome::from_output(true, "test result: ok. 0 passed; 0 failed; 1 ignored\n"),
            Outcome::Failed
        );
        assert_eq!(Outcome::from_output(false, PASSED), Outcome::Failed);
    }

    #[test]
    fn lists_and_runs_the_selected_tests() {
        let binary = std::env::current_exe().unwrap();
        let tests = list(&format!("/\0{}\0a_skip_is_no_pass\0\n", binary.display())).unwrap();
        let scratch = tempfile::tempdir().unwrap();
        let runner = Runner { env_vars: &[], scratch: scratch.path(), shows_output: false };
        assert_eq!(runner.run(&tests, 2).unwrap(), [Outcome::Passed]);
    }
}
