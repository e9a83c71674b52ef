//! The problems of a running node, as values. Readers decide by the kind, and never by the words of a message.

use serde::ser::SerializeStruct;
use serde::{Serialize, Serializer};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Problem {
    pub(crate) kind: ProblemKind,
    /// What is wrong, followed by the remedy, in one line.
    pub(crate) message: String,
}

/// The most serious kind comes first. The names are the codes in the status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ProblemKind {
    /// The node has no cluster yet, or was removed from it.
    NotMember,
    CorruptStorage,
    DiskStuck,
    LoadingSnapshot,
    Diverged,
    MemoryTooSmall,
    WritesStalled,
    SecondCluster,
    Backup,
    RecoveredLearner,
    OthersDiverged,
    MemoryFull,
    CopyRefused,
    Credentials,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Severity {
    /// The node is unhealthy. etcd operators may replace a member that reports such a problem.
    Error,
    /// The problem needs the operator, but replacing the node would not help.
    Warning,
}

impl ProblemKind {
    pub(crate) fn with(self, message: &str) -> Problem {
        // A name or a path can contain a line break.
        Problem { kind: self, message: message.replace('\n', "\\n") }
    }

    pub(crate) const fn severity(self) -> Severity {
        match self {
            Self::NotMember
            | Self::CorruptStorage
            | Self::DiskStuck
            | Self::LoadingSnapshot
            | Self::Diverged
            | Self::MemoryTooSmall
            | Self::WritesStalled
            | Self::SecondCluster => Severity::Error,
            Self::Backup
            | Self::RecoveredLearner
            | Self::OthersDiverged
            | Self::MemoryFull
            | Self::CopyRefused
            | Self::Credentials => Severity::Warning,
        }
    }

    /// The anchor in docs/troubleshooting.md.
    const fn runbook(self) -> &'static str {
        match self {
            Self::NotMember | Self::LoadingSnapshot => "find-the-cause-of-a-problem",
            Self::CorruptStorage => "a-data-folder-is-damaged",
            Self::DiskStuck | Self::WritesStalled => "a-disk-hangs-or-fails",
            Self::Diverged | Self::OthersDiverged => "members-have-different-data",
            Self::MemoryTooSmall => "a-node-has-too-little-memory",
            Self::SecondCluster | Self::RecoveredLearner | Self::CopyRefused => {
                "a-copy-or-a-second-cluster-runs"
            }
            Self::Backup => "the-backup-fails",
            Self::MemoryFull => "the-store-is-full",
            Self::Credentials => "a-certificate-or-an-authority-has-expired",
        }
    }
}

impl Serialize for Problem {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serializer.serialize_struct("Problem", 4)?;
        fields.serialize_field("code", &self.kind)?;
        fields.serialize_field("severity", &self.kind.severity())?;
        fields.serialize_field("message", &self.message)?;
        fields.serialize_field("runbook", self.kind.runbook())?;
        fields.end()
    }
}
