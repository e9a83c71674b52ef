//! Collects test results for the final summary.

use std::fmt;
use std::process::Command;

use anyhow::Result;

use super::runner::Outcome;
use crate::command;
use crate::skips::Skips;

#[derive(Debug, Default)]
pub(super) struct Summary {
    count: Count,
    skips: Skips,
    failures: Vec<String>,
    pub(super) slow_not_run: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Count {
    passed: u64,
    failed: u64,
    skipped: u64,
}

impl Summary {
    /// Runs `cargo test`, and adds the results of its doctests.
    pub(super) fn run_cargo(&mut self, test: Command) -> Result<()> {
        let mut heading = String::new();
        let has_succeeded = command::stream_lines(test, |line| {
            // Hold each heading back until output follows, because cargo also prints one for binaries that are not run.
            if line.starts_with("     Running ") || line.starts_with("   Doc-tests ") {
                heading = format!("{line}\n");
                return;
            }
            println!("{}{line}", std::mem::take(&mut heading));
            self.count.add(line);
            if let Some(doctest) = line.strip_suffix(" ... ignored") {
                self.skips.add(doctest, "the example is marked as ignored");
            }
        })?;
        if !has_succeeded {
            self.count.failed = self.count.failed.max(1);
            self.failures.push("cargo test, which builds the tests and runs the doctests".to_owned());
        }
        Ok(())
    }

    pub(super) fn add(&mut self, title: &str, outcome: Outcome) {
        match outcome {
            Outcome::Passed => self.count.passed += 1,
            Outcome::Failed => {
                self.count.failed += 1;
                self.failures.push(title.to_owned());
            }
            Outcome::Skipped(reasons) => {
                self.count.skipped += 1;
                reasons.iter().for_each(|reason| self.skips.add(title, reason));
            }
        }
    }

    pub(super) const fn is_success(&self) -> bool {
        self.failures.is_empty()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.slow_not_run > 0 {
            writeln!(f, "slow tests not run: {} (add --slow to run them)", self.slow_not_run)?;
        }
        write!(f, "{}", self.skips)?;
        self.failures.iter().try_for_each(|title| writeln!(f, "FAILED: {title}"))?;
        write!(f, "{}", self.count)
    }
}

impl Count {
    /// Adds the counts from a line like `test result: ok. 5 passed; 0 failed; 0 ignored; 0 measured; …`.
    /// Ignores other lines.
    fn add(&mut self, line: &str) {
        let Some((_, result)) = line.split_once("test result: ") else { return };
        let Some((_, numbers)) = result.split_once(". ") else { return };
        for part in numbers.split("; ") {
            match part.split_once(' ').map(|(number, label)| (number.parse::<u64>(), label)) {
                Some((Ok(number), "passed")) => self.passed += number,
                Some((Ok(number), "failed")) => self.failed += number,
                Some((Ok(number), "ignored")) => self.skipped += number,
                _ => {}
            }
        }
    }
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} passed, {} failed", self.passed, self.failed)?;
        if self.skipped > 0 { write!(f, ", {} skipped", self.skipped) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_lists_skips_and_failures() {
        let mut summary = Summary::default();
        summary.add("a", Outcome::Passed);
        summary.add("b", Outcome::Skipped(vec!["needs root".to_owned(); 2]));
        assert!(summary.is_success());
        summary.add("c", Outcome::Failed);
        assert!(!summary.is_success());
        assert_eq!(summary.to_string(), "SKIPPED: needs root [b]\nFAILED: c\n1 passed, 1 failed, 1 skipped");
        summary.slow_not_run = 7;
        assert!(summary.to_string().starts_with("slow tests not run: 7 "));
    }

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
        assert_eq!(count, Count { passed: 7, failed: 3, skipped: 1 });
        assert_eq!(count.to_string(), "7 passed, 3 failed, 1 skipped");
        assert_eq!(Count::default().to_string(), "0 passed, 0 failed");
    }
}
