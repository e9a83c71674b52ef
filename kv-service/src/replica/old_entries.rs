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
use super::encoding::Stored;
use super::versions;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Retry delay after a failed snapshot.
const RETRY_DELAY: Duration = Duration::from_secs(30);

pub(super) struct OldEntries {
    newest: u32,
    /// The index that the snapshot must cover: the last old-version command or the version change, whichever is later.
    last: AtomicU64,
    /// Whether the version was raised, and no problem prevents the snapshot.
    is_taking: AtomicBool,
}

impl OldEntries {
    pub(super) const fn new(newest: u32) -> Self {
        Self { newest, last: AtomicU64::new(0), is_taking: AtomicBool::new(false) }
    }

    /// Tracks the last old-version command, which may come after the entry that raises the version. Ignores raw entries
    /// from `Replica::propose`, which carry no version.
    pub(super) fn observe(&self, block: &Block) {
        if self.newest == 1 {
            return;
        }
        for entry in block.entries() {
            let stored = Stored::entry(entry.payload);
            if stored.is_sealed() && stored.version < self.newest {
                self.last.fetch_max(entry.id.index.0, Ordering::Relaxed);
            }
        }
    }

    /// Whether the latest snapshot does not cover `last` yet.
    fn need_snapshot(&self, status: &NodeStatus) -> bool {
        status.raft.snapshot.index < LogIndex(self.last.load(Ordering::Relaxed))
    }

    /// Whether the post-upgrade snapshot is needed and nothing blocks it.
    pub(super) async fn is_snapshot_due<M: StateMachine>(&self, node: &NodeHandle<M>) -> bool {
        self.is_taking.load(Ordering::Relaxed)
            && node
                .status()
                .await
                .is_some_and(|status| self.need_snapshot(&status) && status.failed_snapshots == 0)
    }

    /// Waits for the upgrade, then triggers snapshots as needed. `at_start` is the latest snapshot's version at startup.
    pub(super) async fn run<M: StateMachine>(
        self: Arc<Self>,
        at_start: u32,
        node: NodeHandle<M>,
        comparison: Arc<Comparison<M>>,
    ) -> Option<()> {
        (self.newest > 1).then_some(())?;
        let mut observed = node.observe();
        let risen =
            observed.wait_for(|seen| versions::committed(seen).and_then(versions::of) == Some(self.newest));
        let rise = risen.await.ok()?.configuration_index;
        // Rewrite an old-format snapshot even if the log contains no old-version commands.
        if at_start < self.newest {
            self.last.fetch_max(rise.0, Ordering::Relaxed);
        }
        self.is_taking.store(true, Ordering::Relaxed);
        node.wait_applied(rise).await.ok()?;
        comparison.replay_check.checked().await;
        loop {
            let status = node.status().await?;
            // Never snapshot a diverged state: a fixed binary could then no longer rebuild the correct state from the
            // log.
            let is_right = comparison.problem().is_none();
            self.is_taking.store(is_right, Ordering::Relaxed);
            if is_right && self.need_snapshot(&status) && !status.is_creating_snapshot {
                if status.failed_snapshots > 0 {
                    sleep(RETRY_DELAY).await;
                }
                node.trigger_snapshot().await;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}
