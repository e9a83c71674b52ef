//! Collects the node's problems, and assigns each a severity and a runbook link.

use kv_client::protocol::{NodeProblem, Severity};

use crate::node::bootstrap::RemedyTexts;
use crate::node::data_dir::AWAIT_SNAPSHOT;
use crate::node::health::{Problem, ProblemKind};
use crate::service::Service;

impl Service {
    /// All problems, the most serious first.
    pub(in crate::service) fn problems(
        &self,
        raft: &raft_core::Status,
        is_loading: bool,
    ) -> Vec<NodeProblem> {
        let all = self.node_problems(raft, is_loading).chain(self.credential_problems());
        all.map(|problem| to_node_problem(problem, raft)).collect()
    }

    /// The problems that are errors. Those of credentials never are, and finding them means checking signatures.
    pub(in crate::service) fn errors(&self, raft: &raft_core::Status, is_loading: bool) -> Vec<NodeProblem> {
        let problems = self.node_problems(raft, is_loading).map(|problem| to_node_problem(problem, raft));
        problems.filter(|problem| problem.severity == Severity::Error).collect()
    }

    fn node_problems(&self, raft: &raft_core::Status, is_loading: bool) -> impl Iterator<Item = Problem> {
        let membership = self
            .parts
            .unavailable_reason
            .borrow()
            .as_deref()
            .or(self.authentication_obstacle())
            .map(|text| ProblemKind::NotMember.with_message(text));
        let storage = storage_problem(raft, self.parts.profile.remedies());
        let loading =
            is_loading.then(|| ProblemKind::LoadingSnapshot.with_message("a snapshot is being loaded"));
        let first = membership.or(storage).or(loading);
        first.into_iter().chain(self.guard_problems())
    }
}

fn to_node_problem(Problem { kind, message }: Problem, raft: &raft_core::Status) -> NodeProblem {
    let (severity, mut anchor) = classify(kind);
    if kind == ProblemKind::WritesStalled && raft.leader.is_none() {
        // Without a leader, writes stall on healthy disks too. A hung disk is a problem of its own.
        anchor = "no-leader";
    }
    NodeProblem::new(kind.code(), severity, &message, &format!("troubleshooting.md#{anchor}"))
}

/// Returns the severity and the anchor in docs/troubleshooting.md. A problem that a replacement member would not fix is
/// only a warning, because etcd operators may replace any member that reports an error.
const fn classify(kind: ProblemKind) -> (Severity, &'static str) {
    use Severity::{Error, Warning};
    match kind {
        ProblemKind::NotMember
        | ProblemKind::LoadingSnapshot
        | ProblemKind::Stopped
        | ProblemKind::NoLeader
        | ProblemKind::SnapshotFails
        | ProblemKind::ClusterStuck
        | ProblemKind::CommandTooNew
        | ProblemKind::TaskPanicked
        | ProblemKind::UnreliableDigest => (Error, "find-the-cause-of-a-problem"),
        ProblemKind::CorruptStorage => (Error, "a-data-folder-is-damaged"),
        ProblemKind::DiskStuck | ProblemKind::WritesStalled => (Error, "a-disk-hangs-or-fails"),
        ProblemKind::Diverged => (Error, "members-have-different-data"),
        ProblemKind::MemoryTooSmall => (Error, "a-node-has-too-little-memory"),
        ProblemKind::SecondCluster => (Error, "a-copy-or-a-second-cluster-runs"),
        ProblemKind::PeerNetwork => (Warning, "the-network-drops-log-entries"),
        ProblemKind::Backup => (Warning, "the-backup-fails"),
        ProblemKind::RecoveredLearner | ProblemKind::CopyRefused => {
            (Warning, "a-copy-or-a-second-cluster-runs")
        }
        ProblemKind::OthersDiverged => (Warning, "members-have-different-data"),
        ProblemKind::MemoryFull => (Warning, "the-store-is-full"),
        ProblemKind::Credentials => (Warning, "a-certificate-or-an-authority-has-expired"),
    }
}

/// Returns why this running node cannot lead or cannot vote, or `None` if it can do both.
fn storage_problem(raft: &raft_core::Status, remedies: &RemedyTexts) -> Option<Problem> {
    let corrupt = |text: String| Some(ProblemKind::CorruptStorage.with_message(text));
    if !raft.may_vote {
        return corrupt(format!(
            "the end of its log is lost, so the node can never vote again: {}",
            remedies.replace
        ));
    }
    if raft.has_lost_snapshot() {
        return corrupt(format!(
            "its snapshot is corrupt or missing: {AWAIT_SNAPSHOT} (see kvd snapshot restore --help)"
        ));
    }
    if let Some(index) = raft.first_hole {
        return corrupt(format!(
            "entry {index} of its log is corrupt or missing: the node cannot lead until another member resends the entry"
        ));
    }
    let stuck = "its disk is full, or has not responded for an election timeout: the node cannot lead until the disk \
        works. Run df -h on its data directory, and add space or check the disk";
    (raft.disk_is_full || raft.disk_hangs).then(|| ProblemKind::DiskStuck.with_message(stuck))
}

#[cfg(test)]
mod tests {
    use raft_core::snapshot::SnapshotMeta;
    use raft_core::storage::Recovered;
    use raft_core::{LogIndex, NodeId, Options, Raft, Time};

    use super::{ProblemKind, storage_problem, to_node_problem};
    use crate::remedies;

    fn problem_message(raft: &raft_core::Status) -> Option<String> {
        storage_problem(raft, remedies::KVD).map(|problem| problem.message)
    }

    #[test]
    fn the_status_contains_the_reason_why_a_node_cannot_lead() {
        let id = NodeId::new(1).expect("1 is not 0");
        let raft = Raft::new(id, Options::default(), 1, Time::ZERO, Recovered::default(), SnapshotMeta::NONE);
        let mut status = raft.expect("the default options are valid").status();
        assert_eq!(problem_message(&status), None);
        status.disk_hangs = true;
        assert!(problem_message(&status).unwrap().contains("disk is full"));
        status.first_hole = Some(LogIndex(7));
        assert!(problem_message(&status).unwrap().starts_with("entry 7 of its log"));
        status.may_vote = false;
        assert!(problem_message(&status).unwrap().contains("kvctl member replace"));
    }

    #[test]
    fn stalled_writes_are_blamed_on_the_disks_only_while_there_is_a_leader() {
        let id = NodeId::new(1).expect("1 is not 0");
        let raft = Raft::new(id, Options::default(), 1, Time::ZERO, Recovered::default(), SnapshotMeta::NONE);
        let mut status = raft.expect("the default options are valid").status();
        for (leader, anchor) in [(None, "#no-leader"), (Some(id), "#a-disk-hangs-or-fails")] {
            status.leader = leader;
            let problem = to_node_problem(ProblemKind::WritesStalled.with_message(""), &status);
            assert!(problem.runbook.ends_with(anchor), "{problem:?}");
        }
    }
}
