//! Looks in the target for the backup of an earlier cluster, a sign that the nodes have lost their data.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use raft_core::node::Consistency;
use tokio::time::timeout;

use super::catalog::{Catalog, Chain};
use super::health::Warning;
use super::names::{Directory, is_cluster_id};
use super::shared::Shared;
use super::tail;
use super::target::Target;
use super::upload_cursor::Writer;
use crate::config::time::display_restore_point;
use crate::store::{MIN_BUMP, Stats, Store};

/// How long a target that hangs delays the creation of a cluster.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// How often to recheck an earlier cluster's backup while warning about it.
const RECHECK_INTERVAL: Duration = Duration::from_secs(20);

/// For a node without a cluster, describes the latest backup in its target that holds a write. A target that fails proves
/// nothing, and gives `None`.
pub(super) async fn search(shared: Arc<Shared>) -> Option<String> {
    let clusters = shared.with_target(|_, writer| other_clusters(writer.target, ""));
    let clusters = timeout(SEARCH_TIMEOUT, clusters).await.ok()?.ok().filter(|all| !all.is_empty())?;
    // The target responds, so this listing has no timeout: a large backup must not pass for a missing one.
    let chains = shared.with_target(move |_, writer| chains_of(writer.target, &clusters)).await.ok()?;
    let empty_revision = Store::new().stats().revision;
    let with_writes = chains.iter().filter(|chain| chain.end().revision > empty_revision);
    let latest = with_writes.max_by_key(|chain| chain.end().time_ms)?;
    Some(format!(
        "{} has a backup of the earlier cluster {}, up to {}",
        shared.settings.target.display(),
        latest.directory.cluster,
        display_restore_point(latest.end())
    ))
}

fn other_clusters(target: &dyn Target, cluster: &str) -> io::Result<Vec<String>> {
    Ok(target.directories("")?.into_iter().filter(|name| name != cluster && is_cluster_id(name)).collect())
}

fn chains_of(target: &dyn Target, clusters: &[String]) -> io::Result<Vec<Chain>> {
    let mut chains = Vec::new();
    for cluster in clusters {
        chains.extend(Catalog::list(target, cluster)?.leaf_chains());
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
/// all data directories are lost while the target is unavailable.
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
