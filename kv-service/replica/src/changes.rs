//! The leader's side of a membership change that a replica requested through the methods in `members`.

use std::sync::Arc;
use std::time::Duration;

use kv_service_node::bootstrap::Restore;
use kv_service_node::reconfiguration::{ReconfigError, change_members, is_retryable};
use raft_core::configuration::{ChangeError, Configuration, Member, MemberChange, MemberRole};
use raft_core::error::ProposeError;
use raft_core::node::NodeHandle;
use raft_core::state_machine::StateMachine;
use tokio::time::Instant;

use super::protocol::{Change, NewMember};
use super::upgrade_snapshot::OldEntries;
use super::versions;

pub(super) struct MembershipChanger<M: StateMachine> {
    pub(super) node: NodeHandle<M>,
    pub(super) election_timeout: Duration,
    pub(super) old_entries: Arc<OldEntries>,
    pub(super) restore: Restore,
}

impl<M: StateMachine> MembershipChanger<M> {
    /// Performs the remaining steps of the change. Returns `None` if the caller must retry, and `Some(Err(reason))` if
    /// the change is rejected.
    pub(super) async fn perform(
        &self,
        change: &Change,
        target_role: MemberRole,
    ) -> Option<Result<(), String>> {
        let Self { node, election_timeout, old_entries, restore } = self;
        let election_timeout = *election_timeout;
        // Do not add a member until the entries from earlier application versions are compacted, because its binary
        // might be unable to decode them.
        if change.add.is_some() && old_entries.is_snapshot_due(node).await {
            return None;
        }
        let notes = |members: &Configuration| {
            let added = change.add.iter().map(|new| new.id);
            versions::noted_version(members)
                .map(|version| versions::notes(version, added))
                .unwrap_or_default()
        };
        let plan = |members: &Configuration| {
            Ok::<_, !>((change.remaining_steps(members, target_role), notes(members)))
        };
        match change_members(
            node,
            Some(restore),
            Some(election_timeout),
            Instant::now() + election_timeout,
            plan,
        )
        .await
        {
            Ok(_) | Err(ReconfigError::Propose(ProposeError::Change(ChangeError::Unchanged))) => Some(Ok(())),
            Err(ReconfigError::Propose(ProposeError::Change(error))) if !is_retryable(&error) => {
                Some(Err(error.to_string()))
            }
            Err(ReconfigError::Propose(_)) => None,
            Err(refusal) => Some(Err(refusal.to_string())),
        }
    }
}

impl Change {
    fn remaining_steps(&self, members: &Configuration, target_role: MemberRole) -> Vec<MemberChange> {
        let remove = self.remove.filter(|id| members.member(*id).is_some()).map(MemberChange::Remove);
        let add = self.add.clone().map(|NewMember { id, name, address, newest_version, client_address }| {
            // A new member votes only after it has caught up, so it never delays a commit. `[Ongaro §4.2.1]`
            let role = match target_role {
                MemberRole::Voter if !members.quorum().contains(id) => MemberRole::Promotable,
                target_role => target_role,
            };
            let client_address = if client_address.is_empty() { address.clone() } else { client_address };
            let peer_address = address;
            MemberChange::Put(Member { id, role, newest_version, name, peer_address, client_address })
        });
        remove.into_iter().chain(add).collect()
    }
}
