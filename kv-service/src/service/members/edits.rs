//! Carries out the changes of [`roster`](crate::replica::roster) on the leader.

use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use kv_client::command::UserId;
use kv_client::protocol::{Answer, BadRequest, Reason, Refusal, decode_head, encode_head};
use raft_core::RoleName;
use raft_core::configuration::{ChangeError, Configuration, ExtraChange, MemberChange};
use raft_core::error::ProposeError;
use raft_core::node::{Consistency, Observation};
use raft_core::types::NodeId;
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout_at};

use crate::limits::{MEMBER_CHANGE_BACKOFF, PROFILE_PUBLISH_BACKOFF};
use crate::replica::calls::forward::Repeat;
use crate::replica::roster::{Applicant, ClaimAnswer, Denial, Details, Edit, Edited, HAS_NOTES};
use crate::service::forward::{Route, millis_until};
use crate::service::peers::{PeerRequest, is_temporary};
use crate::service::{Answered, Service};

impl Service {
    /// Changes a member, through the leader.
    pub(crate) async fn edit_members(
        &self,
        edit: Edit,
        user: UserId,
        deadline: Instant,
    ) -> Result<Edited, Refusal> {
        let is_repeatable = matches!(edit, Edit::Claim(_) | Edit::Publish { .. });
        let repeat = if is_repeatable { Repeat::IsHarmless } else { Repeat::Never };
        loop {
            let request = PeerRequest::Edit { deadline_ms: millis_until(deadline), user, edit: edit.clone() };
            let answered = match self.ask_leader(request.encode(Bytes::new()), repeat, deadline).await {
                Route::Answered(answered) => answered,
                Route::OldLeader => return Ok(Err(Denial::OldCluster)),
                Route::Here => match self.answer_edit(&edit, user, deadline).await {
                    Answered { result: Err(refusal), .. } if is_temporary(&refusal) => {
                        sleep(MEMBER_CHANGE_BACKOFF).await;
                        continue;
                    }
                    answered => answered,
                },
            };
            return match answered.result {
                Ok(_) => decode_head(&answered.data).map_err(|_| Refusal::Unknown(Reason::LeadershipLost)),
                Err(Refusal::BadRequest(BadRequest::Undecodable { .. })) => Ok(Err(Denial::OldCluster)),
                Err(refusal) => Err(refusal),
            };
        }
    }

    pub(in crate::service) async fn answer_edit(
        &self,
        edit: &Edit,
        user: UserId,
        deadline: Instant,
    ) -> Answered {
        match timeout_at(deadline, self.edit_as_leader(edit, user)).await {
            Ok(Ok(edited)) => self.answer_with(&edited),
            Ok(Err(refusal)) => self.refused(refusal),
            Err(_elapsed) => self.refused(Refusal::Unknown(Reason::DeadlinePassed)),
        }
    }

    fn answer_with(&self, tail: &impl Serialize) -> Answered {
        self.answered(Ok(Answer::MembersChanged), encode_head(tail).into())
    }

    async fn edit_as_leader(&self, edit: &Edit, user: UserId) -> Result<Edited, Refusal> {
        self.check_operator(user).await?;
        let members = self.committed_members().await?;
        let (member, details) = match edit.plan(&members, self.parts.profile.max_learners) {
            Ok(planned) => planned,
            Err(denial) => return Ok(Err(denial)),
        };
        let (id, mut extra) = (member.id, ExtraChange::default());
        // A learner that answers adds one reachable voter, so its promotion cannot cost the majority.
        if matches!(edit, Edit::Promote { .. }) && self.catches_up(id).await.is_none() {
            return Ok(Err(Denial::NotInSync));
        }
        if members.cluster_version() >= HAS_NOTES && details != Details::of(&members, id) {
            extra.notes.insert(id, details.encode());
        }
        // Enforces invariant `one claim`. It also keeps a change from adding a member that was just removed.
        extra.based_on = Some(members);
        match self.parts.node.change_members_with(vec![MemberChange::Put(member)], extra).await {
            Ok(entry) => tracing::info!(%entry, ?edit, "the members have changed"),
            Err(ProposeError::Change(ChangeError::Unchanged)) => {}
            Err(ProposeError::Change(
                ChangeError::Outdated | ChangeError::InProgress { .. } | ChangeError::TooEarly,
            )) => {
                return Err(Refusal::Busy);
            }
            Err(ProposeError::Change(error)) => return Ok(Err(Denial::Invalid(error.to_string()))),
            Err(error) => return Err(self.write_refusal(error)),
        }
        Ok(Ok(id))
    }

