//! Learns that this replica was removed, so that it answers no reads from a state that never changes again.
//!
//! The leader tells a member of its removal only once, and an unreachable member is the most likely one to be removed. So a
//! replica without a leader asks the others.
//!
//! Invariant (removal on proof): only the replica's own configuration counts, or a newer, committed one of its cluster.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_service_node::bootstrap::GREETING_TIMEOUT;
use kv_service_node::calls::call_once;
use raft_core::node::Observation;
use raft_core::types::{ClusterId, LogIndex, NodeId};
use raft_net::connector::Connector;
use raft_net::{Dialer, Local};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::protocol::Request;
use crate::standing::Standing;
use crate::versions::committed_configuration;

const QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// The response to [`Request::Removal`]: the index of a committed configuration of `cluster` that lacks `id`.
pub(crate) fn proof(now: &Observation, cluster: ClusterId, id: NodeId) -> Option<LogIndex> {
    let lacks_member = committed_configuration(now)?.member(id).is_none();
    (lacks_member && now.cluster_id == Some(cluster)).then_some(now.configuration_index)
}

/// Keeps `Facts::is_removed` current until the node stops.
pub(crate) async fn run(
    mut observed: watch::Receiver<Observation>,
    connector: Arc<dyn Connector>,
    local: Local,
    standing: Standing,
) {
    let mut removed_at = LogIndex::ZERO;
    loop {
        let now = observed.borrow_and_update().clone();
        let is_unlisted =
            now.configuration.as_ref().is_some_and(|members| members.member(local.node_id).is_none());
        let is_removed = is_unlisted || now.configuration_index < removed_at;
        standing.update(|facts| facts.is_removed = is_removed);
        tokio::select! {
            changed = observed.changed() => if changed.is_err() { return },
            index = await_proof(&now, &connector, &local), if now.leader.is_none() && !is_removed => removed_at = index,
        }
    }
}

/// Asks the members until one has a newer configuration without this replica.
async fn await_proof(now: &Observation, connector: &Arc<dyn Connector>, local: &Local) -> LogIndex {
    let Some((members, cluster)) = now.configuration.as_ref().zip(now.cluster_id) else {
        return std::future::pending().await;
    };
    let local = Local { cluster_id: Some(cluster), ..local.clone() };
    let request = Request::Removal(cluster, local.node_id).encode(Bytes::new());
    loop {
        sleep(QUERY_INTERVAL).await;
        let mut queries = JoinSet::new();
        for member in members.members().iter().filter(|member| member.id != local.node_id) {
            let connector = Arc::clone(connector);
            let local = local.clone();
            let address = member.peer_address.clone();
            let request = request.clone();
            queries.spawn(async move {
                let stream =
                    Dialer::new(&*connector, &local, GREETING_TIMEOUT).open_stream(&address).await.ok()?;
                postcard::from_bytes::<LogIndex>(&call_once(stream, &request, GREETING_TIMEOUT).await?.head)
                    .ok()
            });
        }
        while let Some(response) = queries.join_next().await {
            if let Some(index) = response.ok().flatten().filter(|index| *index > now.configuration_index) {
                return index;
            }
        }
    }
}
