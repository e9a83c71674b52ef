//! The version of the application in a cluster.
//!
//! The configuration has the version in the notes of its members, and before the first rise it is 1. The leader asks
//! all members which version they allow, and raises it in one change. The same change raises the cluster version to 4,
//! so that programs with an earlier release of this crate, which ignore the notes, refuse to start.
//!
//! Invariant (raised first): a command gets a version only after the entry that raises it is committed. So the log has
//! no command of a version that a member has not allowed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raft_core::RoleName;
use raft_core::configuration::{Configuration, MemberChange};
use raft_core::error::ReadError;
use raft_core::node::{Consistency, NodeHandle, Observation};
use raft_core::state_machine::StateMachine;
use raft_core::types::NodeId;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::proposals::Proposer;
use super::protocol::{Program, Request};
use crate::node::calls::Message;
use crate::node::calls::forward::Forwarder;
use crate::node::reconfiguration::change_members;

/// The cluster version of replicas whose application has version 1.
pub(super) const FIRST_CLUSTER_VERSION: u32 = 3;

/// The cluster version from which on the application can have a later version.
const VERSIONED_CLUSTER_VERSION: u32 = 4;

/// The time between two attempts of the leader to raise the version.
const RAISE_INTERVAL: Duration = Duration::from_millis(500);

/// A member that needs longer to state its version counts as one with version 1.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns `None` if the version has risen, but the notes are lost, as after a recovery. Each replica then assumes
/// the version of its program, because an earlier one could drop fields of the state.
pub(super) fn of(members: &Configuration) -> Option<u32> {
    let noted =
        members.members().iter().filter_map(|member| postcard::from_bytes(members.note(member.id)).ok());
    noted.max().or((members.cluster_version() < VERSIONED_CLUSTER_VERSION).then_some(1))
}

/// Returns the notes that give this version to these members.
pub(super) fn notes(version: u32, members: impl Iterator<Item = NodeId>) -> BTreeMap<NodeId, Vec<u8>> {
    let note = postcard::to_stdvec(&version).expect("a number is written to memory");
    members.filter(|_| version > 1).map(|id| (id, note.clone())).collect()
}

fn committed(seen: &Observation) -> Option<&Configuration> {
    seen.configuration.as_deref().filter(|_| seen.configuration_committed)
}

impl Program {
    /// An earlier release of this crate answers without a head.
    pub(super) fn answered(answer: Option<Message>) -> Self {
        answer
            .and_then(|answer| postcard::from_bytes(&answer.head).ok())
            .unwrap_or(Self { newest: 1, allowed: 1 })
    }

    /// The answer of a running replica. It allows a rise only after it has applied the log. So a program that cannot
    /// apply the log stops while the old one can still replace it.
    pub(super) async fn of_running<M: StateMachine>(self, node: &NodeHandle<M>) -> Self {
        let has_applied = matches!(timeout(ANSWER_TIMEOUT / 2, node.read_index()).await, Ok(Ok(_)));
        Self { allowed: if has_applied { self.allowed } else { 1 }, ..self }
    }

    fn version_in(self, members: &Configuration) -> u32 {
        of(members).unwrap_or(self.newest)
    }

    pub(super) fn too_old_for(self, members: &Configuration) -> Option<String> {
        let (version, own) = (self.version_in(members), self.newest);
        (own < version).then(|| {
            format!(
                "the cluster has version {version} of the application, but the program has version {own}: start the newer \
                 program, as on the other replicas"
            )
        })
    }

    /// Returns the highest version that all members allow now, or the current one if that is higher.
    async fn allowed_by_all(self, forwarder: &Forwarder, members: &Configuration) -> u32 {
        let (mut allowed, cluster) = (self.allowed, forwarder.observed.borrow().cluster_id);
        for member in members.members().iter().filter(|member| member.id != forwarder.id) {
            if allowed > self.version_in(members) {
                let request = Request::Version.encode(Bytes::new());
                let answer = forwarder.calls.call(member.id, cluster, request, sleep(ANSWER_TIMEOUT)).await;
                allowed = allowed.min(Self::answered(answer.ok().map(|answer| answer.message)).allowed);
            }
        }
        allowed.max(self.version_in(members))
    }