    /// The members, with all changes that were complete before this call. So a denial is never outdated.
    async fn committed_members(&self) -> Result<Arc<Configuration>, Refusal> {
        let confirmed = self.parts.node.read(Consistency::Linearizable, |_store| ()).await;
        confirmed.map_err(|error| self.read_refusal(error))?;
        let seen = self.observed.borrow().clone();
        let is_settled =
            seen.role == RoleName::Leader && seen.own_term_committed && seen.configuration_committed;
        seen.configuration.filter(|members| is_settled && !members.is_joint()).ok_or(Refusal::Busy)
    }

    /// Returns `Some` if the learner answers within an election timeout, and then has all entries that are
    /// committed now. `[Ongaro §4.2.1]`
    async fn catches_up(&self, id: NodeId) -> Option<()> {
        let target = self.parts.node.status().await?.raft.commit_index;
        let (began, limit) = (Instant::now(), self.parts.election_timeout);
        while began.elapsed() < limit {
            let waited = began.elapsed();
            let peers = self.parts.node.status().await?.raft.peers;
            let peer = peers.iter().find(|peer| peer.id == id && peer.silent_for < limit)?;
            if peer.was_heard && peer.silent_for < waited && peer.match_index >= target && !peer.has_hole {
                return Some(());
            }
            sleep(MEMBER_CHANGE_BACKOFF).await;
        }
        None
    }

    /// Answers a node that has no cluster yet.
    pub(in crate::service) async fn answer_claim(&self, node: Applicant, deadline: Instant) -> Answered {
        let members = self.observed.borrow().configuration.clone();
        let answer = match members {
            None => ClaimAnswer::NoCluster,
            // The cluster may need the vote of this node to elect a leader.
            Some(members) if members.member(node.id).is_some() => ClaimAnswer::Decided(Ok(node.id)),
            Some(members) => {
                let claim = Edit::Claim(node);
                let is_reserved = claim.plan(&members, None).is_ok();
                match self.edit_members(claim, UserId::CLUSTER, deadline).await {
                    Ok(Err(Denial::OldCluster)) | Err(_) => ClaimAnswer::Open { is_reserved },
                    Ok(edited) => ClaimAnswer::Decided(edited),
                }
            }
        };
        self.answer_with(&answer)
    }

    /// Returns a random id for a member that has not started.
    pub(crate) fn mint_member_id(&self) -> NodeId {
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        // Scripts split the output of `etcdctl`, which pads ids of fewer than 16 digits with spaces.
        NodeId::new(rng.next_u64() | 1 << 60).expect("one bit is set")
    }

    /// Waits until the cluster can store notes. Returns false if the node has stopped.
    async fn wait_for_notes(&self) -> bool {
        let has_notes = |seen: &Observation| {
            seen.configuration.as_ref().is_some_and(|all| all.cluster_version() >= HAS_NOTES)
        };
        self.observe().wait_for(has_notes).await.is_ok()
    }

    /// Records the advertised URLs of this node in the configuration, once after each start.
    pub(crate) async fn publish_profile(&self) {
        let profile = &self.parts.profile;
        if !profile.like_etcd && profile.peer_urls.is_empty() && profile.client_urls.is_empty() {
            return;
        }
        let edit = Edit::Publish { node: profile.applicant(self.local()), overwrites: profile.like_etcd };
        while self.wait_for_notes().await {
            match self.edit_members(edit.clone(), UserId::CLUSTER, Instant::now() + self.time_limit(0)).await
            {
                // The start script of Bitnami's image waits for the words in parentheses.
                Ok(Ok(_)) => {
                    return tracing::info!(
                        "the leader has confirmed this member and its URLs (for scripts: established TCP streaming \
                     connection with remote peer)"
                    );
                }
                Ok(Err(denial)) => {
                    return tracing::warn!("cannot publish this node's name and URLs: {denial}");
                }
                Err(refusal) => tracing::debug!(%refusal, "cannot publish this node's URLs yet; retrying"),
            }
            sleep(PROFILE_PUBLISH_BACKOFF).await;
        }
    }
}
