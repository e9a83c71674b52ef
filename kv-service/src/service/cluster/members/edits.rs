//! Executes [`roster`](crate::membership::roster) edits on the leader, such as adding, promoting or moving a member.
//! Also publishes this node's addresses at startup.

use kv_client::command::UserId;
use kv_client::protocol::{Reason, Refusal, decode_head};
use raft_core::configuration::{ChangeError, Configuration, Member, MemberChange};
use raft_core::error::ProposeError;
use raft_core::node::{Consistency, Observation};
use raft_core::types::NodeId;
use tokio::time::{Instant, sleep, timeout_at};

use crate::limits::{MEMBER_CHANGE_BACKOFF, PROFILE_PUBLISH_BACKOFF};
use crate::membership::roster::{
    Applicant, ClaimAnswer, Denial, Details, Edit, EditResult, IdSource, NOTES_MIN_VERSION,
};
use crate::node::calls::forward::Repeat;
use crate::node::reconfiguration::{ReconfigError, change_members, is_retryable};
use crate::service::cluster::upgrade::cap_version;
use crate::service::peers::{PeerRequest, is_temporary};
use crate::service::request::margin_before;
use crate::service::request::millis_until;
use crate::service::requests::forward::Route;
use crate::service::{Service, ServiceResponse};

impl Service {
    /// Applies a membership edit, forwarding it to the leader if necessary.
    pub(crate) async fn edit_members(
        &self,
        edit: Edit,
        user: UserId,
        deadline: Instant,
    ) -> Result<EditResult, Refusal> {
        let is_repeatable = matches!(edit, Edit::Claim(_) | Edit::Publish { .. } | Edit::Relocate(_));
        let repeat = if is_repeatable { Repeat::Allowed } else { Repeat::Never };
        loop {
            let request =
                || PeerRequest::Edit { deadline_ms: millis_until(deadline), user, edit: edit.clone() };
            let response = match self.send_to_leader(request, repeat, deadline).await {
                Route::Answered(response) => response,
                Route::Local => match self.handle_edit(&edit, user, deadline).await {
                    ServiceResponse { result: Err(refusal), .. } if is_temporary(&refusal) => {
                        sleep(MEMBER_CHANGE_BACKOFF).await;
                        continue;
                    }
                    response => response,
                },
            };
            return match response.result {
                Ok(_) => decode_head(&response.data).map_err(|_| Refusal::Unknown(Reason::LeadershipLost)),
                Err(refusal) => Err(refusal),
            };
        }
    }

    pub(in crate::service) async fn handle_edit(
        &self,
        edit: &Edit,
        user: UserId,
        deadline: Instant,
    ) -> ServiceResponse {
        match timeout_at(deadline, self.edit_as_leader(edit, user, deadline)).await {
            Ok(Ok(edited)) => self.response_with(&edited),
            Ok(Err(refusal)) => self.refused(refusal),
            Err(_elapsed) => self.refused(Refusal::Unknown(Reason::DeadlinePassed)),
        }
    }

    async fn edit_as_leader(
        &self,
        edit: &Edit,
        user: UserId,
        deadline: Instant,
    ) -> Result<EditResult, Refusal> {
        self.check_operator(user).await?;
        // Do a linearizable read first, so that an edit is never denied because of stale membership.
        let confirmed = self.parts.node.read(Consistency::Linearizable, |_store| ()).await;
        confirmed.map_err(|error| self.read_refusal(error))?;
        // Promoting a responsive learner adds a reachable voter, so it cannot break the quorum.
        let is_behind = match edit {
            Edit::Promote { id } => self.wait_for_learner(*id).await.is_none(),
            _ => false,
        };
        let respelled = self.respell_claim(edit).await;
        let edit = respelled.as_ref().unwrap_or(edit);
        let mut edited = Err(Denial::NotFound);
        let plan = |members: &Configuration| {
            let (member, details) = edit.plan(members, self.parts.profile.max_learners)?;
            if is_behind {
                return Err(Denial::NotInSync);
            }
            let details_changed = members.cluster_version() >= NOTES_MIN_VERSION
                && details != Details::for_member(members, member.id);
            let notes = details_changed.then(|| (member.id, details.encode())).into_iter().collect();
            edited = Ok(member.id);
            Ok((vec![cap_version(members, MemberChange::Put(member))], notes))
        };
        match change_members(&self.parts.node, self.restore_for(user), None, margin_before(deadline), plan)
            .await
        {
            Ok(entry) => {
                tracing::info!(user = %self.access().describe(user), %entry, ?edit, "membership changed")
            }
            Err(ReconfigError::Denied(denial)) => return Ok(Err(denial)),
            Err(ReconfigError::Propose(ProposeError::Change(ChangeError::Unchanged))) => {}
            Err(ReconfigError::Propose(ProposeError::Change(error))) if !is_retryable(&error) => {
                return Ok(Err(Denial::Invalid(error.to_string())));
            }
            Err(error) => return Err(self.change_refusal(error)),
        }
        Ok(edited)
    }

