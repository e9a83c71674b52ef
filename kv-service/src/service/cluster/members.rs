//! Serves membership changes and leadership transfers.

mod edits;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::UserId;
use kv_client::protocol::{
    self, Answer, ChangeRefusal, MoveRefusal, Reason, Refusal, WishedMember, WishedRole,
};
use raft_core::RoleName;
use raft_core::configuration::{ChangeError, Member, MemberChange, MemberRole};
use raft_core::error::{ProposeError, TransferError};
use raft_core::node::{Consistency, TransferLeadershipError};
use raft_core::types::{EntryId, NodeId};
use tokio::time::{Instant, timeout};

use super::upgrade::cap_version;
use crate::node::reconfiguration::{self, ReconfigError};
use crate::service::Service;
use crate::service::reply::{Reply, ServiceResponse};
use crate::service::reporting::status::parse_id;
use crate::store::Rights;
use crate::tasks::workers::spawn;

/// An operator's request to change the membership or transfer leadership.
pub(in crate::service) enum MemberRequest {
    Members { changes: Vec<protocol::MemberChange>, force: bool },
    Leader { to: Option<u64> },
}

impl Service {
    /// Executes the request in its own task.
    pub(in crate::service) fn spawn_member_request(
        self: &Arc<Self>,
        request: MemberRequest,
        user: UserId,
        reply: Reply,
    ) {
        let service = Arc::clone(self);
        spawn(async move { reply.send_when_ready(service.perform_member_request(request, user)).await });
    }

    async fn perform_member_request(&self, request: MemberRequest, user: UserId) -> ServiceResponse {
        if let Err(refusal) = self.check_operator(user).await {
            return self.refused(refusal);
        }
        match request {
            MemberRequest::Members { changes, force } => {
                match self.change_members(changes, force, user).await {
                    Ok(EntryId { term, index }) => {
                        let done = self.response(Ok(Answer::MembersChanged), Bytes::new());
                        ServiceResponse { term: term.0, index: index.0, ..done }
                    }
                    Err(refusal) => self.refused(refusal),
                }
            }
            MemberRequest::Leader { to } => self.response(self.move_leader(to).await, Bytes::new()),
        }
    }

    /// Checks that a user has all permissions. A new leader first applies all entries of earlier terms,
    /// because they can change the user's permissions.
    async fn check_operator(&self, user: UserId) -> Result<(), Refusal> {
        if !self.parts.shared.clock.is_anchored(self.leader_term()?) {
            let caught_up = self.parts.node.read(Consistency::Linearizable, |_store| ()).await;
            caught_up.map_err(|error| self.read_refusal(error))?;
        }
        self.access().rights(user).and_then(Rights::everything).map_err(Refusal::Access)
    }

    async fn change_members(
        &self,
        changes: Vec<protocol::MemberChange>,
        force: bool,
        user: UserId,
    ) -> Result<EntryId, Refusal> {
        let (role, leader) = {
            let observation = self.observed.borrow();
            (observation.role, observation.leader)
        };
        if role != RoleName::Leader {
            return Err(self.not_leader(leader));
        }
        let changes: Result<Vec<_>, _> = changes.into_iter().map(core_change).collect();
        let mut changes = changes.map_err(Refusal::MembersUnchanged)?;
        for change in &mut changes {
            if let MemberChange::Put(member) = change {
                self.check_new_version(member).await;
            }
        }
        let restore = self.restore_for(user);
        let user = self.access().describe(user);
        tracing::info!(%user, ?changes, force, "membership change requested");
        let max_silence = (!force).then_some(self.parts.election_timeout);
        let plan = |members: &_| {
            let changes = changes.iter().map(|change| cap_version(members, change.clone()));
            Ok::<_, !>((changes.collect(), BTreeMap::new()))
        };
        // If the leader is not ready, the client retries. Waiting here could time out with an unknown outcome.
        let changed =
            reconfiguration::change_members(&self.parts.node, restore, max_silence, Instant::now(), plan)
                .await;
        let id = changed.map_err(|error| self.change_refusal(error))?;
        tracing::info!(%user, entry = %id, "membership changed");
        Ok(id)
    }

    /// Lowers a new member's version to what its node supports, if the node is running. The client may have assumed the
    /// cluster's version, because a node with a root password shows it no status.
    async fn check_new_version(&self, member: &mut Member) {
        let configuration = self.observed.borrow().configuration.clone();
        if configuration.is_some_and(|configuration| configuration.member(member.id).is_some()) {
            return;
        }
        let status = timeout(self.status_timeout(), self.query_non_member(&member.peer_address)).await;
        if let Ok(Some(status)) = status
            && parse_id(&status.node_id) == Some(member.id)
        {
            member.newest_version = member.newest_version.min(status.newest_version);
        }
    }

    fn change_refusal<D>(&self, error: ReconfigError<D>) -> Refusal {
        match error {
            ReconfigError::QuorumAtRisk { voters, needed, reachable, silent } => {
                let (voters, needed, reachable) = (count(voters), count(needed), count(reachable));
                Refusal::MembersUnchanged(ChangeRefusal::QuorumAtRisk { voters, needed, reachable, silent })
            }
            ReconfigError::Propose(ProposeError::Change(error)) => {
                Refusal::MembersUnchanged(wire_refusal(error))
            }
            ReconfigError::Propose(error) => self.write_refusal(error),
            ReconfigError::Denied(_) => Refusal::MembersUnchanged(ChangeRefusal::Unchanged),
        }
    }

