//! Keeps authentication enabled while any member has `initial-root-hash`, and gives a restored cluster its secret.
//!
//! The members' settings differ during a rolling restart. A member with the hash serves no client while authentication is
//! disabled, so it does not wait to become the leader: it sends the hash to the leader, which proposes all changes.

use bytes::Bytes;
use kv_client::command::{AccessError, Command, Outcome, PasswordHash};
use kv_client::protocol::Refusal;
use tokio::time::sleep;

use crate::config::INITIAL_ROOT_SETTING;
use crate::limits::ACCESS_CHECK_INTERVAL;
use crate::node::poller::Poller;
use crate::service::peers::{PeerRequest, decode_response};
use crate::service::{Service, Shared};

const OLD_LEADER: &str = "the leader runs an older release, which does not apply this node's initial-root-hash. While \
    authentication is disabled, this node serves no client: upgrade the leader, or run kvctl auth enable at another member";

impl Service {
    /// Has the missing changes proposed, until the future is dropped.
    pub(crate) async fn complete_access(&self) {
        let initial_root = self.parts.config.initial_root.as_ref();
        let is_incomplete = || self.parts.shared.access.missing_change(initial_root).is_some();
        let mut poller = Poller::new(&self.parts.node);
        loop {
            poller.wait(ACCESS_CHECK_INTERVAL, is_incomplete()).await;
            self.propose_missing_changes(initial_root).await;
            let mut has_old_leader = false;
            if let Some(password) = initial_root.filter(|_| is_incomplete()) {
                has_old_leader =
                    matches!(self.send_hash_to_leader(password).await, Some(Refusal::BadRequest(_)));
            }
            if has_old_leader && !self.health().current().awaits_authentication {
                tracing::warn!("{OLD_LEADER}");
            }
            self.health().update(|condition| condition.awaits_authentication = has_old_leader);
        }
    }

    /// Why the node serves no client, if it cannot have authentication enabled.
    pub(in crate::service) fn authentication_obstacle(&self) -> Option<&'static str> {
        self.health().current().awaits_authentication.then_some(OLD_LEADER)
    }

    /// Returns the leader's refusal, if there is one. Does nothing on the leader.
    async fn send_hash_to_leader(&self, password: &PasswordHash) -> Option<Refusal> {
        let leader = self.observed.borrow().leader.filter(|id| *id != self.parts.local.node_id)?;
        let request = PeerRequest::RequireAuthentication(password.clone()).encode(Bytes::new());
        let timeout = sleep(self.status_timeout());
        let response = self.parts.forwarder.calls.call(leader, self.cluster_id(), request, timeout).await;
        decode_response(response.ok()?.message)?.result.err()
    }

    /// Does nothing except on the leader. `initial_root` is the `initial-root-hash` of any member.
    pub(in crate::service) async fn propose_missing_changes(&self, initial_root: Option<&PasswordHash>) {
        let Ok(_proposing) = self.logins.proposing.try_lock() else { return };
        let Shared { access, clock, .. } = &self.parts.shared;
        // The clock is anchored once this node has applied all entries of earlier terms, including any change that an
        // earlier leader made.
        while let Ok(term) = self.leader_term()
            && clock.is_anchored(term)
            && let Some(change) = access.missing_change(initial_root)
        {
            let command =
                Command::ChangeAccess { secret: Box::new(rand::random()), change: Box::new(change) };
            match clock.propose(&self.parts.node, term, &command).await {
                Ok(applied) if applied.reply.outcome == Outcome::Done => {}
                failed => return tracing::debug!(?failed, "cannot enable authentication yet; retrying"),
            }
        }
    }

    /// Refuses to disable authentication if this node, or a member that responds, has `initial-root-hash`. Any other
    /// member with that setting enables it again when it returns.
    ///
    /// The error is one that every release can decode, and that this change has no other cause for. The client library
    /// and the etcd API turn it into [`AccessError::RequiredByConfig`].
    pub(super) async fn check_may_disable(&self) -> Result<(), Refusal> {
        let refusal = Err(Refusal::Access(AccessError::RootNeeded));
        if self.parts.config.initial_root.is_some() {
            return refusal;
        }
        for member in self.query_members().await {
            if member.status.shared_settings.get(INITIAL_ROOT_SETTING).is_some_and(|is_set| is_set == "true")
            {
                return refusal;
            }
        }
        Ok(())
    }
}
