//! Carries out, on the leader, a change of the members that a replica has requested.

use std::convert::Infallible;
use std::time::Duration;

use raft_core::configuration::{ChangeError, Configuration, Member, MemberChange, MemberRole};
use raft_core::error::ProposeError;
use raft_core::node::NodeHandle;
use raft_core::state_machine::StateMachine;
use tokio::time::Instant;

use super::protocol::{Change, NewMember};
use super::versions;
use crate::node::reconfiguration::{Unchanged, change_members, is_early};

impl Change {
    /// Performs what is left of the change. Returns `None` if the caller must retry, or else the text of a refusal.
    pub(super) async fn perform<M: StateMachine>(
        self,
        node: &NodeHandle<M>,
        election_timeout: Duration,
    ) -> Option<Result<(), String>> {
        let notes = |members: &Configuration| {
            versions::notes(versions::of(members).unwrap_or(1), self.add.iter().map(|new| new.id))
        };
        let plan = |members: &Configuration| Ok::<_, Infallible>((self.left_of(members), notes(members)));
        match change_members(node, Some(election_timeout), Instant::now() + election_timeout, plan).await {
            Ok(_) | Err(Unchanged::Propose(ProposeError::Change(ChangeError::Unchanged))) => Some(Ok(())),
            Err(Unchanged::Propose(ProposeError::Change(error))) if !is_early(&error) => {
                Some(Err(error.to_string()))
            }
            Err(Unchanged::Propose(_)) => None,
            Err(refusal) => Some(Err(refusal.to_string())),
        }
    }

    fn left_of(&self, members: &Configuration) -> Vec<MemberChange> {
        let remove = self.remove.filter(|id| members.member(*id).is_some()).map(MemberChange::Remove);
        let add = self.add.clone().map(|NewMember { id, name, address, newest_version }| {
            // A new member votes only after it has caught up, so it never delays a commit. `[Ongaro §4.2.1]`
            let role = if members.quorum().contains(id) { MemberRole::Voter } else { MemberRole::Promotable };
            let (peer_address, client_address) = (address.clone(), address);
            MemberChange::Put(Member { id, role, newest_version, name, peer_address, client_address })
        });
        remove.into_iter().chain(add).collect()
    }
}