    /// If a claim matches no member as written, returns it with the address of the member that resolves to the same socket.
    /// etcd compares peer URLs in this way.
    async fn respell_claim(&self, edit: &Edit) -> Option<Edit> {
        let Edit::Claim(node) = edit else { return None };
        let members = self.observed.borrow().configuration.clone()?;
        if edit.plan(&members, None) != Err(Denial::NotFound) {
            return None;
        }
        let resolve = async |address: &str| self.parts.connector.resolve(address).await.unwrap_or_default();
        let claimed = resolve(&node.peer.address).await;
        let unstarted =
            |member: &&Member| Details::for_member(&members, member.id).source == IdSource::Reserved;
        for member in members.members().iter().filter(unstarted) {
            if resolve(&member.peer_address).await.iter().any(|socket| claimed.contains(socket)) {
                let mut node = node.clone();
                node.peer.address.clone_from(&member.peer_address);
                return Some(Edit::Claim(node));
            }
        }
        None
    }

    /// Returns `Some` if, within one election timeout, the learner responds and catches up to the current commit index.
    /// `[Ongaro §4.2.1]`
    async fn wait_for_learner(&self, id: NodeId) -> Option<()> {
        let target = self.parts.node.status().await?.raft.commit_index;
        let (began, limit) = (Instant::now(), self.parts.election_timeout);
        while began.elapsed() < limit {
            let waited = began.elapsed();
            let peers = self.parts.node.status().await?.raft.peers;
            let peer = peers.iter().find(|peer| peer.id == id && peer.silent_for < limit)?;
            // `silent_for < waited` means that the learner has responded since this wait began.
            if peer.was_heard && peer.silent_for < waited && peer.match_index >= target && !peer.has_hole {
                return Some(());
            }
            sleep(MEMBER_CHANGE_BACKOFF).await;
        }
        None
    }

    /// Handles a joining node's claim to the member ID that was reserved for it.
    pub(in crate::service) async fn handle_claim(
        &self,
        node: Applicant,
        deadline: Instant,
    ) -> ServiceResponse {
        let members = self.observed.borrow().configuration.clone();
        let answer = match members {
            None => ClaimAnswer::NoCluster,
            // Already a member: accept without asking the leader, since electing one may need this member's vote.
            Some(members) if members.member(node.id).is_some() => ClaimAnswer::Decided(Ok(node.id)),
            Some(members) => {
                let claim = Edit::Claim(node);
                let is_reserved = claim.plan(&members, None).is_ok();
                match self.edit_members(claim, UserId::CLUSTER, deadline).await {
                    Ok(edited) => ClaimAnswer::Decided(edited),
                    Err(_) => ClaimAnswer::Open { is_reserved },
                }
            }
        };
        self.response_with(&answer)
    }

    /// Returns a random id for a member that has not started.
    pub(crate) fn random_member_id(&self) -> NodeId {
        let mut rng = self.rng.lock();
        // Force 16 hex digits: `etcdctl` pads shorter ids with spaces, which breaks scripts that split its output.
        NodeId::new(rng.next_u64() | 1 << 60).expect("one bit is set")
    }

    /// Waits for a cluster version that supports per-member metadata (notes). Returns false if the node stopped.
    async fn wait_for_notes(&self) -> bool {
        let has_notes = |observation: &Observation| {
            observation
                .configuration
                .as_ref()
                .is_some_and(|members| members.cluster_version() >= NOTES_MIN_VERSION)
        };
        self.observe().wait_for(has_notes).await.is_ok()
    }

    /// Publishes this node's addresses and advertised URLs to the cluster configuration at startup. When run with etcd
    /// flags, a node may restart with a missing or stale peer address, so only an operator can change that address.
    pub(crate) async fn publish_profile(&self) {
        let profile = &self.parts.profile;
        let (node, overwrites) = (profile.applicant(self.local()), profile.follows_etcd_rules);
        if profile.has_moved && !overwrites && self.publish(Edit::Relocate(node.clone())).await {
            tracing::info!("the cluster recorded this node's new addresses");
        }
        let has_urls = overwrites || !profile.peer_urls.is_empty() || !profile.client_urls.is_empty();
        if has_urls && self.publish(Edit::Publish { node, overwrites }).await {
            // The start script of Bitnami's image waits for the words in parentheses.
            tracing::info!(
                "the leader has confirmed this member and its URLs (for scripts: established TCP streaming connection \
                 with remote peer)"
            );
        }
    }

    /// Retries an edit until the leader accepts or denies it. Returns whether it was accepted.
    async fn publish(&self, edit: Edit) -> bool {
        while self.wait_for_notes().await {
            match self
                .edit_members(edit.clone(), UserId::CLUSTER, Instant::now() + self.request_timeout(0))
                .await
            {
                Ok(Ok(_)) => return true,
                Ok(Err(denial)) => {
                    tracing::warn!("cannot publish this node's name and addresses: {denial}");
                    break;
                }
                Err(refusal) => {
                    tracing::debug!(%refusal, "cannot publish this node's addresses yet; retrying")
                }
            }
            sleep(PROFILE_PUBLISH_BACKOFF).await;
        }
        false
    }
}
