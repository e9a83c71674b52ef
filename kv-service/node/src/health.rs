//! The health problems of a running node or replica, and the detection of stalled replication. Code that reacts to a
//! problem must match on its [`ProblemKind`], never on its message.

use std::time::Duration;

use raft_core::configuration::Configuration;
use raft_core::types::{LogIndex, NodeId};

/// Replication is considered stalled after this long without progress, or five election timeouts if that is longer. By
/// then, a client with the default timeout has given up.
pub const MIN_STALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    pub kind: ProblemKind,
    /// What is wrong, followed by the remedy.
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemKind {
    /// The node has no cluster yet, or was removed from it.
    NotMember,
    CorruptStorage,
    DiskStuck,
    LoadingSnapshot,
    Diverged,
    MemoryTooSmall,
    WritesStalled,
    PeerNetwork,
    SecondCluster,
    Backup,
    RecoveredLearner,
    OthersDiverged,
    MemoryFull,
    CopyRefused,
    Credentials,
    // The remaining kinds occur only in a `Replica`.
    Stopped,
    NoLeader,
    SnapshotFails,
    /// The leader reports that entries are not committing, or that a member is blocking a version upgrade.
    ClusterStuck,
    CommandTooNew,
    TaskPanicked,
    UnreliableDigest,
}

impl ProblemKind {
    pub fn with_message(self, message: impl Into<String>) -> Problem {
        Problem { kind: self, message: message.into() }
    }

    /// The identifier shown in the status and metrics. Scripts and alerts depend on it.
    pub const fn code(self) -> &'static str {
        match self {
            Self::NotMember => "not_member",
            Self::CorruptStorage => "corrupt_storage",
            Self::DiskStuck => "disk_stuck",
            Self::LoadingSnapshot => "loading_snapshot",
            Self::Diverged => "diverged",
            Self::MemoryTooSmall => "memory_too_small",
            Self::WritesStalled => "writes_stalled",
            Self::PeerNetwork => "peer_network",
            Self::SecondCluster => "second_cluster",
            Self::Backup => "backup",
            Self::RecoveredLearner => "recovered_learner",
            Self::OthersDiverged => "others_diverged",
            Self::MemoryFull => "memory_full",
            Self::CopyRefused => "copy_refused",
            Self::Credentials => "credentials",
            Self::Stopped => "stopped",
            Self::NoLeader => "no_leader",
            Self::SnapshotFails => "snapshot_fails",
            Self::ClusterStuck => "cluster_stuck",
            Self::CommandTooNew => "command_too_new",
            Self::TaskPanicked => "task_panicked",
            Self::UnreliableDigest => "unreliable_digest",
        }
    }
}

pub fn stall_timeout(election_timeout: Duration) -> Duration {
    MIN_STALL_TIMEOUT.max(5 * election_timeout)
}

/// Evidence that the network passes heartbeats but not log entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkFault {
    SteppedDown,
    ConnectionFails(NodeId),
}

impl NetworkFault {
    /// Looks for a fault in the Raft status. A failing connection is reported after [`MIN_STALL_TIMEOUT`], or at once if writes
    /// are stalled.
    pub fn detect(raft: &raft_core::Status, is_stalled: bool) -> Option<Self> {
        if raft.failed_to_replicate {
            return Some(Self::SteppedDown);
        }
        let threshold = if is_stalled { Duration::ZERO } else { MIN_STALL_TIMEOUT };
        let peer = raft.peers.iter().find(|peer| peer.connection_fails_for >= Some(threshold))?;
        Some(Self::ConnectionFails(peer.id))
    }

    pub fn describe(self, members: Option<&Configuration>) -> String {
        match self {
            Self::SteppedDown => {
                "this node stepped down as leader because its log replication connections kept failing, and it \
                 has received no log entries since: check this host's network and its MTU"
                    .to_owned()
            }
            Self::ConnectionFails(peer) => {
                let member = members.and_then(|members| members.member(peer));
                let name = member.map_or_else(|| peer.to_string(), |member| member.name.clone());
                format!(
                    "heartbeats reach member {name}, but the log replication connection is failing: check the \
                     network between the two hosts and their MTU settings"
                )
            }
        }
    }
}

/// Detects that a log index has stopped advancing although entries are pending.
///
/// It counts checks instead of reading a clock, so a suspended process does not mistake the pause for a stall.
pub struct StallDetector {
    interval: Duration,
    timeout: Duration,
    stuck_at: Option<LogIndex>,
    stuck_for: Duration,
}

impl StallDetector {
    /// `interval` is how long the caller sleeps between checks.
    pub fn new(interval: Duration, election_timeout: Duration) -> Self {
        Self { interval, timeout: stall_timeout(election_timeout), stuck_at: None, stuck_for: Duration::ZERO }
    }

    /// Returns whether `position` has been stuck below `target` for too long.
    pub fn check(&mut self, position: LogIndex, target: LogIndex) -> bool {
        let stuck_at = (position < target).then_some(position);
        if stuck_at.is_some() && stuck_at == self.stuck_at {
            self.stuck_for += self.interval;
        } else {
            self.stuck_for = Duration::ZERO;
        }
        self.stuck_at = stuck_at;
        self.stuck_for >= self.timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_index_stuck_below_its_target_is_stalled() {
        let mut detector = StallDetector::new(MIN_STALL_TIMEOUT / 2, Duration::ZERO);
        let mut check = |position, target| detector.check(LogIndex(position), LogIndex(target));
        assert_eq!([check(1, 1), check(1, 1), check(1, 1), check(1, 1)], [false; 4]);
        assert_eq!([check(1, 9), check(2, 9), check(3, 9), check(4, 9)], [false; 4]);
        assert_eq!([check(4, 9), check(4, 10), check(4, 10), check(5, 10)], [false, true, true, false]);
    }
}
