//! Starts and stops the continuous backup of a node.

use std::sync::Arc;
use std::time::Duration;

use raft_core::node::NodeHandle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::health::Health;
use super::host::BackupHost;
use super::shared::Shared;
use super::vanished::Witness;
use super::{earlier_cluster, maintenance, monitor, shipper};
use crate::config::BackupConfig;
use crate::node::bootstrap::{BackupSearch, Restore};
use crate::store::Store;
use crate::store::journal::Journal;
use crate::tasks::clock::ClusterClock;
use crate::tasks::workers::Workers;

/// How long a leader that is shutting down waits for a quorum to confirm its final mark. A *mark* records that the log
/// had no further entries at a given time.
const MARK_TIMEOUT: Duration = Duration::from_millis(200);

/// How long shutdown waits for the remaining entries to be uploaded.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The parts of a running node that its backup follows.
pub(crate) struct ArchivedNode {
    pub(crate) node: NodeHandle<Store>,
    pub(crate) journal: Journal,
    pub(crate) cluster_clock: ClusterClock,
    pub(crate) restore: Restore,
}

/// Owns the backup tasks, and aborts them when dropped.
pub(crate) struct Archiver {
    shared: Arc<Shared>,
    /// Completes when the last entries are stored.
    shipper: JoinHandle<()>,
    maintenance: JoinHandle<()>,
}

impl Archiver {
    pub(crate) fn start<H: BackupHost>(
        host: &H,
        fs: H::Fs,
        settings: BackupConfig,
        source: ArchivedNode,
        workers: &Workers,
    ) -> Self {
        let ArchivedNode { node, journal, cluster_clock, restore } = source;
        let shared = Arc::new(Shared {
            health: Health::new(settings.target.display().to_string()),
            opener: host.target(&settings),
            is_target_prepared: false.into(),
            witness: Witness::load(fs.clone(), &settings),
            settings,
            node,
            clock: journal.clock().clone(),
            journal,
            cluster_clock,
            target: Default::default(),
            seed: host.seed().into(),
            is_stopping: watch::Sender::new(false),
            active_chain: Default::default(),
            final_mark: Default::default(),
        });
        let shipper = shipper::run(Arc::clone(&shared));
        let shipper = workers.spawn(unless_pending(Arc::clone(&shared), restore.clone(), shipper));
        let task_shared = Arc::clone(&shared);
        let maintenance = async move {
            tokio::join!(
                maintenance::run(&task_shared),
                monitor::run(&task_shared),
                earlier_cluster::watch(&task_shared),
                monitor::watch_lag(&task_shared, fs)
            );
        };
        let maintenance = workers.spawn(unless_pending(Arc::clone(&shared), restore, maintenance));
        Self { shared, shipper, maintenance }
    }

    pub(crate) fn health(&self) -> Health {
        self.shared.health.clone()
    }

    /// The check that keeps a node from creating an empty cluster beside the backup of an earlier one.
    pub(crate) fn earlier_backup_search(&self) -> Box<dyn BackupSearch> {
        earlier_cluster::search(Arc::clone(&self.shared))
    }

    /// Takes a final mark before the leader transfers leadership, so that the backup covers the time up to now.
    pub(crate) async fn prepare_stop(&self) {
        if let Some(leadership) = self.shared.leadership() {
            let mark = timeout(MARK_TIMEOUT, shipper::take_mark(&self.shared, &leadership)).await;
            *self.shared.final_mark.lock() = mark.ok().flatten();
        }
    }

    /// Stops the backup, first giving a leader time to upload its remaining entries.
    pub(crate) async fn stop(mut self) {
        self.shared.is_stopping.send_replace(true);
        _ = timeout(STOP_TIMEOUT, &mut self.shipper).await;
        self.shared.health.warn_if_behind_at_shutdown(&self.shared.journal);
    }
}

/// Delays `task` until a restore has taken its first write. A chain of a restore that then yields would pass for the
/// successor of the old cluster, and hide that cluster's newer writes.
async fn unless_pending(shared: Arc<Shared>, restore: Restore, task: impl Future<Output = ()>) {
    shared.wait(Duration::MAX, || !restore.is_pending()).await;
    if !restore.is_pending() {
        task.await;
    }
}

impl Drop for Archiver {
    fn drop(&mut self) {
        self.shipper.abort();
        self.maintenance.abort();
    }
}
