//! Applies the startup [`Plan`]'s decision on `--force-new-cluster`, and records the flags for the next startup.

use std::sync::Arc;

use raft_core::fs::Fs;
use raft_core::lone_survivor::Report;
use raft_core::types::ClusterId;
use raft_net::connector::Connector;

use super::{PreparedRecovery, RecoverError};
use crate::backup::salvage;
use crate::config::Config;
use crate::daemon::StartError;
use crate::daemon::plan::{Force, Plan};
use crate::node::data_dir::{DataDirError, DataDirectory, FlagMarker};

const BLOCKED_ADVICE: &str = "Recovery stays blocked until this node starts without --force-new-cluster. To start as a member of the \
     existing cluster, remove --force-new-cluster";

pub(in crate::daemon) async fn force_once<F: Fs>(
    plan: Plan,
    directory: &DataDirectory<F>,
    config: &Config,
    connector: &Arc<dyn Connector>,
    new_cluster: ClusterId,
) -> Result<(), StartError> {
    if plan.ignores_others_are_lost {
        tracing::warn!(
            "ignoring --others-are-lost, which takes effect only once and only with --force-new-cluster. Remove \
             --others-are-lost. To force another recovery, start the node once with neither flag, and then with \
             both"
        );
    }
    match plan.force {
        Force::NotRequested => {}
        Force::IgnoreRepeated => {
            tracing::warn!(
                "ignoring --force-new-cluster, because it was also set at the previous startup: remove the flag. To \
                 force another recovery, start the node once without it, and then with it again"
            );
        }
        Force::IgnoreWithoutCluster => tracing::warn!(
            "ignoring --force-new-cluster, because this node has no cluster yet. To run a single-node cluster, \
             list only this node in --initial-cluster. If you restore a snapshot, use the same list for the \
             restore"
        ),
        Force::Refuse => {
            let reason = format!(
                "nothing was changed: an earlier startup refused the recovery because the cluster may still work. \
                 {BLOCKED_ADVICE}. (If a majority is permanently lost, add --others-are-lost)"
            );
            return Err(StartError::NotForced { reason });
        }
        Force::RecoverIfLost | Force::RecoverUnchecked => {
            recover(plan.force, directory, config, connector, new_cluster).await?;
        }
    }
    directory.set_marker(FlagMarker::Forced, config.startup.force_new_cluster)?;
    directory.set_marker(FlagMarker::Overridden, config.startup.others_are_lost)?;
    Ok(directory.set_marker(FlagMarker::Refused, false)?)
}

async fn recover<F: Fs>(
    force: Force,
    directory: &DataDirectory<F>,
    config: &Config,
    connector: &Arc<dyn Connector>,
    new_cluster: ClusterId,
) -> Result<(), StartError> {
    let failed = |error: RecoverError| {
        let reason = if error.is_corruption() {
            let problem = DataDirError::without_advice(&error);
            format!("{problem}. First remove --force-new-cluster. {}", salvage::advice(directory.path()))
        } else {
            format!("{error}. To start as a member of the existing cluster, remove --force-new-cluster")
        };
        StartError::NotForced { reason }
    };
    let log = config.log;
    let prepared = directory
        .run_blocking(move |directory| PreparedRecovery::prepare(directory, &log, new_cluster, true));
    let recovery = prepared.await.map_err(failed)?;
    if force == Force::RecoverIfLost {
        let listed = config.network.other_peers();
        if let Err(error) = recovery.check_others(directory, &listed, connector).await {
            directory.set_marker(FlagMarker::Refused, true)?;
            return Err(StartError::NotForced { reason: format!("{error}. {BLOCKED_ADVICE}") });
        }
    }
    let Report { dropped, last, .. } = recovery.apply(directory, None).map_err(failed)?;
    let dropped: Vec<_> = dropped.iter().map(|member| member.name.as_str()).collect();
    tracing::warn!(
        %new_cluster, %last, ?dropped,
        "this node is now the only voter of a new cluster. Writes that reached only the dropped members are lost. \
         Remove --force-new-cluster, and add the other nodes with empty data directories"
    );
    Ok(())
}
