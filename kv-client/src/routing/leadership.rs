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
pub(super) fn finder(cluster: &Arc<Cluster>, forwards: bool) -> FindOtherLeader {
    let cluster = Arc::downgrade(cluster);
    Box::new(move |node_id| Box::pin(other_leader(Weak::clone(&cluster), node_id, forwards)))
}

/// Asks all nodes except `node_id`, and returns the first leader that one of them names and that this node does not
/// pass writes to. A node that `forwards` passes them to the leader that it knows, if any.
async fn other_leader(cluster: Weak<Cluster>, node_id: u64, forwards: bool) -> Option<Leader> {
    let cluster = cluster.upgrade()?;
    let mut target = Some(node_id);
    if forwards {
        let connection = cluster.nodes().iter().find(|node| node.has_id(node_id))?.open_connection()?;
        let own = status(&connection, Deadline::of(cluster.options().attempt_timeout)).await?;
        target = leader_in(own).map(|leader| leader.id);
    }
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
            && Some(leader.id) != target
        {
            return Some(leader);
        }
    }
    None
}

/// Returns the leader according to the node's status, or `None` if the node names none in time.
pub(crate) async fn leader_known_to(connection: &Connection, limit: Deadline) -> Option<Leader> {
    leader_in(status(connection, limit).await?)
}

async fn status(connection: &Connection, limit: Deadline) -> Option<NodeStatus> {
    let response = connection.query(&Body::Status, Timeouts::fixed(limit)).await.ok()?;
    NodeStatus::decode(&response.value.1).ok()
}

fn leader_in(status: NodeStatus) -> Option<Leader> {
    let id = if status.role == Role::Leader { status.node_id } else { status.leader_id? };
    let member = status.members.into_iter().find(|member| member.node_id == id)?;
    Some(Leader { id: u64::from_str_radix(&id, 16).ok()?, client_address: member.client_address })
}
