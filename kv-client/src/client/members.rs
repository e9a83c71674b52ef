//! Membership changes and leadership transfers.

use bytes::Bytes;

use super::{Client, decode};
use crate::error::{Cause, Error, Problem};
use crate::protocol::{Body, ChangeRefusal, MemberChange, MoveRefusal, Refusal};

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
        let Some(Refusal::MembersUnchanged(refusal)) = refusal(&error).filter(|_| attempts.maybe_applied)
        else {
            return Err(error);
        };
        match (refusal, changes.as_slice()) {
            // A refusal that names one member proves nothing about the other changes in the request.
            (ChangeRefusal::Unchanged, _)
            | (ChangeRefusal::UnknownMember { .. }, [MemberChange::Remove { .. }])
            | (ChangeRefusal::VotesAlready { .. }, [_]) => Ok(None),
            _ => Err(error),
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
                Some(&Refusal::LeaderNotMoved(MoveRefusal::LeadsAlready { id })) => Ok(id),
                _ => Err(error),
            },
            Ok(response) => Ok(response.value),
        }
    }
}

/// Extracts the node's refusal from `error`, if any.
fn refusal(error: &Error) -> Option<&Refusal> {
    let (Error::NotApplied(Cause::Refused(refused)) | Error::Unknown(Cause::Refused(refused))) = error else {
        return None;
    };
    match &refused.problem {
        Problem::Refused(refusal) => Some(refusal),
        _ => None,
    }
}
