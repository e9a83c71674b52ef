//! Takes a snapshot after the application version is raised. Restarted replicas and new members then never replay
//! entries of the old version, so a later binary can drop the conversions for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use raft_core::block::Block;
use raft_core::node::{NodeHandle, NodeStatus};
use raft_core::state_machine::StateMachine;
use raft_core::types::LogIndex;
use tokio::time::sleep;

use super::comparison::Comparison;
use super::encoding::StoredCommand;
use super::versions;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Retry delay after a failed snapshot.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Tracks the log entries of earlier application versions until a snapshot covers them.
pub(super) struct OldEntries {
    binary_version: u32,
    /// The index that the snapshot must cover: the last old-version command or the version change, whichever is later.
    target_index: AtomicU64,
    /// Whether the version was raised, and no problem prevents the snapshot.
    may_snapshot: AtomicBool,
}

impl OldEntries {
    pub(super) const fn new(binary_version: u32) -> Self {
        Self { binary_version, target_index: AtomicU64::new(0), may_snapshot: AtomicBool::new(false) }
    }

    /// Tracks the last old-version command, which may come after the entry that raises the version. Ignores raw entries
    /// from `Replica::propose`, which carry no version.
    pub(super) fn observe(&self, block: &Block) {
        if self.binary_version == 1 {
            return;
        }
        for entry in block.entries() {
            let stored = StoredCommand::from_entry(entry.payload);
            if stored.has_trailer() && stored.version < self.binary_version {
                self.target_index.fetch_max(entry.id.index.0, Ordering::Relaxed);
            }
        }
    }

    fn need_snapshot(&self, status: &NodeStatus) -> bool {
        status.raft.snapshot.index < LogIndex(self.target_index.load(Ordering::Relaxed))
    }

    /// Whether the post-upgrade snapshot is needed and nothing blocks it.
    pub(super) async fn is_snapshot_due<M: StateMachine>(&self, node: &NodeHandle<M>) -> bool {
        self.may_snapshot.load(Ordering::Relaxed)
            && node
                .status()
                .await
                .is_some_and(|status| self.need_snapshot(&status) && status.failed_snapshots == 0)
    }

    /// Waits for the upgrade, then triggers snapshots as needed. `snapshot_version` is the latest snapshot's version at startup.
    pub(super) async fn run<M: StateMachine>(
        self: Arc<Self>,
        snapshot_version: u32,
        node: NodeHandle<M>,
        comparison: Arc<Comparison<M>>,
    ) -> Option<()> {
        (self.binary_version > 1).then_some(())?;
        let mut observed = node.observe();
        let upgraded = observed.wait_for(|observation| {
            versions::committed_configuration(observation).and_then(versions::application_version)
                == Some(self.binary_version)
        });
        let upgrade_index = upgraded.await.ok()?.configuration_index;
        // Rewrite an old-format snapshot even if the log contains no old-version commands.
        if snapshot_version < self.binary_version {
            self.target_index.fetch_max(upgrade_index.0, Ordering::Relaxed);
        }
        self.may_snapshot.store(true, Ordering::Relaxed);
        node.wait_applied(upgrade_index).await.ok()?;
        comparison.replay_check.wait_checked().await;
        loop {
            let status = node.status().await?;
            // Never snapshot a diverged state: a fixed binary could then no longer rebuild the correct state from the
            // log.
            let is_consistent = comparison.problem().is_none();
            self.may_snapshot.store(is_consistent, Ordering::Relaxed);
            if is_consistent && self.need_snapshot(&status) && !status.is_creating_snapshot {
                if status.failed_snapshots > 0 {
                    sleep(RETRY_DELAY).await;
                }
                node.trigger_snapshot().await;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}
