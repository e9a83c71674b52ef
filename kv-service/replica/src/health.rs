//! Health checks behind [`Replica::problem`]: diagnoses why a replica or cluster is stuck, and which member is at
//! fault.

use std::sync::Arc;
use std::time::Duration;

use kv_service_node::bootstrap::SecondCluster;
use kv_service_node::calls::forward::Forwarder;
use kv_service_node::health::{NetworkFault, Problem, ProblemKind, StallDetector, stall_timeout};
use parking_lot::Mutex;
use raft_core::RoleName;
use raft_core::configuration::Configuration;
use raft_core::node::{Consistency, NodeHandle, NodeStatus, Observation};
use raft_core::state_machine::StateMachine;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::comparison::Comparison;
use super::protocol::Request;
use super::schemas::Schemas;
use super::standing::Standing;
use super::versions::Versions;
use super::{Difference, ReadError, Replica, deadline};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Why [`Replica::compared`] failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CompareError {
    /// This replica's state or types differ from another member's, or from what this replica had before it restarted.
    #[error("{0}")]
    Different(String),
    /// No leader has confirmed that this replica is up to date.
    #[error("cannot compare the replicas' states: {0}")]
    Unavailable(#[source] ReadError),
    /// Too few members returned a digest in time. The message names the missing members, or says why the
    /// digest proves nothing.
    #[error("cannot compare the replicas' states: {0}")]
    Incomplete(String),
}

/// The results of the last check.
#[derive(Default)]
pub(super) struct Health {
    local: Mutex<Option<Problem>>,
    /// The cluster-wide problem reported by the leader.
    cluster: Mutex<Option<String>>,
    /// Set if disaster recovery was run on two members of the same cluster, which created two separate clusters.
    pub(super) split_brain: Mutex<Option<String>>,
    pub(super) second_cluster: SecondCluster,
}

impl Health {
    pub(super) fn cluster_problem(&self) -> Option<String> {
        self.cluster.lock().clone()
    }

    pub(super) async fn run<M: StateMachine>(
        self: Arc<Self>,
        node: NodeHandle<M>,
        forwarder: Forwarder,
        versions: Arc<Versions<M>>,
        standing: Standing,
    ) {
        let limit = stall_timeout(forwarder.election_timeout);
        let mut commits = StallDetector::new(CHECK_INTERVAL, forwarder.election_timeout);
        let mut applies = StallDetector::new(CHECK_INTERVAL, forwarder.election_timeout);
        loop {
            let Ok(status) = timeout(limit, node.status()).await else {
                let problem = "this replica has been unresponsive for several seconds: `apply` or a read closure is hung";
                *self.local.lock() = Some(ProblemKind::WritesStalled.with_message(problem));
                continue;
            };
            let Some(status) = status else { return };
            let raft = &status.raft;
            let is_applying_stuck = applies.check(status.applied.index, raft.commit_index);
            standing.update(|facts| facts.is_applying_stuck = is_applying_stuck);
            *self.local.lock() = local_problem(&status, is_applying_stuck);
            let is_commit_stuck = commits.check(raft.commit_index, raft.last.index);
            let members = forwarder.observed.borrow().configuration.clone();
            let cluster_problem = match (raft.leader, members) {
                (_, Some(members)) if raft.role == RoleName::Leader => is_commit_stuck
                    .then(|| explain_commit_stall(&status, &members))
                    .or_else(|| versions.obstacle(&status, &members)),
                (Some(leader), _) => {
                    let head = Request::Stuck.query(forwarder.clone(), leader, 2 * CHECK_INTERVAL).await;
                    head.and_then(|head| postcard::from_bytes(&head).ok())
                }
                (None, _) => None,
            };
            *self.cluster.lock() = cluster_problem;
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Why this replica's types or state may differ from the other members'.
pub(super) fn state_problem<M: StateMachine>(
    schemas: &Schemas,
    comparison: &Comparison<M>,
) -> Option<String> {
    schemas.problem().or_else(|| comparison.problem())
}

fn local_problem(status: &NodeStatus, is_applying_stuck: bool) -> Option<Problem> {
    let raft = &status.raft;
    let problem = if raft.has_lost_snapshot() {
        ProblemKind::CorruptStorage.with_message(
            "this replica lost its snapshot and cannot serve requests until the leader sends a new one: check its \
             disk",
        )
    } else if !raft.may_vote {
        ProblemKind::CorruptStorage.with_message(
            "this replica lost log entries and can no longer vote: restart it with an empty data directory, and \
             call replace_member",
        )
    } else if let Some(index) = raft.first_hole {
        ProblemKind::CorruptStorage.with_message(format!(
            "log entry {index} is corrupt, and this replica is waiting for an intact copy: check its disk, and start \
             the other members"
        ))
    } else if raft.disk_hangs {
        ProblemKind::DiskStuck.with_message(
            "disk writes are stalled on this replica: free some space, repair the disk, or replace the member",
        )
    } else if let Some(reason) = &status.snapshot_failure {
        ProblemKind::SnapshotFails.with_message(format!(
            "this replica cannot take a snapshot, so its log grows until the disk is full: {reason}"
        ))
    } else if raft.disk_is_full {
        ProblemKind::DiskStuck.with_message(
            "this replica has too little disk space for its log and its next snapshot: free some space, or enlarge \
             the disk",
        )
    } else if raft.failed_to_replicate {
        ProblemKind::PeerNetwork.with_message(NetworkFault::SteppedDown.describe(None))
    } else if is_applying_stuck {
        ProblemKind::WritesStalled.with_message(format!(
            "this replica has been stuck at entry {} for several seconds: `apply`, `restore` or a background read is slow \
             or hung",
            status.applied.index
        ))
    } else {
        return None;
    };
    Some(problem)
}

fn explain_commit_stall(status: &NodeStatus, members: &Configuration) -> String {
    let raft = &status.raft;
    if let Some(fault) = NetworkFault::detect(raft, true) {
        return format!("commands cannot commit, because {}", fault.describe(Some(members)));
    }
    let peers = raft.peers.iter().map(|peer| (peer.id, peer.match_index));
    let lagging = peers.chain([(raft.id, raft.durable_index)]);
    let lagging =
        lagging.filter(|(id, stored)| *stored <= raft.commit_index && members.quorum().contains(*id));
    let names: Vec<_> =
        lagging.filter_map(|(id, _)| members.member(id)).map(|member| &*member.name).collect();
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
    /// down is reported only if it blocks an upgrade, and a slow member only if it has delayed one for a minute.
    pub fn problem(&self) -> Option<String> {
        let messages = self.problems().into_iter().map(|problem| problem.message);
        messages.reduce(|all, next| format!("{all}\n{next}"))
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let observed = self.node().observe();
        if observed.has_changed().is_err() {
            let stopping = || "the replica is stopping: `stopped` returns the reason".to_owned();
            let reason = self.exit.reason().map_or_else(stopping, |stopped| stopped.to_string());
            return vec![ProblemKind::Stopped.with_message(reason)];
        }
        let observation = observed.borrow().clone();
        let cluster_problem = if observation.leader.is_some() { self.health.cluster_problem() } else { None };
        let problems = [
            self.leader_or_membership_problem(&observation),
            self.state_problem().map(|text| ProblemKind::Diverged.with_message(text)),
            self.health.local.lock().clone(),
            self.comparison.digest_problem().map(|text| ProblemKind::UnreliableDigest.with_message(text)),
            self.lost_tasks.problem().map(|text| ProblemKind::TaskPanicked.with_message(text)),
            cluster_problem.map(|text| ProblemKind::ClusterStuck.with_message(text)),
            self.versions.refusal().map(|text| ProblemKind::CommandTooNew.with_message(text)),
            self.health.second_cluster.warning().map(|text| ProblemKind::RecoveredLearner.with_message(text)),
            self.health.split_brain.lock().as_ref().map(|text| ProblemKind::SecondCluster.with_message(text)),
        ];
        problems.into_iter().flatten().collect()
    }

    pub(super) fn state_problem(&self) -> Option<String> {
        state_problem(&self.schemas, &self.comparison)
    }

    fn leader_or_membership_problem(&self, observation: &Observation) -> Option<Problem> {
        let Some(members) = &observation.configuration else {
            let reason =
                self.wait_reason.borrow().clone().unwrap_or_else(|| "waiting for a leader".to_owned());
            return Some(
                ProblemKind::NotMember.with_message(format!("the replica has no cluster yet: {reason}")),
            );
        };
        let Some(local_member) =
            members.member(self.local.node_id).filter(|_| !self.standing.current().is_removed)
        else {
            return Some(ProblemKind::NotMember.with_message(
                "the replica is not a member of the cluster: call add_member on an existing member",
            ));
        };
        if observation.leader.is_some() {
            return None;
        }
        if local_member.peer_address != self.local.peer_address {
            return Some(ProblemKind::NoLeader.with_message(format!(
                "no leader, and this replica's address has changed: its data directory belongs to the member at \
                 {}. Use that address, or list the current addresses of the other replicas",
                local_member.peer_address
            )));
        }
        let addresses: Vec<_> = members.members().iter().map(|member| &*member.peer_address).collect();
        let mut text = format!(
            "no leader: a majority of the members ({}) must be running and able to reach each other, and this \
             replica must still be a member",
            addresses.join(", ")
        );
        let peers = self.proposer.forwarder.calls.peers();
        let disconnected = members
            .members()
            .iter()
            .filter(|member| member.id != local_member.id && !peers.is_connected(member.id));
        let disconnected: Vec<_> = disconnected.map(|member| &*member.name).collect();
        if !disconnected.is_empty() {
            text += &format!(". This replica has no connection to {}", disconnected.join(", "));
        }
        Some(ProblemKind::NoLeader.with_message(text))
    }

    /// Returns the members whose states differ, according to their [digests](super::Application::state_digest).
    /// A replica that a majority has outvoted refuses reads and commands. Returns `None` again once all digests match.
    pub fn difference(&self) -> Option<Difference> {
        self.comparison.difference()
    }

    /// Waits until this replica has caught up, reproduced its pre-restart state, and verified its state and types against
    /// every member that responds. A majority must respond. In a rolling upgrade, await this before you stop the next
    /// replica.
    ///
    /// # Errors
    /// [`CompareError`]. The call may exceed [`ExtraOptions::timeout`](super::ExtraOptions::timeout) to finish a running
    /// digest, but not the timeout of [`with_call_timeout`](super::with_call_timeout).
    pub async fn compared(&self) -> Result<(), CompareError> {
        let deadline = self.proposer.deadline();
        self.proposer.read(Consistency::Linearizable, |_, _| ()).await.map_err(CompareError::Unavailable)?;
        let timed_out = || CompareError::Incomplete("timed out waiting for the state digests".to_owned());
        deadline::limit(self.compare_until(deadline)).await.ok_or_else(timed_out)?
    }

    async fn compare_until(&self, deadline: Instant) -> Result<(), CompareError> {
        let checked = self.comparison.replay_check.wait_checked();
        self.exit.unless_stopped(checked).await.map_err(CompareError::Unavailable)?;
        _ = timeout_at(deadline, self.schemas.wait_exchanged()).await;
        loop {
            let round =
                self.comparison.compare().await.ok_or(CompareError::Unavailable(ReadError::Stopped))?;
            if let Some(problem) = self.state_problem() {
                return Err(CompareError::Different(problem));
            }
            if let Some(problem) = self.comparison.digest_problem() {
                return Err(CompareError::Incomplete(problem.to_owned()));
            }
            if round.agreed().is_some() && round.has_digest_of(self.local.node_id) {
                return Ok(());
            }
            let missing = round.missing();
            if missing.is_empty() {
                let reason = "some members do not compute a digest: see their `problem()`, `compare_interval`, `freeze_canonical` and `prepare_digest`";
                return Err(CompareError::Incomplete(reason.to_owned()));
            }
            if Instant::now() >= deadline {
                return Err(CompareError::Incomplete(format!(
                    "timed out waiting for the state digest from {}",
                    missing.join(", ")
                )));
            }
            self.proposer.wait_to_retry().await;
        }
    }
}
