//! Compares the cluster of the data folder with the cluster of the nodes in `--join`, before the
//! node starts.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raft_core::types::ClusterId;
use raft_net::connector::Connector;
use raft_net::{Greeting, Local, greet};
use tokio::task::JoinSet;

use super::StartError;
use crate::replica::remedies::LEFT_BEHIND;

/// The time limit for the answer of each listed node. A node that does not answer must not delay
/// the start for long.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Fails if the data folder and the nodes in `--join` belong to different clusters. The check
/// passes if at least one of these nodes belongs to the folder's cluster. The check ignores nodes
/// that have no cluster or whose cluster is in `ancestors`. `ancestors` lists the clusters to which
/// this node belonged before `kvd recover`.
pub(super) async fn refuse_other_cluster(
    dir: &Path,
    local: &Local,
    ancestors: &[ClusterId],
    connector: &Arc<dyn Connector>,
) -> Result<(), StartError> {
    let Some(own) = local.cluster_id else { return Ok(()) };
    let mut greetings = JoinSet::new();
    for address in local.join.iter().filter(|address| **address != local.peer_address) {
        let (connector, address, local) = (Arc::clone(connector), address.clone(), local.clone());
        greetings.spawn(async move {
            let greeting = greet(&*connector, &address, &local, TIMEOUT).await;
            (address, greeting)
        });
    }
    let mut other = None;
    while let Some(joined) = greetings.join_next().await {
        // A listed node that did not answer is ignored.
        let Ok((address, Ok(greeting))) = joined else { continue };
        match greeting.hello.body.cluster_id {
            Some(cluster_id) if cluster_id == own => return Ok(()),
            Some(cluster_id) if ancestors.contains(&cluster_id) => {
                let peer = &greeting.hello.opening.node;
                tracing::warn!(
                    %peer, %address, %cluster_id,
                    "the peer still belongs to the old cluster, from before kvd recover; {LEFT_BEHIND}"
                );
            }
            Some(cluster_id) => other = Some(foreign(dir, own, cluster_id, address, &greeting)),
            None => {}
        }
    }
    other.map_or(Ok(()), Err)
}

fn foreign(
    dir: &Path,
    found: ClusterId,
    expected: ClusterId,
    address: String,
    greeting: &Greeting,
) -> StartError {
    let peer = greeting.hello.opening.node.to_string();
    StartError::OtherCluster { dir: dir.to_owned(), found, peer, address, expected }
}