    async fn move_leader(&self, to: Option<u64>) -> Result<Answer, Refusal> {
        let to = match to {
            None => None,
            Some(to) => Some(NodeId::new(to).ok_or(not_moved(MoveRefusal::NotVoter { id: to }))?),
        };
        let term = self.term();
        let refusal = match self.parts.node.transfer_leadership(to).await {
            Ok(leader) => return Ok(Answer::LeaderMoved { to: leader.get() }),
            Err(TransferLeadershipError::Refused(error)) => match error {
                TransferError::NotLeader { leader } => return Err(self.not_leader(leader)),
                TransferError::NotVoter { to } => MoveRefusal::NotVoter { id: to.get() },
                TransferError::LeadsAlready { id } => MoveRefusal::LeadsAlready { id: id.get() },
                TransferError::InProgress { to } => MoveRefusal::InProgress { to: to.get() },
                _ if self.is_only_voter() => MoveRefusal::OnlyVoter,
                _ => MoveRefusal::NoSuccessor,
            },
            Err(TransferLeadershipError::NotElected { to, .. }) if self.wins_late(to, term).await => {
                return Ok(Answer::LeaderMoved { to: to.get() });
            }
            Err(TransferLeadershipError::NotElected { to, .. }) => MoveRefusal::NotTaken { to: to.get() },
            Err(_) => return Err(Refusal::Unknown(Reason::Stopping)),
        };
        Err(not_moved(refusal))
    }

    /// Whether `successor` wins an election that outlasts the transfer from `term`, as it does on a slow disk.
    async fn wins_late(&self, successor: NodeId, term: u64) -> bool {
        if self.query_member(successor).await.is_none_or(|message| message.status.term <= term) {
            return false;
        }
        let mut observed = self.observe();
        let elected = observed.wait_for(|seen| seen.term.0 > term && seen.leader.is_some()).await;
        elected.is_ok_and(|seen| seen.leader == Some(successor))
    }

    fn is_only_voter(&self) -> bool {
        let observation = self.observed.borrow();
        observation.configuration.as_ref().is_some_and(|members| members.quorum().incoming.len() == 1)
    }
}

const fn not_moved(refusal: MoveRefusal) -> Refusal {
    Refusal::LeaderNotMoved(refusal)
}

/// Converts a number of members, which is always less than 2¹⁶.
fn count(members: usize) -> u32 {
    u32::try_from(members).unwrap_or(u32::MAX)
}

/// Converts a membership change from its wire type to the Raft core's type.
fn core_change(change: protocol::MemberChange) -> Result<MemberChange, ChangeRefusal> {
    let node = |id| NodeId::new(id).ok_or(ChangeRefusal::NoId);
    Ok(match change {
        protocol::MemberChange::Remove { id } => MemberChange::Remove(node(id)?),
        protocol::MemberChange::Upgrade { id, newest_version } => {
            MemberChange::Upgrade { id: node(id)?, newest_version }
        }
        protocol::MemberChange::Put(requested) => {
            let WishedMember { id, name, peer_address, client_address, newest_version, role } = requested;
            if peer_address.is_empty() || client_address.is_empty() {
                return Err(ChangeRefusal::BadText);
            }
            let role = match role {
                WishedRole::Voter => MemberRole::Voter,
                WishedRole::Learner => MemberRole::Learner,
                WishedRole::Promotable => MemberRole::Promotable,
            };
            let id = node(id)?;
            MemberChange::Put(Member { id, role, newest_version, name, peer_address, client_address })
        }
    })
}

/// Converts a Raft core error to its wire type.
const fn wire_refusal(error: ChangeError) -> ChangeRefusal {
    match error {
        ChangeError::Unchanged => ChangeRefusal::Unchanged,
        ChangeError::UnknownMember { id } => ChangeRefusal::UnknownMember { id: id.get() },
        ChangeError::NamedTwice { id } => ChangeRefusal::NamedTwice { id: id.get() },
        // `ChangeError::Role` also covers the roles of joint consensus, but clients cannot request those. So
        // the client must have requested the role `Promotable` for a member that is already a voter.
        ChangeError::Role { id, .. } => ChangeRefusal::VotesAlready { id: id.get() },
        ChangeError::NoVoter => ChangeRefusal::NoVoter,
        ChangeError::BadText { .. } => ChangeRefusal::BadText,
        ChangeError::TooOld { id, found, needed } => ChangeRefusal::TooOld { id: id.get(), found, needed },
        ChangeError::InProgress { index } => ChangeRefusal::InProgress { index: index.0 },
        ChangeError::TooManyMembers { found, limit } => {
            ChangeRefusal::TooManyMembers { found: found as u64, limit: limit as u64 }
        }
        ChangeError::TooLarge { found, limit } => {
            ChangeRefusal::TooLarge { found: found as u64, limit: limit as u64 }
        }
        _ => ChangeRefusal::TooEarly,
    }
}
