//! The version of the application in a cluster.
//!
//! The configuration has the version in the notes of its members, and without notes the version is 1. The leader asks
//! all members which version they allow, and raises it in one change. The same change raises the cluster version to 4,
//! so that programs with an earlier release of this crate, which ignore the notes, refuse to start.
//!
//! Invariant (raised first): a command gets a version only after the entry that raises it is committed. So the log has
//! no command of a version that a member has not allowed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raft_core::RoleName;
use raft_core::configuration::{Configuration, MemberChange};
use raft_core::error::ReadError;
use raft_core::node::{Consistency, NodeHandle, Observation};
use raft_core::state_machine::StateMachine;
use raft_core::types::NodeId;
use tokio::time::{Instant, sleep, timeout_at};

use super::calls::Message;
use super::calls::forward::Forwarder;
use super::proposals::Proposer;
use super::reconfiguration::change_members;
use super::requests::Request;

/// The cluster version of replicas whose application has version 1.
pub(super) const FIRST_CLUSTER_VERSION: u32 = 3;

/// The cluster version from which on the application can have a later version.
const VERSIONED_CLUSTER_VERSION: u32 = 4;

/// The time between two attempts of the leader to raise the version.
const RAISE_INTERVAL: Duration = Duration::from_millis(500);

/// A member that needs longer to state its version counts as one with version 1.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn of(members: &Configuration) -> u32 {
    let noted =
        members.members().iter().filter_map(|member| postcard::from_bytes(members.note(member.id)).ok());
    noted.fold(1, u32::max)
}

/// Returns the notes that give this version to these members.
pub(super) fn notes(version: u32, members: impl Iterator<Item = NodeId>) -> BTreeMap<NodeId, Vec<u8>> {
    let note = postcard::to_stdvec(&version).expect("a number is written to memory");
    members.filter(|_| version > 1).map(|id| (id, note.clone())).collect()
}

fn committed(seen: &Observation) -> Option<u32> {
    seen.configuration.as_deref().filter(|_| seen.configuration_committed).map(of)
}

/// What a replica answers when it is asked for its version. The order of the fields is part of the protocol.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct Program {
    /// The version of its application.
    pub(super) newest: u32,
    /// The version to which the cluster may rise.
    pub(super) allowed: u32,
}

impl Program {
    /// An earlier release of this crate answers without a head.
    pub(super) fn answered(answer: Option<Message>) -> Self {
        answer
            .and_then(|answer| postcard::from_bytes(&answer.head).ok())
            .unwrap_or(Self { newest: 1, allowed: 1 })
    }

    pub(super) fn too_old_for(self, version: u32) -> Option<String> {
        (self.newest < version).then(|| {
            format!(
                "the cluster has version {version} of the application, but the program has version {}: start the newer \
                 program, as on the other replicas",
                self.newest
            )
        })
    }

    /// Returns the highest version that all members allow now.
    async fn allowed_by_all(self, forwarder: &Forwarder, members: &Configuration) -> u32 {
        let (mut allowed, cluster) = (self.allowed, forwarder.observed.borrow().cluster_id);
        for member in members.members().iter().filter(|member| member.id != forwarder.id) {
            if allowed > of(members) {
                let request = Request::Version.encode(Bytes::new());
                let answer = forwarder.calls.call(member.id, cluster, request, sleep(ANSWER_TIMEOUT)).await;
                allowed = allowed.min(Self::answered(answer.ok().map(|answer| answer.message)).allowed);
            }
        }
        allowed
    }

    /// Raises the version while this replica leads. Returns the reason if the cluster has become too new for this program.
    pub(super) async fn follow<M: StateMachine>(
        self,
        node: &NodeHandle<M>,
        forwarder: &Forwarder,
    ) -> Option<String> {
        let mut observed = node.observe();
        let is_due = |seen: &Observation| {
            committed(seen)
                .is_some_and(|now| now > self.newest || now < self.allowed && seen.role == RoleName::Leader)
        };
        loop {
            let members = observed.wait_for(is_due).await.ok()?.configuration.clone()?;
            if let Some(reason) = self.too_old_for(of(&members)) {
                return Some(reason);
            }
            // A program that cannot apply the log stops here, while the old one can still open its folder.
            let has_applied = node.read_index().await.is_ok();
            let version = self.allowed_by_all(forwarder, &members).await;
            if has_applied && version > of(&members) {
                let ids = || members.members().iter().map(|member| member.id);
                let raise = |id| MemberChange::Upgrade { id, newest_version: VERSIONED_CLUSTER_VERSION };
                // A member that has joined meanwhile was not asked.
                let plan = |now: &Configuration| {
                    (*now == *members).then(|| (ids().map(raise).collect(), notes(version, ids()))).ok_or(())
                };
                if change_members(node, None, Instant::now(), plan).await.is_ok() {
                    tracing::info!(version, "raised the version of the application");
                }
            }
            sleep(RAISE_INTERVAL).await;
        }
    }
}

/// Tells the commands of a replica which version they get.
pub(super) struct Versions {
    pub(super) program: Program,
    /// The highest committed version that the replica has seen.
    known: AtomicU32,
}

impl Versions {
    pub(super) const fn new(program: Program) -> Self {
        Self { program, known: AtomicU32::new(1) }
    }

    /// Returns the version, including each rise that was complete before the call. Once the cluster has the version of
    /// the program, that needs no message.
    pub(super) async fn current<M: StateMachine>(&self, proposer: &Proposer<M>) -> Result<u32, ReadError> {
        if self.known.load(Ordering::Relaxed) >= self.program.newest {
            return Ok(self.program.newest);
        }
        proposer.read(Consistency::Linearizable, |_, _| ()).await?;
        let version = await_version(proposer, 1).await?.min(self.program.newest);
        Ok(self.known.fetch_max(version, Ordering::Relaxed).max(version))
    }

    /// Waits for a later version than `version`, if all members allow one. Returns whether it has come.
    pub(super) async fn rises<M: StateMachine>(&self, proposer: &Proposer<M>, version: u32) -> bool {
        let Some(members) = proposer.node.observe().borrow().configuration.clone() else { return false };
        (of(&members) > version || self.program.allowed_by_all(&proposer.forwarder, &members).await > version)
            && await_version(proposer, version + 1).await.is_ok()
    }
}

/// Waits until the configuration is committed, and has at least this version.
async fn await_version<M: StateMachine>(proposer: &Proposer<M>, least: u32) -> Result<u32, ReadError> {
    let mut observed = proposer.node.observe();
    match timeout_at(proposer.deadline(), observed.wait_for(|seen| committed(seen) >= Some(least))).await {
        Ok(seen) => seen.ok().and_then(|seen| committed(&seen)).ok_or(ReadError::Stopped),
        Err(_elapsed) => Err(ReadError::NotLeader { leader: None }),
    }
}
