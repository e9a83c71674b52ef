//! Prints the output of `cargo test`, and adds up its results.

use std::io::{BufRead, BufReader};
use std::process::Command;
use std::{fmt, io};

use anyhow::{Context, Result};

use crate::command;

/// Sum of the results of all test binaries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Count {
    passed: u64,
    failed: u64,
    ignored: u64,
}

/// Runs `cargo test`. Returns the sum of its results, and whether its exit status is 0.
pub(super) fn counted(mut test: Command) -> Result<(Count, bool)> {
    command::echo(&test);
    let (output, writer) = io::pipe()?;
    let mut child = test.stdout(writer.try_clone()?).stderr(writer).spawn().context("cannot start cargo")?;
    // The command keeps the pipe open.
    drop(test);
    let (mut count, mut heading) = (Count::default(), String::new());
    for line in BufReader::new(output).split(b'\n') {
        let line = line.context("output of cargo test")?;
        let line = String::from_utf8_lossy(&line);
        // Cargo also announces the programs of skipped crates, so a heading waits for the output of its program.
        if line.starts_with("     Running ") || line.starts_with("   Doc-tests ") {
            heading = format!("{line}\n");
        } else {
            println!("{}{line}", std::mem::take(&mut heading));
            count.add(&line);
        }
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
}
