//! Checks at startup that an existing member may still run: the data directory is the right one, the binary is new
//! enough, and the cluster was not recovered without this node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raft_core::configuration::Configuration;
use raft_core::fs::Fs;
use raft_core::types::ClusterId;
use raft_net::Local;
use raft_net::connector::Connector;
use tokio::time::{Instant, timeout};

use super::contacts::{Contacts, Responses};
use super::decision::{Decision, Directory, Facts, decide};
use super::introduction::{Introduction, Statement};
use super::reason::Objection;
use super::rules::Rules;
use super::survivors::{mark_superseded, outlived_clusters};
use crate::StartError;
use crate::bootstrap::remedies::RemedyTexts;
use crate::data_dir::{DataDirectory, FlagMarker};

/// Timeout for [`precheck`]. Giving up is safe, because [`resume`] repeats the checks.
const PRECHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs the [`resume`] checks that do not need the member list. Call this before opening the log, which writes to the
/// directory, so that a directory specified by mistake is left untouched.
pub async fn precheck<F: Fs>(
    directory: &DataDirectory<F>,
    mut local: Local,
    rules: Rules,
    remedies: &RemedyTexts,
    connector: &Arc<dyn Connector>,
) -> Result<(), StartError> {
    let result =
        timeout(PRECHECK_TIMEOUT, check_with_peers(directory, None, &mut local, rules, remedies, connector))
            .await;
    result.map_or(Ok(()), |result| result.map(drop))
}

/// Checks that the node may run with this directory. Returns the clusters that it was recovered from, and also adds them
/// and a restored cluster's other voters to `local`.
pub async fn resume<F: Fs>(
    directory: &DataDirectory<F>,
    members: Option<&Configuration>,
    local: &mut Local,
    rules: Rules,
    remedies: &RemedyTexts,
    connector: &Arc<dyn Connector>,
) -> Result<Vec<ClusterId>, StartError> {
    let (ancestors, responses) =
        check_with_peers(directory, members, local, rules, remedies, connector).await?;
    for (address, peer, _) in responses.responders() {
        if let Some(cluster_id) = peer.cluster_id.filter(|id| ancestors.contains(id)) {
            tracing::warn!(
                peer = %peer.label(), %address, %cluster_id,
                "the peer still belongs to the old cluster, from before the recovery. To add the peer to this \
                 cluster, {}", remedies.rejoin
            );
        }
    }
    Ok(ancestors)
}

async fn check_with_peers<F: Fs>(
    directory: &DataDirectory<F>,
    members: Option<&Configuration>,
    local: &mut Local,
    mut rules: Rules,
    remedies: &RemedyTexts,
    connector: &Arc<dyn Connector>,
) -> Result<(Vec<ClusterId>, Responses), StartError> {
    let Some(cluster_id) = local.cluster_id else { return Ok(Default::default()) };
    // Exclude the current cluster, which an interrupted recovery may already have recorded as an ancestor.
    let mut ancestors = directory.ancestors()?;
    ancestors.retain(|ancestor| *ancestor != cluster_id);
    Statement::add_all(local, ancestors.iter().copied().map(Statement::Ancestor));
    let is_pending = directory.has_marker(FlagMarker::RestorePending)?;
    if is_pending || directory.has_marker(FlagMarker::RestoreServed)? {
        let voters = members.iter().flat_map(|all| {
            all.members()
                .iter()
                .filter(|member| member.id != local.node_id && all.quorum().contains(member.id))
        });
        let voters: Vec<_> = voters.map(|voter| Statement::Voter(voter.peer_address.clone())).collect();
        // Such a node lists the old cluster on purpose, and `restore` decides whether it serves.
        rules.checks_listed_cluster &= !is_pending && !voters.is_empty();
        Statement::add_all(local, voters);
    }
    let (introduction, began) = (&Introduction::from_local(local), Instant::now());
    let configured =
        members.iter().flat_map(|all| all.members()).filter(|member| member.id != introduction.id);
    let addresses = configured.map(|member| &member.peer_address).chain(introduction.others());
    let addresses: BTreeSet<_> = addresses
        .filter(|address| !address.is_empty() && **address != introduction.peer_address)
        .cloned()
        .collect();
    let mut contacts = Contacts::new(connector, local, addresses);
    let outlived = &outlived_clusters(&directory.side_files());
    let stored = Directory::Member { members, is_superseded: directory.is_superseded(cluster_id)?, outlived };
    loop {
        match decide(Facts {
            rules,
            local: introduction,
            directory: stored,
            responses: &contacts.responses,
            waited: began.elapsed(),
        }) {
            Decision::Wait(_) => contacts.update().await,
            Decision::Refuse(objection) => {
                if matches!(objection, Objection::Superseded { .. }) {
                    mark_superseded(directory, cluster_id);
                }
                return Err(objection.into_error(directory.path(), remedies));
            }
            Decision::Run(_) | Decision::Create(_) | Decision::Join(_) => {
                return Ok((ancestors, contacts.responses.clone()));
            }
        }
    }
}
