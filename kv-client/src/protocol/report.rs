//! A node's status, with its health problems in structured form.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{BACKUP_NOTE, NodeStatus, WARNING_NOTE};

/// The code of a problem with the continuous backup.
const BACKUP_CODE: &str = "backup";

/// The fallback runbook for problems without a dedicated section in the manual.
const GENERAL_RUNBOOK: &str = "troubleshooting.md";

/// The status of a node, and its problems.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Received")]
#[non_exhaustive]
pub struct NodeReport {
    /// The status. Its `note` repeats the problems as text.
    #[serde(flatten)]
    pub status: NodeStatus,
    /// The node's problems, most serious first.
    pub problems: Vec<NodeProblem>,
    /// The `http` URLs that the node advertises to clients and peers. Empty if it runs 0.1.6 or older.
    pub plaintext_urls: Vec<String>,
}

/// Something that is wrong with a node. Its `Display` output is a line of [`NodeStatus::note`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeProblem {
    /// A stable identifier for the kind of problem, such as `disk_stuck`. May be `unknown` if the node runs 0.1.4 or
    /// older.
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

/// The wire form of `NodeReport`.
#[derive(Deserialize)]
struct Received {
    #[serde(flatten)]
    status: NodeStatus,
    /// `None` if the node runs 0.1.4 or older.
    problems: Option<Vec<NodeProblem>>,
    #[serde(default)]
    plaintext_urls: Vec<String>,
}

impl From<Received> for NodeReport {
    fn from(Received { status, problems, plaintext_urls }: Received) -> Self {
        match problems {
            Some(problems) => Self { status, problems, plaintext_urls },
            None => status.into(),
        }
    }
}

/// Converts a status from an older release, which reports problems only as text in `note`.
impl From<NodeStatus> for NodeReport {
    fn from(status: NodeStatus) -> Self {
        let problems = status.notes().map(NodeProblem::from_note).collect();
        Self { status, problems, plaintext_urls: Vec::new() }
    }
}

impl NodeReport {
    /// Creates a report, and fills in `status.note` from `problems`.
    #[must_use]
    pub fn new(status: NodeStatus, problems: Vec<NodeProblem>) -> Self {
        let lines: Vec<_> = problems.iter().map(NodeProblem::to_string).collect();
        let note = (!lines.is_empty()).then(|| lines.join("\n"));
        Self { status: NodeStatus { note, ..status }, problems, plaintext_urls: Vec::new() }
    }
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

    fn from_note(line: &str) -> Self {
        if line.starts_with(BACKUP_NOTE) {
            return Self::new(BACKUP_CODE, Severity::Warning, line, GENERAL_RUNBOOK);
        }
        match line.strip_prefix(WARNING_NOTE) {
            Some(message) => Self::new("unknown", Severity::Warning, message, GENERAL_RUNBOOK),
            None => Self::new("unknown", Severity::Error, line, GENERAL_RUNBOOK),
        }
    }
}

impl fmt::Display for NodeProblem {
    /// Prefixes a warning with `WARNING_NOTE`, which is how older clients tell it from an error. A backup problem needs
    /// no prefix, because they recognize its opening words (`BACKUP_NOTE`).
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.severity == Severity::Warning && self.code != BACKUP_CODE {
            f.write_str(WARNING_NOTE)?;
        }
        f.write_str(&self.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> NodeReport {
        let problems = vec![
            NodeProblem::new("disk_stuck", Severity::Error, "a\nb", "disk"),
            NodeProblem::new("backup", Severity::Warning, "the backup to b fails", "backup"),
            NodeProblem::new("credentials", Severity::Warning, "c expires", "tls"),
        ];
        NodeReport::new(NodeStatus::default(), problems)
    }

    #[test]
    fn old_clients_get_the_note_and_new_clients_get_structured_problems() {
        let json = serde_json::to_vec(&report()).unwrap();
        let note = NodeStatus::decode(&json).unwrap().note.unwrap();
        assert_eq!(note, "a\\nb\nthe backup to b fails\nwarning: c expires");
        assert_eq!(serde_json::from_slice::<NodeReport>(&json).unwrap(), report());
    }

    #[test]
    fn problems_are_recovered_from_an_old_nodes_note() {
        let old: NodeReport = serde_json::from_slice(&report().status.encode()).unwrap();
        let summarize = |report: NodeReport| -> Vec<_> {
            report.problems.into_iter().map(|problem| (problem.severity, problem.message)).collect()
        };
        assert_eq!(summarize(old), summarize(report()));
    }
}
