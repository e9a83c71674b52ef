//! Membership changes and leadership transfers.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Client, decode};
use crate::command::Query;
use crate::connection::deadline::Deadline;
use crate::error::{Cause, Error, Problem};
use crate::protocol::{
    Body, ChangeRefusal, Consistency, MemberChange, MemberStatus, MoveRefusal, Refusal, WishedRole,
};

/// How long to wait for a node that confirms a change.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Client {
    /// Applies `changes` to the membership atomically, waits for completion, and returns the index of the change's first
    /// log entry. Returns `None` if an earlier attempt succeeded but its reply was lost. Does not wait for automatic
    /// promotion: a promotable learner becomes a voter later, once it catches up.
    ///
    /// With `force`, the leader makes the change even if it cannot reach a majority of the new voters.
    ///
    /// # Errors
    /// * [`Error::NotApplied`]: the leader has refused the change, and
    ///   [`Refusal::MembersUnchanged`] contains the reason.
    /// * [`Error::Unknown`]: the change may take effect now or later. The [`status`](Self::status)
    ///   of the leader shows the members.
    pub async fn change_members(
        &self,
        changes: Vec<MemberChange>,
        force: bool,
    ) -> Result<Option<u64>, Error> {
        let mut attempts = self.attempts();
        let body = Body::ChangeMembers { changes: changes.clone(), force };
        let result = self.call(&mut attempts, &body, &Bytes::new(), decode::members_changed).await;
        let error = match result {
            Ok(response) => return Ok(Some(response.index)),
            Err(error) => error,
        };
        // An earlier attempt may have taken effect although its reply was lost. The leader then refuses the
        // retry, because nothing is left to change. That refusal is treated as success.
        let Some((address, Refusal::MembersUnchanged(refusal))) =
            refusal(&error).filter(|_| attempts.maybe_applied)
        else {
            return Err(error);
        };
        match (refusal, changes.as_slice()) {
            (ChangeRefusal::Unchanged, _)
            | (ChangeRefusal::UnknownMember { .. }, [MemberChange::Remove { .. }])
            | (ChangeRefusal::VotesAlready { .. }, [_]) => Ok(None),
            // A refusal that names one member proves nothing about the other changes in the request.
            (ChangeRefusal::UnknownMember { .. } | ChangeRefusal::VotesAlready { .. }, _) => {
                let deadline = attempts.deadline.ends_at.min(Instant::now() + CONFIRMATION_TIMEOUT);
                match timeout_at(deadline, self.wait_for_changes(address, &changes)).await {
                    Ok(()) => Ok(None),
                    Err(_elapsed) => Err(error),
                }
            }
            _ => Err(error),
        }
    }

    /// Polls until a node shows all `changes`, starting at `address`. Uses the status, because the member list omits
    /// unstarted members. A linearizable read comes first, because a lagging node may never have listed a member.
    async fn wait_for_changes(&self, address: &str, changes: &[MemberChange]) {
        let query = Query::Get { key: b"?".to_vec(), revision: 0 };
        let read = Body::Read { consistency: Consistency::Linearizable, min_revision: 0, query };
        loop {
            for node in [self.cluster.node_at(address)].into_iter().chain(self.cluster.nodes()) {
                let deadline = Deadline::after(self.cluster.options().attempt_timeout);
                if self.send(&node, &read, deadline).await.is_ok()
                    && let Ok(status) = self.status(node.address()).await
                    && changes.iter().all(|change| is_in_effect(change, &status.members))
                {
                    return;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Transfers leadership to node `to`. If `to` is `None`, the leader chooses the voter with the
    /// most complete log. Returns the id of the new leader.
    ///
    /// # Errors
    /// * [`Error::NotApplied`]: the leader has refused, and [`Refusal::LeaderNotMoved`] contains
    ///   the reason.
    /// * [`Error::Unknown`]: leadership may have moved. The [`status`](Self::status) of the nodes
    ///   shows the leader.
    pub async fn move_leader(&self, to: Option<u64>) -> Result<u64, Error> {
        let mut attempts = self.attempts();
        let body = Body::MoveLeader { to };
        let result = self.call(&mut attempts, &body, &Bytes::new(), decode::leader_moved).await;
        match result {
            Err(error) => match refusal(&error) {
                Some((_, &Refusal::LeaderNotMoved(MoveRefusal::LeadsAlready { id }))) => Ok(id),
                _ => Err(error),
            },
            Ok(response) => Ok(response.value),
        }
    }
}

/// Whether `members` show the result of `change`. Upgrades are never confirmed, because the leader may cap their version.
fn is_in_effect(change: &MemberChange, members: &[MemberStatus]) -> bool {
    let find = |id: u64| members.iter().find(|member| member.node_id == format!("{id:016x}"));
    match change {
        MemberChange::Remove { id } => find(*id).is_none(),
        MemberChange::Put(requested) => find(requested.id).is_some_and(|member| {
            let has_role = match requested.role {
                WishedRole::Voter => member.voter,
                WishedRole::Learner => !member.voter,
                WishedRole::Promotable => true,
            };
            has_role
                && member.name == requested.name
                && member.peer_address == requested.peer_address
                && member.client_address == requested.client_address
        }),
        MemberChange::Upgrade { .. } => false,
    }
}

/// Extracts the node's address and refusal from `error`, if any.
fn refusal(error: &Error) -> Option<(&str, &Refusal)> {
    let (Error::NotApplied(Cause::Refused(refused)) | Error::Unknown(Cause::Refused(refused))) = error else {
        return None;
    };
    match &refused.problem {
        Problem::Refused(refusal) => Some((&refused.address, refusal)),
        _ => None,
    }
}
