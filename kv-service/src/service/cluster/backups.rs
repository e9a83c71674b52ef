//! Copies the store for a backup.

use std::sync::Arc;

use kv_client::command::UserId;
use kv_client::protocol::{Reason, Refusal};
use raft_core::node::Consistency;
use raft_core::types::LogIndex;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::backup::data_dir::apply_remaining_log;
use crate::limits::FAILED_STEP_BACKOFF;
use crate::service::Service;
use crate::store::Store;

/// How a node without a leader handles a backup request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WithoutLeader {
    Refuse,
    /// Builds the backup from every entry in the node's own log, as `kvd recover` would.
    UseLocalLog,
}

impl Service {
    /// Returns a copy of the store. If the node has a leader, the copy includes every write acknowledged before this
    /// call.
    ///
    /// # Errors
    /// The user lacks the `root` role, or the read failed.
    pub(crate) async fn copy_for_backup(
        &self,
        user: UserId,
        without_leader: WithoutLeader,
    ) -> Result<Store, Refusal> {
        let mut copy = match without_leader {
            WithoutLeader::Refuse => self.linearizable_copy(user).await?,
            WithoutLeader::UseLocalLog => tokio::select! {
                biased;
                _ = self.health().wait_for(|condition| condition.is_leader_missing) => self.copy_from_local_log(user).await?,
                copy = self.linearizable_copy_with_retries(user) => copy?,
            },
        };
        // Replace the signing secret, so that the backup cannot be used to forge tokens for this cluster. This runs on a
        // worker because it copies all users and roles.
        let copy = self.workers().run(async move {
            copy.replace_secret();
            copy
        });
        copy.await.ok_or(Refusal::NotApplied(Reason::Stopping))
    }

    async fn linearizable_copy(&self, user: UserId) -> Result<Store, Refusal> {
        let copy = move |store: &Store| store.access().rights(user)?.everything().map(|()| store.clone());
        let copied = self.parts.node.read(Consistency::Linearizable, copy).await;
        copied.map_err(|error| self.read_refusal(error))?.map_err(Refusal::Access)
    }

    async fn linearizable_copy_with_retries(&self, user: UserId) -> Result<Store, Refusal> {
        loop {
            match self.linearizable_copy(user).await {
                Err(
                    Refusal::NoLeader
                    | Refusal::NotLeader { .. }
                    | Refusal::NotApplied(Reason::LeadershipLost),
                ) => {
                    sleep(FAILED_STEP_BACKOFF).await;
                }
                copy => return copy,
            }
        }
    }

    /// Copies the store and replays the rest of the log onto the copy. A node that restarted without a leader has applied
    /// only its snapshot, and a follower may have acknowledged entries that it has not applied.
    async fn copy_from_local_log(&self, user: UserId) -> Result<Store, Refusal> {
        self.access().rights(user).and_then(|rights| rights.everything()).map_err(Refusal::Access)?;
        let copied =
            self.parts.node.read_in_background(LogIndex::ZERO, |store, applied| (store.detached(), applied));
        let (store, applied) = copied.await.map_err(|error| self.read_refusal(error))?;
        let dir = self.parts.dir.clone();
        let replayed = spawn_blocking(move || apply_remaining_log(&dir, store, applied)).await;
        let (store, last) =
            replayed.map_err(|_stopping| Refusal::NotApplied(Reason::Stopping))?.map_err(|error| {
                tracing::error!("cannot save a backup without a leader: {error}");
                Refusal::NoLeader
            })?;
        store.access().rights(user).and_then(|rights| rights.everything()).map_err(Refusal::Access)?;
        tracing::warn!(
            revision = store.stats().revision,
            %last,
            "this node has no leader, so the backup was built from its own log and may be stale: other members may \
             have newer writes"
        );
        Ok(store.with_activity(Arc::clone(&self.parts.shared.activity)))
    }
}
