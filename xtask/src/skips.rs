//! Collects skipped checks for a command's final summary.
//!
//! A check reports that it was skipped by printing the line `SKIPPED: reason`. `.ci/run` fails if the reason starts
//! with `missing program`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Names of the skipped checks, grouped by reason.
#[derive(Debug, Default)]
pub(crate) struct Skips(BTreeMap<String, BTreeSet<String>>);

/// Returns the reason if the line reports a skip.
pub(crate) fn reason(line: &str) -> Option<&str> {
    line.strip_prefix("SKIPPED: ").map(str::trim)
}

impl Skips {
    pub(crate) fn add(&mut self, check: &str, reason: &str) {
        self.0.entry(reason.to_owned()).or_default().insert(check.to_owned());
    }

    /// The number of lines in the report.
    pub(crate) fn count(&self) -> usize {
        self.0.values().map(BTreeSet::len).sum()
    }
}

impl fmt::Display for Skips {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (reason, checks) in &self.0 {
            for check in checks {
                writeln!(f, "SKIPPED: {reason} [{check}]")?;
            }
        }
        Ok(())
    }
}
