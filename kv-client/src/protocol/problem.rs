//! A node's health problems.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The code of a problem with the continuous backup.
const BACKUP_CODE: &str = "backup";

/// Something that is wrong with a node. Its `Display` output is a line of [`NodeStatus::note`](super::NodeStatus::note).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeProblem {
    /// A stable identifier for the kind of problem, such as `disk_stuck`.
    pub code: String,
    /// Whether the node is still healthy.
    pub severity: Severity,
    /// What is wrong, followed by the remedy, in one line.
    pub message: String,
    /// The manual section that explains the fix, such as `troubleshooting.md#a-disk-is-full`.
    pub runbook: String,
}

/// How serious a [`NodeProblem`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Severity {
    /// The node is unhealthy.
    Error,
    /// The problem needs an operator, but replacing the node would not help.
    #[serde(other)]
    Warning,
}

impl NodeProblem {
    /// Creates a problem. Escapes line breaks in `message`, which may come from a name or path.
    #[must_use]
    pub fn new(code: &str, severity: Severity, message: &str, runbook: &str) -> Self {
        Self {
            code: code.to_owned(),
            severity,
            message: message.replace('\n', "\\n"),
            runbook: runbook.to_owned(),
        }
    }
}

impl fmt::Display for NodeProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.severity == Severity::Warning && self.code != BACKUP_CODE {
            f.write_str("warning: ")?;
        }
        f.write_str(&self.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_one_line_that_shows_its_severity() {
        let line = |code, severity, message| NodeProblem::new(code, severity, message, "").to_string();
        assert_eq!(line("disk_stuck", Severity::Error, "a\nb"), "a\\nb");
        assert_eq!(line("backup", Severity::Warning, "the backup to b fails"), "the backup to b fails");
        assert_eq!(line("credentials", Severity::Warning, "c expires"), "warning: c expires");
    }
}
