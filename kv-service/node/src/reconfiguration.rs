//! Performs membership changes on the leader.
//!
//! The consensus module checks that a change is valid. This module adds a check that a quorum would still be reachable
//! afterwards, because a cluster without one can commit nothing, not even an entry that undoes the change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_core::RoleName;
use raft_core::configuration::{ChangeError, Configuration, MemberChange, MembershipChange};
use raft_core::error::ProposeError;
use raft_core::node::{NodeHandle, Observation};
use raft_core::state_machine::StateMachine;
use raft_core::types::{EntryId, NodeId};
use tokio::time::{Instant, sleep};

use super::bootstrap::Restore;

/// Why a membership change failed or has an unknown outcome. `D` is the error type of the caller's `plan`.
#[derive(Debug, thiserror::Error)]
pub enum ReconfigError<D = !> {
    #[error("{0}")]
    Denied(D),
    #[error(
        "only {reachable} of {voters} voters would be reachable (expected at least {needed}): first start or replace {}",
        .silent.join(", ")
    )]
    QuorumAtRisk { voters: usize, needed: usize, reachable: usize, silent: Vec<String> },
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// The membership changes, and the new per-member metadata (notes).
pub type Plan = (Vec<MemberChange>, BTreeMap<NodeId, Vec<u8>>);

/// Retry delay while an earlier change is in progress or the leader has only just been elected.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Calls `plan` with the committed configuration and proposes the resulting changes. Retries until `deadline` while an
/// earlier change is in progress.
///
/// A voter is considered reachable if it responded within the last `liveness_window`. `None` skips the quorum check.
/// A client's change passes the node's `restore`, because a valid change counts as its first write.
pub async fn change_members<M: StateMachine, D>(
    node: &NodeHandle<M>,
    restore: Option<&Restore>,
    liveness_window: Option<Duration>,
    deadline: Instant,
    mut plan: impl FnMut(&Configuration) -> Result<Plan, D>,
) -> Result<EntryId, ReconfigError<D>> {
    loop {
        match try_change(node, restore, liveness_window, &mut plan).await {
            Err(ReconfigError::Propose(ProposeError::Change(error)))
                if is_retryable(&error) && Instant::now() < deadline => {}
            done => return done,
        }
        sleep(RETRY_DELAY).await;
    }
}

pub const fn is_retryable(error: &ChangeError) -> bool {
    matches!(error, ChangeError::InProgress { .. } | ChangeError::TooEarly | ChangeError::Outdated)
}

async fn try_change<M: StateMachine, D>(
    node: &NodeHandle<M>,
    restore: Option<&Restore>,
    liveness_window: Option<Duration>,
    plan: &mut impl FnMut(&Configuration) -> Result<Plan, D>,
) -> Result<EntryId, ReconfigError<D>> {
    let status = node.status().await.ok_or(ProposeError::Stopped)?.raft;
    if status.role != RoleName::Leader {
        return Err(ProposeError::NotLeader { leader: status.leader }.into());
    }
    let (observation, too_early) =
        (node.observe().borrow().clone(), ProposeError::Change(ChangeError::TooEarly));
    let Some(members) = observation.configuration.filter(|_| observation.own_term_committed) else {
        return Err(too_early.into());
    };
    if !observation.configuration_committed || members.is_joint() {
        return Err(
            ProposeError::Change(ChangeError::InProgress { index: observation.configuration_index }).into()
        );
    }
    let (changes, notes) = plan(&members).map_err(ReconfigError::Denied)?;
    // Skip the quorum check for an invalid change, which the consensus module will reject anyway.
    if let Some((liveness_window, next)) = liveness_window.zip(members.changed(&changes).ok()) {
        // New members have not sent anything yet, so they count as unreachable.
        let recent = || status.peers.iter().filter(|peer| peer.silent_for < liveness_window);
        let reachable =
            recent().filter(|peer| peer.was_heard).map(|peer| peer.id).chain([status.id]).collect();
        let voter_sets = [&next.quorum().incoming, &next.quorum().outgoing];
        let checked = voter_sets.into_iter().try_for_each(|voters| check_quorum(&next, voters, &reachable));
        // A new leader may not have heard from every live peer yet. In that case, return a retryable error.
        checked.map_err(
            |at_risk| if recent().any(|peer| !peer.was_heard) { too_early.into() } else { at_risk },
        )?;
    }
    let mut change = MembershipChange::from(changes);
    // Make the change conditional on this configuration, so that a stale plan cannot re-add a removed member.
    change.based_on = Some(members.clone());
    change.notes = notes;
    if let Some(restore) = restore.filter(|restore| restore.delays_writes()) {
        members.changed(change.clone()).map_err(ProposeError::Change)?;
        restore.admit_write().await;
    }
    let changed = node.change_members(change).await;
    // Wait for the step-down even if the change was rejected, because the request may be a retry of a change that has
    // already removed this leader.
    if matches!(changed, Ok(_) | Err(ProposeError::Change(_))) {
        await_step_down_if_removed(node, status.id).await;
    }
    Ok(changed?)
}

/// Fails unless a majority of `voters` is reachable. An empty list passes, because there are no outgoing voters outside a
/// joint configuration.
fn check_quorum<D>(
    next: &Configuration,
    voters: &[NodeId],
    reachable: &BTreeSet<NodeId>,
) -> Result<(), ReconfigError<D>> {
    let name = |id: &NodeId| next.member(*id).map_or_else(|| id.to_string(), |member| member.name.clone());
    let silent: Vec<_> = voters.iter().filter(|voter| !reachable.contains(voter)).map(name).collect();
    let (reachable, needed) = (voters.len() - silent.len(), voters.len() / 2 + 1);
    match voters.is_empty() || reachable >= needed {
        true => Ok(()),
        false => Err(ReconfigError::QuorumAtRisk { voters: voters.len(), needed, reachable, silent }),
    }
}

/// If this node is the leader but no longer a voter, waits until it has transferred leadership and stepped down.
/// Responding earlier would let the operator stop the node before the transfer, forcing an election.
async fn await_step_down_if_removed<M: StateMachine>(node: &NodeHandle<M>, id: NodeId) {
    let can_respond = |observation: &Observation| {
        observation.role != RoleName::Leader
            || observation.configuration.as_ref().is_none_or(|members| members.quorum().contains(id))
    };
    // The wait fails only if the node has stopped.
    drop(node.observe().wait_for(can_respond).await);
}
