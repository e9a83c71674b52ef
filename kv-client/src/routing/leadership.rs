//! Finds the leader with status requests, where a misdirected write would waste a large upload.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use super::cluster::Cluster;
use crate::connection::Connection;
use crate::connection::deadline::Deadline;
use crate::connection::leader_check::FindOtherLeader;
use crate::connection::timeouts::Timeouts;
use crate::protocol::{Body, Leader, NodeStatus, Role};

/// How long a query waits for a connection. A slower one opens in the background and serves the next query.
const CONNECT_WAIT: Duration = Duration::from_millis(300);

/// The result holds a weak reference, because the cluster owns the connection that stores it.
pub(super) fn finder(cluster: &Arc<Cluster>) -> FindOtherLeader {
    let cluster = Arc::downgrade(cluster);
    Box::new(move |node_id| Box::pin(other_leader(Weak::clone(&cluster), node_id)))
}

/// Asks all nodes except `node_id`, and returns the first other leader that one of them names.
async fn other_leader(cluster: Weak<Cluster>, node_id: u64) -> Option<Leader> {
    let cluster = cluster.upgrade()?;
    let mut queries = JoinSet::new();
    for node in cluster.nodes() {
        if node.has_id(node_id) {
            continue;
        }
        let cluster = Arc::clone(&cluster);
        queries.spawn(async move {
            let connection = timeout(CONNECT_WAIT, node.connection(&cluster)).await.ok()?.ok()?;
            let limit = Deadline::of(cluster.options().attempt_timeout);
            leader_known_to(&connection, limit).await
        });
    }
    while let Some(joined) = queries.join_next().await {
        if let Ok(Some(leader)) = joined
            && leader.id != node_id
        {
            return Some(leader);
        }
    }
    None
}

/// Returns the leader according to the node's status, or `None` if the node names none in time.
pub(crate) async fn leader_known_to(connection: &Connection, limit: Deadline) -> Option<Leader> {
    let response = connection.query(&Body::Status, Timeouts::fixed(limit)).await.ok()?;
    let status = NodeStatus::decode(&response.value.1).ok()?;
    let id = if status.role == Role::Leader { status.node_id } else { status.leader_id? };
    let member = status.members.into_iter().find(|member| member.node_id == id)?;
    Some(Leader { id: u64::from_str_radix(&id, 16).ok()?, client_address: member.client_address })
}
