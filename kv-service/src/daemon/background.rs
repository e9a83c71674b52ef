//! Runs the background tasks of a node.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use raft_core::fs::Fs;
use raft_core::node::NodeHandle;
use raft_log::Reserve;
use tokio::time::sleep;

use super::rivals;
use crate::backup::continuous::{Archiver, BackupHost};
use crate::node::bootstrap::{
    BackupSearch, Lookout, Newcomer, RestoreWatch, Superseded, SurvivorSearch, WaitReasonSender, join_cluster,
};
use crate::node::data_dir::DataDirectory;
use crate::node::data_dir::format::follow_cluster_version;
use crate::node::disk_space;
use crate::service::cluster::{removal, upgrade};
use crate::service::{Parts, Service, Shared};
use crate::store::Store;
use crate::tasks::clock;
use crate::tasks::workers::Workers;

/// How often a long replay of the log reports its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Runs all tasks. Returns only on discovering that another cluster serves in the place of this node's.
pub(super) fn run(
    host: &impl BackupHost,
    service: &Arc<Service>,
    directory: &DataDirectory<impl Fs>,
    log_reserve: Reserve,
    wait_reason: WaitReasonSender,
    archiver: Option<&Archiver>,
) -> BoxFuture<'static, Superseded> {
    let service = Arc::clone(service);
    let fs = directory.fs().clone();
    let earlier_backup = archiver.map(Archiver::earlier_backup_search);
    let Parts { local, connector, forwarder, profile, files, shared, .. } = service.parts();
    let search = SurvivorSearch {
        connector: Arc::clone(connector),
        local: local.clone(),
        peers: forwarder.calls.peers().clone(),
        observed: service.observe(),
        election_timeout: forwarder.election_timeout,
        files: files.clone(),
        remedies: profile.remedies(),
        second_cluster: shared.second_cluster.clone(),
    };
    let restore = RestoreWatch {
        lookout: Lookout::new(&shared.restore, local, connector, rivals::query_cluster),
        peers: search.peers.clone(),
        observed: service.observe(),
        files: files.clone(),
        system_clock: host.system_clock(),
        remedies: profile.remedies(),
        wait_reason: wait_reason.clone(),
        second_cluster: shared.second_cluster.clone(),
    };
    Box::pin(async move {
        tokio::select! {
            biased;
            ended = search.run() => ended,
            ended = restore.run() => ended,
            never = run_tasks(service, fs, log_reserve, wait_reason, earlier_backup) => never,
        }
    })
}

async fn run_tasks(
    service: Arc<Service>,
    fs: impl Fs,
    log_reserve: Reserve,
    wait_reason: WaitReasonSender,
    earlier_backup: Option<Box<dyn BackupSearch>>,
) -> ! {
    let Parts { node, local, connector, dir, shared, election_timeout, budget, profile, forwarder, .. } =
        service.parts();
    let Shared { clock, leases, watches, health, workers, .. } = shared.clone();
    let membership = async {
        if local.cluster_id.is_none() {
            let newcomer = Newcomer {
                rules: profile.rules(),
                remedies: profile.remedies(),
                local: local.clone(),
                connector: Arc::clone(connector),
                peers: forwarder.calls.peers().clone(),
                creates_at_once: profile.bootstraps_immediately,
                newest_version: profile.bootstrap_version(),
                earlier_backup,
            };
            join_cluster(newcomer, node.clone(), &wait_reason).await;
        }
        removal::run(node.clone(), Arc::clone(&service), wait_reason, *election_timeout).await;
    };
    // Unlike `join!`, this set polls only the loops that were woken.
    let mut loops = FuturesUnordered::from_iter([
        boxed(membership),
        boxed(upgrade::run(Arc::clone(&service))),
        boxed(clock::run(clock.clone(), node.clone(), *election_timeout)),
        boxed(service.run_retention()),
        boxed(health.run(node.clone(), watches.clone(), &shared.activity, *election_timeout)),
        // Spawn the watch notifier as its own task. It wakes for every applied batch, and if it ran inline, each wakeup
        // would also poll all the futures that enclose this set.
        boxed(Workers::default().run(watches.clone().run(node.clone(), workers.clone()))),
        boxed(workers.run(Arc::clone(budget).evict_hoarders())),
        boxed(leases.run(node.clone(), clock)),
        boxed(follow_cluster_version(fs.clone(), dir.clone(), node.observe())),
        boxed(disk_space::run(fs, dir.clone(), node.clone(), log_reserve)),
        boxed(service.track_lifecycle()),
        boxed(service.monitor_elections()),
        boxed(service.publish_profile()),
        boxed(service.ping_peers()),
        boxed(service.detect_divergence()),
        boxed(service.run_memory_control()),
        boxed(service.seek_leadership()),
        boxed(service.log_guards()),
        boxed(log_replay_progress(node)),
        boxed(service.snapshot_on_access_changes()),
        boxed(service.complete_access()),
    ]);
    while loops.next().await.is_some() {}
    pending().await
}

/// Logs the progress until the node has applied the entries that it had at startup.
async fn log_replay_progress(node: &NodeHandle<Store>) {
    let Some(at_startup) = node.status().await else { return };
    let last = at_startup.raft.last.index;
    let mut logged = at_startup.applied.index;
    while logged < last {
        sleep(PROGRESS_INTERVAL).await;
        let applied = node.applied_index();
        if logged < applied && applied < last {
            tracing::info!("applying the log: entry {applied} of {last}");
        }
        logged = applied;
    }
}

fn boxed<'a>(task: impl Future + Send + 'a) -> BoxFuture<'a, ()> {
    task.map(drop).boxed()
}