    /// Raises the version while this replica leads. Returns the reason if the cluster has become too new for this program.
    pub(super) async fn follow<M: StateMachine>(
        self,
        node: &NodeHandle<M>,
        forwarder: &Forwarder,
    ) -> Option<String> {
        let mut observed = node.observe();
        let is_due = |seen: &Observation| {
            let can_rise = |members| of(members).map_or(self.newest > 1, |version| version < self.allowed);
            committed(seen).is_some_and(|members| {
                self.version_in(members) > self.newest || seen.role == RoleName::Leader && can_rise(members)
            })
        };
        loop {
            let members = observed.wait_for(is_due).await.ok()?.configuration.clone()?;
            if let Some(reason) = self.too_old_for(&members) {
                return Some(reason);
            }
            let version = self.of_running(node).await.allowed_by_all(forwarder, &members).await;
            if Some(version) > of(&members) {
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
    program: Program,
    /// Whether the cluster has reached the version of the program.
    is_newest: AtomicBool,
    /// Set after the first call has waited for a rise that was due.
    first_look: OnceCell<bool>,
}

impl Versions {
    pub(super) fn new(program: Program) -> Self {
        Self { program, is_newest: AtomicBool::new(program.newest == 1), first_look: OnceCell::new() }
    }

    /// Returns the version, including each rise that was complete before the call. Once the cluster has the version of
    /// the program, that needs no message.
    pub(super) async fn current<M: StateMachine>(
        &self,
        proposer: &Proposer<M>,
        deadline: Instant,
    ) -> Result<u32, ReadError> {
        if self.is_newest.load(Ordering::Relaxed) {
            return Ok(self.program.newest);
        }
        proposer.read(Consistency::Linearizable, |_, _| ()).await?;
        let before = self.at_least(proposer, 1, deadline).await?;
        // The first commands of a new cluster must not get the old rules.
        self.first_look.get_or_init(|| self.rises(proposer, before, deadline)).await;
        let version = self.at_least(proposer, 1, deadline).await?.min(self.program.newest);
        self.is_newest.fetch_or(version == self.program.newest, Ordering::Relaxed);
        Ok(version)
    }

    /// Waits for a later version than `version`, if all members allow one. Returns whether it has come.
    pub(super) async fn rises<M: StateMachine>(
        &self,
        proposer: &Proposer<M>,
        version: u32,
        deadline: Instant,
    ) -> bool {
        let Some(members) = proposer.node.observe().borrow().configuration.clone() else { return false };
        let allowed = timeout_at(deadline, self.program.allowed_by_all(&proposer.forwarder, &members)).await;
        allowed.is_ok_and(|allowed| allowed > version)
            && self.at_least(proposer, version + 1, deadline).await.is_ok()
    }

    /// Waits until the configuration is committed, and has at least this version.
    async fn at_least<M: StateMachine>(
        &self,
        proposer: &Proposer<M>,
        least: u32,
        deadline: Instant,
    ) -> Result<u32, ReadError> {
        let version = |seen: &Observation| committed(seen).map(|members| self.program.version_in(members));
        let mut observed = proposer.node.observe();
        match timeout_at(deadline, observed.wait_for(|seen| version(seen) >= Some(least))).await {
            Ok(seen) => seen.ok().and_then(|seen| version(&seen)).ok_or(ReadError::Stopped),
            Err(_elapsed) => Err(ReadError::NotLeader { leader: None }),
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_core::configuration::{Member, MemberRole};

    use super::*;

    #[test]
    fn the_version_does_not_fall_when_a_recovery_drops_the_notes() {
        let alone = |newest_version| {
            let (id, role) = (NodeId::new(1).unwrap(), MemberRole::Voter);
            let [name, peer_address, client_address] = ["a"; 3].map(str::to_owned);
            let member = Member { id, role, newest_version, name, peer_address, client_address };
            Configuration::new(newest_version, vec![member]).unwrap()
        };
        let program = Program { newest: 2, allowed: 1 };
        assert_eq!([3, 4].map(|version| program.version_in(&alone(version))), [1, 2]);
    }
}
