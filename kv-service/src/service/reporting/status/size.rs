//! The store size that the etcd API and its metrics report, and the part of it that `Defragment` can free.

use std::time::Duration;

use raft_core::node::Consistency;
use tokio::time::{sleep, timeout};

use crate::limits::STORE_STATUS_TIMEOUT;
use crate::service::Service;
use crate::store::{Stats, Store};
use crate::tasks::retention::used_bytes;

/// The smallest reported size. etcd's database is never empty, and `etcdctl` divides by its size.
const MIN_REPORTED_BYTES: u64 = 4096;

impl Service {
    /// The store size as counted against the quota. While the store is busy, this is the last size that it published.
    pub(crate) async fn used_bytes(&self) -> u64 {
        self.reported_bytes(self.store_stats().await.as_ref())
    }

    /// Returns `None` while the store is busy.
    pub(super) async fn store_stats(&self) -> Option<Stats> {
        let read = self.parts.node.read(Consistency::Serializable, Store::stats);
        timeout(STORE_STATUS_TIMEOUT, read).await.ok()?.ok()
    }

    pub(super) fn reported_bytes(&self, stats: Option<&Stats>) -> u64 {
        let bytes = stats.map_or_else(|| self.parts.shared.activity.memory.footprint().size(), used_bytes);
        bytes.max(MIN_REPORTED_BYTES)
    }

    /// Returns the revision of the last compaction, if its changes hold most of the size and no watch needs them.
    ///
    /// Watches get `grace` to read the changes, because not all of them are reported: a native watch is unknown between
    /// its polls.
    pub(crate) async fn disposable_revision(&self, grace: Duration) -> Option<u64> {
        let measure = |store: &Store| (store.stats(), store.oldest_revision_bytes());
        let (stats, bytes) = self.parts.node.read(Consistency::Serializable, measure).await.ok()?;
        if bytes <= used_bytes(&stats).max(MIN_REPORTED_BYTES) / 2 {
            return None;
        }
        sleep(grace).await;
        let revision = stats.oldest_revision;
        let mut members = self.query_members().await;
        members.extend(self.status_message().await);
        // A member that is connected but silent, for example because it is paused, may still have watches.
        let peers = self.parts.forwarder.calls.peers();
        let configuration = self.observed.borrow().configuration.clone()?;
        let has_answered = |id| members.iter().any(|status| status.id() == Some(id));
        let mut known = configuration.members().iter();
        if let Some(silent) = known.find(|member| peers.is_connected(member.id) && !has_answered(member.id)) {
            tracing::info!(revision, member = %silent.name, "a member does not report its watches: defragment again later");
            return None;
        }
        if let Some(member) =
            members.iter().find(|member| member.watched_from.is_some_and(|at| at <= revision))
        {
            let member = &member.status.name;
            tracing::info!(revision, %member, "a watch has yet to read the compacted revision: defragment again later");
            return None;
        }
        Some(revision)
    }
}
