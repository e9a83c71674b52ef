//! Looks in the target for the backup of an earlier cluster, a sign that the nodes have lost their data.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use raft_core::node::Consistency;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::catalog::{Catalog, Chain};
use super::health::Warning;
use super::names::{Directory, is_cluster_id};
use super::shared::Shared;
use super::tail;
use super::target::Target;
use super::upload_cursor::Writer;
use crate::config::time::display_restore_point;
use crate::node::bootstrap::BackupSearch;
use crate::store::{MIN_BUMP, Stats, Store};

/// The pause between two searches. A search that hangs is reported at twice this interval.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// How often to recheck an earlier cluster's backup while warning about it.
const RECHECK_INTERVAL: Duration = Duration::from_secs(20);

/// The state of a [`BackupSearch`].
struct Search {
    shared: Arc<Shared>,
    /// The attempt in progress. It is never abandoned, so a target that hangs blocks only one thread.
    attempt: BoxFuture<'static, io::Result<Option<String>>>,
    /// Why the node waits, as of the last attempt.
    reason: String,
}

/// A target that fails or hangs may hold a backup, and an empty cluster would tell its clients that their keys are gone.
/// Only an answer therefore ends the search, however long that takes.
pub(super) fn search(shared: Arc<Shared>) -> Box<dyn BackupSearch> {
    let attempt = attempt_after(Duration::ZERO, Arc::clone(&shared));
    let reason = explain_failure(&shared, "it has not responded yet");
    Box::new(Search { shared, attempt, reason })
}

#[async_trait]
impl BackupSearch for Search {
    async fn obstacle(&mut self) -> Option<String> {
        if let Ok(result) = timeout(2 * SEARCH_INTERVAL, &mut self.attempt).await {
            self.attempt = attempt_after(SEARCH_INTERVAL, Arc::clone(&self.shared));
            self.reason = match result {
                Ok(None) => return None,
                Ok(Some(description)) => explain_backup(&description),
                Err(error) => explain_failure(&self.shared, &error.to_string()),
            };
        }
        Some(self.reason.clone())
    }
}

fn explain_backup(description: &str) -> String {
    format!(
        "this node has no data, but {description}, so it will not create an empty cluster. If a data volume is not \
         mounted, mount it and restart the node. If the data is lost, stop the node, empty its directory, and run kvd \
         snapshot restore. To start empty, move that backup out of the target, or choose another --backup-to"
    )
}

fn explain_failure(shared: &Shared, error: &str) -> String {
    format!(
        "this node has no data, and cannot check its backup target {} for an earlier cluster: {error}. It keeps \
         retrying, and will not create an empty cluster until the target answers. Mount, create or repair the target, \
         or restart the node with another --backup-to or none",
        shared.settings.target.display()
    )
}

fn attempt_after(delay: Duration, shared: Arc<Shared>) -> BoxFuture<'static, io::Result<Option<String>>> {
    Box::pin(async move {
        sleep(delay).await;
        spawn_blocking(move || describe_latest(&shared)).await?
    })
}

/// Describes the latest backup in the target that holds a write. Needs only read access, and creates nothing.
fn describe_latest(shared: &Shared) -> io::Result<Option<String>> {
    let target = shared.open_target()?;
    if target.is_absent()? {
        return Ok(None);
    }
    let chains = chains_of(target, &other_clusters(target, "")?)?;
    let empty_revision = Store::new().stats().revision;
    let with_writes = chains.iter().filter(|chain| chain.end().revision > empty_revision);
    Ok(with_writes.max_by_key(|chain| chain.end().time_ms).map(|latest| {
        format!(
            "{} has a backup of the earlier cluster {}, up to {}",
            shared.settings.target.display(),
            latest.directory.cluster,
            display_restore_point(latest.end())
        )
    }))
}

fn other_clusters(target: &dyn Target, cluster: &str) -> io::Result<Vec<String>> {
    Ok(target.directories("")?.into_iter().filter(|name| name != cluster && is_cluster_id(name)).collect())
}

fn chains_of(target: &dyn Target, clusters: &[String]) -> io::Result<Vec<Chain>> {
    let mut chains = Vec::new();
    for cluster in clusters {
        let catalog = Catalog::list(target, cluster)
            .map_err(|error| io::Error::new(error.kind(), format!("cannot list {cluster}: {error}")))?;
        chains.extend(catalog.leaf_chains());
    }
    Ok(chains)
}

/// On becoming leader, checks for an earlier cluster's backup, and rechecks periodically until it is gone.
pub(super) async fn watch(shared: &Arc<Shared>) {
    while shared.wait(Duration::MAX, || shared.leadership().is_some()).await {
        let Some(leadership) = shared.leadership() else { continue };
        let mut delay = RECHECK_INTERVAL;
        if let Some(stats) = shared.read(Consistency::Serializable, Store::stats).await {
            let cluster = leadership.cluster.clone();
            let job = move |_: &Shared, writer: Writer<'_>| {
                earlier_cluster_warning(writer.target, &cluster, &stats)
            };
            // Ignore target errors, which the shipper reports.
            if let Ok(warning) = shared.with_target(job).await {
                if warning.is_none() {
                    delay = Duration::MAX;
                }
                shared.health.set_warning(Warning::OtherCluster, warning);
            }
        }
        shared.wait(delay, || shared.leadership().as_ref() != Some(&leadership)).await;
        if shared.leadership().is_none() {
            shared.health.set_warning(Warning::OtherCluster, None);
        }
    }
}

/// Returns a warning if this cluster started empty and the target holds an older cluster with more data, as happens when
/// all data directories are lost while the target's file system is not mounted.
fn earlier_cluster_warning(target: &dyn Target, cluster: &str, stats: &Stats) -> io::Result<Option<String>> {
    // Restore and recovery both skip the log index ahead, so a low index means that the cluster started empty.
    if stats.applied_index.0 >= MIN_BUMP {
        return Ok(None);
    }
    let since_ms =
        tail::directories(target, cluster)?.iter().map(Directory::cluster_since_ms).min().unwrap_or(u64::MAX);
    let mut others = chains_of(target, &other_clusters(target, cluster)?)?;
    others.retain(|other| {
        other.directory.cluster_since_ms() < since_ms && other.end().revision > stats.revision
    });
    let Some(other) = others.iter().max_by_key(|other| other.end().time_ms) else { return Ok(None) };
    Ok(Some(format!(
        "also has a backup of the earlier cluster {}, up to {}, but this cluster started empty. If this cluster \
         has lost its data, restore that backup with kvd snapshot restore. Otherwise move the earlier cluster's \
         directory out of the target, or give this cluster a separate target",
        other.directory.cluster,
        display_restore_point(other.end())
    )))
}
