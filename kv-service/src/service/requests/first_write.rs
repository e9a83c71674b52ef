//! Delays a restored cluster's first write until the cluster has recorded it (see `node::bootstrap::restore`).
//!
//! That write makes the restore supersede the old cluster. A request that is denied or changes nothing, such as the probe of
//! `kvctl doctor`, must not decide that. So each write is first tried on a copy of the store, and without an effect it gets
//! the copy's result, like a linearizable read.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{Command, Envelope, UserId};
use kv_client::protocol::{Reason, Refusal};
use raft_core::driver::Applied;
use raft_core::types::EntryId;
use tokio::task::spawn_blocking;
use tokio::time::timeout_at;

use super::writes::Identity;
use crate::node::bootstrap::Restore;
use crate::service::request::margin_before;
use crate::service::{Caller, Reply, Service, Share};
use crate::store;
use crate::tasks::workers::spawn;

impl Service {
    /// The restore that a change by `user` may decide. The members' own changes, such as reporting a version, do not.
    pub(in crate::service) fn restore_for(&self, user: UserId) -> Option<&Restore> {
        (user != UserId::CLUSTER).then_some(&self.parts.shared.restore)
    }

    /// A session holds no data of its own, so opening or closing one decides nothing.
    pub(super) fn may_be_first_write(&self, caller: Caller, command: &[u8]) -> bool {
        self.restore_for(caller.user).is_some_and(Restore::delays_writes)
            && !matches!(Command::parse(command), Ok(Command::OpenSession | Command::CloseSession { .. }))
    }

    pub(super) fn spawn_first_write(
        self: &Arc<Self>,
        identity: Identity,
        caller: Caller,
        command: Bytes,
        share: Share,
        reply: Reply,
    ) {
        let service = Arc::clone(self);
        spawn(async move {
            let _results = service.await_results(&reply);
            // Give up just before the call ends, to tell the client that the write had no effect.
            let deadline = margin_before(reply.cancellation().deadline);
            let admission = timeout_at(deadline, service.admit_first_write(caller, command.clone()));
            let Some(admission) = reply.wait(pin!(admission)).await else { return };
            match admission.unwrap_or(Err(Refusal::NotApplied(Reason::DeadlinePassed))) {
                Ok(None) => service.write(identity, caller, command, share, reply).await,
                Ok(Some(applied)) => reply.send(service.write_response(Ok(applied))),
                Err(refusal) => reply.send(service.refused(refusal)),
            }
        });
    }

    /// Returns the result of a command without an effect, or `None` once the command may be proposed.
    async fn admit_first_write(
        &self,
        caller: Caller,
        command: Bytes,
    ) -> Result<Option<Applied<store::Applied>>, Refusal> {
        let term = self.leader_term()?;
        self.catch_up().await?;
        let copy = self.clone_store().await?;
        let id = EntryId::new(term, copy.stats().applied_index);
        let envelope = Envelope { tag: None, user: caller.user, cluster_time_micros: 0 };
        let payload =
            [&store::encode_header(&envelope, caller.wants_whole_results, None), &command[..]].concat();
        let tried = spawn_blocking(move || copy.reply_without_effect(term, &payload)).await;
        if let Some(reply) = tried.map_err(|_| Refusal::NotApplied(Reason::Stopping))? {
            return Ok(Some(Applied { id, reply }));
        }
        self.parts.shared.restore.admit_write().await;
        Ok(None)
    }
}
