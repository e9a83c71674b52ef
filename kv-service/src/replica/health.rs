//! Health checks behind [`Replica::problem`]: diagnoses why a replica or cluster is stuck, and which member is at
//! fault.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::RoleName;
use raft_core::configuration::Configuration;
use raft_core::node::{Consistency, NodeHandle, NodeStatus, Observation};
use raft_core::state_machine::StateMachine;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::protocol::Request;
use super::versions::Versions;
use super::{Difference, ReadError, Replica, lock};
use crate::node::bootstrap::RecoveredLearner;
use crate::node::calls::forward::Forwarder;
use crate::node::health::{NetworkFault, Problem, ProblemKind, StallDetector, stall_timeout};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Why [`Replica::compared`] failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CompareError {
    /// This replica's state or types differ from another member's, or from its own before the restart.
    #[error("{0}")]
    Different(String),
    /// No leader has confirmed that this replica is up to date.
    #[error("cannot compare the replicas' states: {0}")]
    Unavailable(#[source] ReadError),
    /// Too few members returned a digest in time. The message names the missing members.
    #[error("cannot compare the replicas' states: {0}")]
    Incomplete(String),
}

/// The results of the last check.
#[derive(Default)]
pub(super) struct Health {
    own: Mutex<Option<Problem>>,
    /// The cluster-wide problem reported by the leader.
    cluster: Mutex<Option<String>>,
    /// Set on split brain: another survivor of the same cluster was recovered too.
    pub(super) twin: Mutex<Option<String>>,
    pub(super) learner: RecoveredLearner,
}

impl Health {
    pub(super) fn of_cluster(&self) -> Option<String> {
        lock(&self.cluster).clone()
    }

    pub(super) async fn run<M: StateMachine>(
        self: Arc<Self>,
        node: NodeHandle<M>,
        forwarder: Forwarder,
        versions: Arc<Versions<M>>,
    ) {
        let limit = stall_timeout(forwarder.election_timeout);
        let mut commits = StallDetector::new(CHECK_INTERVAL, forwarder.election_timeout);
        let mut applies = StallDetector::new(CHECK_INTERVAL, forwarder.election_timeout);
        loop {
            let Ok(status) = timeout(limit, node.status()).await else {
                let problem = "this replica has been unresponsive for several seconds: `apply` or a read closure is hung";
                *lock(&self.own) = Some(ProblemKind::WritesStalled.with(problem));
                continue;
            };
            let Some(status) = status else { return };
            let raft = &status.raft;
            let is_applying_stuck = applies.check(status.applied.index, raft.commit_index);
            *lock(&self.own) = of_replica(&status, is_applying_stuck);
            let is_commit_stuck = commits.check(raft.commit_index, raft.last.index);
            let members = forwarder.observed.borrow().configuration.clone();
            let of_cluster = match (raft.leader, members) {
                (_, Some(members)) if raft.role == RoleName::Leader => {
                    is_commit_stuck.then(|| uncommitted(&status, &members)).or_else(|| versions.obstacle())
                }
                (Some(leader), _) => {
                    let head = Request::Stuck.ask(forwarder.clone(), leader, 2 * CHECK_INTERVAL).await;
                    head.and_then(|head| postcard::from_bytes(&head).ok())
                }
                (None, _) => None,
            };
            *lock(&self.cluster) = of_cluster;
            sleep(CHECK_INTERVAL).await;
        }
    }
}

fn of_replica(status: &NodeStatus, is_applying_stuck: bool) -> Option<Problem> {
    let raft = &status.raft;
    let problem = if raft.has_lost_snapshot() {
        ProblemKind::CorruptStorage.with(
            "this replica lost its snapshot and cannot serve requests until the leader sends a new one: check its \
             disk",
        )
    } else if !raft.may_vote {
        ProblemKind::CorruptStorage.with(
            "this replica lost log entries and can no longer vote: restart it with an empty data directory, and \
             call replace_member",
        )
    } else if let Some(index) = raft.first_hole {
        ProblemKind::CorruptStorage.with(format!(
            "log entry {index} is corrupt, and this replica is waiting for an intact copy: check its disk, and start \
             the other members"
        ))
    } else if raft.disk_hangs {
        ProblemKind::DiskStuck.with(
            "disk writes are stalled on this replica: free some space, repair the disk, or replace the member",
        )
    } else if let Some(reason) = &status.snapshot_failure {
        ProblemKind::SnapshotFails.with(format!(
            "this replica cannot take a snapshot, so its log grows until the disk is full: {reason}"
        ))
    } else if raft.disk_is_full {
        ProblemKind::DiskStuck.with(
            "this replica has too little disk space for its log and its next snapshot: free some space, or enlarge \
             the disk",
        )
    } else if raft.failed_to_replicate {
        ProblemKind::PeerNetwork.with(NetworkFault::SteppedDown.describe(None))
    } else if is_applying_stuck {
        ProblemKind::WritesStalled.with(format!(
            "this replica has been stuck at entry {} for several seconds: `apply`, `restore` or a background read is slow \
             or hung",
            status.applied.index
        ))
    } else {
        return None;
    };
    Some(problem)
}

/// Explains why the leader cannot commit entries.
fn uncommitted(status: &NodeStatus, members: &Configuration) -> String {
    let raft = &status.raft;
    if let Some(fault) = NetworkFault::of(raft, true) {
        return format!("commands cannot commit, because {}", fault.describe(Some(members)));
    }
    let peers = raft.peers.iter().map(|peer| (peer.id, peer.match_index));
    let lacking = peers.chain([(raft.id, raft.durable_index)]);
    let lacking =
        lacking.filter(|(id, stored)| *stored <= raft.commit_index && members.quorum().contains(*id));
    let names: Vec<_> =
        lacking.filter_map(|(id, _)| members.member(id)).map(|member| &*member.name).collect();
    format!(
        "commands cannot commit, because log entry {} is not stored on {}: check those members for full or \
         stalled disks, and see what `problem()` reports on them",
        raft.commit_index.next(),
        names.join(", ")
    )
}

impl<M: StateMachine> Replica<M> {
    /// Explains why this replica or its cluster is stuck or may return wrong results, which member is responsible, and
    /// how to fix it. An ongoing upgrade is reported only while commands are being rejected as too new. A member that is
    /// down is reported only if it blocks an upgrade.
    pub fn problem(&self) -> Option<String> {
        let messages = self.problems().into_iter().map(|problem| problem.message);
        messages.reduce(|all, next| format!("{all}\n{next}"))
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let observed = self.node().observe();
        if observed.has_changed().is_err() {
            let stopping = || "the replica is stopping: `stopped` returns the reason".to_owned();
            let reason = self.exit.reason().map_or_else(stopping, |stopped| stopped.to_string());
            return vec![ProblemKind::Stopped.with(reason)];
        }
        let seen = observed.borrow().clone();
        let of_cluster = if seen.leader.is_some() { self.health.of_cluster() } else { None };
        let problems = [
            self.without_leader(&seen),
            self.wrong_state().map(|text| ProblemKind::Diverged.with(text)),
            lock(&self.health.own).clone(),
            of_cluster.map(|text| ProblemKind::ClusterStuck.with(text)),
            self.versions.refusal().map(|text| ProblemKind::CommandTooNew.with(text)),
            self.health.learner.report().map(|text| ProblemKind::RecoveredLearner.with(text)),
            lock(&self.health.twin).as_ref().map(|text| ProblemKind::SecondCluster.with(text)),
        ];
        problems.into_iter().flatten().collect()
    }

    pub(super) fn wrong_state(&self) -> Option<String> {
        self.schemas.problem().or_else(|| self.comparison.problem())
    }

    fn without_leader(&self, seen: &Observation) -> Option<Problem> {
        let Some(members) = &seen.configuration else {
            let reason = self.waiting.borrow().clone().unwrap_or_else(|| "waiting for a leader".to_owned());
            return Some(ProblemKind::NotMember.with(format!("the replica has no cluster yet: {reason}")));
        };
        let Some(own) = members.member(self.local.node_id) else {
            return Some(
                ProblemKind::NotMember.with(
                    "the replica is not a member of the cluster: call add_member on an existing member",
                ),
            );
        };
        if seen.leader.is_some() {
            return None;
        }
        if own.peer_address != self.local.peer_address {
            return Some(ProblemKind::NoLeader.with(format!(
                "no leader, and this replica's address has changed: its data directory belongs to the member at \
                 {}. Use that address, or list the current addresses of the other replicas",
                own.peer_address
            )));
        }
        let addresses: Vec<_> = members.members().iter().map(|member| &*member.peer_address).collect();
        let mut text = format!(
            "no leader: a majority of the members ({}) must be running and able to reach each other, and this \
             replica must still be a member",
            addresses.join(", ")
        );
        let peers = self.proposer.forwarder.calls.peers();
        let absent =
            members.members().iter().filter(|member| member.id != own.id && !peers.is_connected(member.id));
        let absent: Vec<_> = absent.map(|member| &*member.name).collect();
        if !absent.is_empty() {
            text += &format!(". This replica has no connection to {}", absent.join(", "));
        }
        Some(ProblemKind::NoLeader.with(text))
    }

    /// Returns the members whose states differ, according to their [digests](super::Application::state_digest).
    /// Divergence does not stop the replicas. Returns `None` again once all digests match.
    pub fn difference(&self) -> Option<Difference> {
        self.comparison.difference()
    }

    /// Waits until this replica has caught up, reproduced its pre-restart state, and verified its state and types against
    /// every member that responds. A majority must respond. In a rolling upgrade, await this before you stop the next
    /// replica.
    ///
    /// # Errors
    /// [`CompareError`]. The call may exceed [`ExtraOptions::timeout`](super::ExtraOptions::timeout) to finish a running
    /// digest.
    pub async fn compared(&self) -> Result<(), CompareError> {
        let deadline = self.proposer.deadline();
        self.proposer.read(Consistency::Linearizable, |_, _| ()).await.map_err(CompareError::Unavailable)?;
        self.comparison.replay_check.checked().await;
        _ = timeout_at(deadline, self.schemas.exchanged()).await;
        loop {
            let round =
                self.comparison.compare().await.ok_or(CompareError::Unavailable(ReadError::Stopped))?;
            if let Some(problem) = self.wrong_state() {
                return Err(CompareError::Different(problem));
            }
            if round.agreed().is_some() && round.has_digest_of(self.local.node_id) {
                return Ok(());
            }
            let missing = round.missing();
            if missing.is_empty() {
                let reason = "some members do not compute a digest: see `compare_interval`, `freeze_canonical` and `prepare_digest`";
                return Err(CompareError::Incomplete(reason.to_owned()));
            }
            if Instant::now() >= deadline {
                return Err(CompareError::Incomplete(format!(
                    "timed out waiting for the state digest from {}",
                    missing.join(", ")
                )));
            }
            self.proposer.pause().await;
        }
    }
}
