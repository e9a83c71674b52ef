//! Finds the leader with status requests, to avoid uploading a large write to the wrong node.
//!
//! When a node's responses are late, the client suspects that it is no longer the leader, and runs a *leader query* to
//! find out. That node is called the *suspect*.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use super::cluster::Cluster;
use crate::connection::Connection;
use crate::connection::deadline::Deadline;
use crate::connection::leader_check::{StartLeaderQuery, Suspect};
use crate::connection::timeouts::Timeouts;
use crate::protocol::{Body, Leader, NodeStatus, Refusal, Role};

/// How long a leader query waits for a connection. A slower connection attempt continues in the background, so that the
/// next query can use it.
const CONNECT_WAIT: Duration = Duration::from_millis(300);

/// Builds the callback that starts a leader query. The callback is stored in a connection that `cluster` owns, so it
/// holds only a weak reference to `cluster`, to avoid a cycle.
pub(super) fn query_callback(cluster: &Arc<Cluster>, forwards: bool) -> StartLeaderQuery {
    let cluster = Arc::downgrade(cluster);
    Box::new(move |suspect| Box::pin(check_suspect(Weak::clone(&cluster), suspect, forwards)))
}

/// Returns the reason why writes cannot commit through the suspect, if a node reports one.
async fn check_suspect(cluster: Weak<Cluster>, suspect: Suspect, forwards: bool) -> Option<Refusal> {
    let cluster = cluster.upgrade()?;
    // A responsive node that forwards requests does not have to be the leader. It only has to know one.
    if forwards && !suspect.is_silent {
        let connection =
            cluster.nodes().iter().find(|node| node.has_id(suspect.node_id))?.open_connection()?;
        let suspect_status = status(&connection, Deadline::after(cluster.options().attempt_timeout)).await?;
        return suspect_status.leader_id.is_none().then_some(Refusal::NotLeader { leader: None });
    }
    let leader = other_leader(cluster, suspect).await?;
    Some(Refusal::NotLeader { leader: Some(leader) })
}

/// Queries all other nodes, and returns the first reported leader that is not the suspect.
async fn other_leader(cluster: Arc<Cluster>, Suspect { node_id, term, .. }: Suspect) -> Option<Leader> {
    let mut queries = JoinSet::new();
    for node in cluster.nodes() {
        if node.has_id(node_id) {
            continue;
        }
        let cluster = Arc::clone(&cluster);
        queries.spawn(async move {
            let connection = timeout(CONNECT_WAIT, node.connection(&cluster)).await.ok()?.ok()?;
            let deadline = Deadline::after(cluster.options().attempt_timeout);
            leader_from_status(status(&connection, deadline).await.filter(|status| status.term >= term)?)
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

/// Asks a node who the leader is. Returns `None` if it does not know or does not respond in time.
pub(crate) async fn leader_known_to(connection: &Connection, deadline: Deadline) -> Option<Leader> {
    leader_from_status(status(connection, deadline).await?)
}

async fn status(connection: &Connection, deadline: Deadline) -> Option<NodeStatus> {
    let response = connection.query(&Body::Status, Timeouts::fixed(deadline)).await.ok()?;
    NodeStatus::decode(&response.value.1).ok()
}

fn leader_from_status(status: NodeStatus) -> Option<Leader> {
    let id = if status.role == Role::Leader { status.node_id } else { status.leader_id? };
    let member = status.members.into_iter().find(|member| member.node_id == id)?;
    Some(Leader { id: u64::from_str_radix(&id, 16).ok()?, client_address: member.client_address })
}
