//! Tells a restored node what a possible rival's status says about its cluster.

use raft_net::PeerStream;

use crate::node::bootstrap::{ClusterView, ViewQuery, Voter};
use crate::service::query_status;

/// Asks a node of another cluster about that cluster.
pub(super) fn query_cluster(stream: PeerStream) -> ViewQuery {
    Box::pin(async {
        let status = query_status(stream).await?.status;
        let mut voters = Vec::new();
        for member in status.members.into_iter().filter(|member| member.voter) {
            let id = member.node_id.parse().ok()?;
            voters.push(Voter { id, name: member.name, peer_address: member.peer_address });
        }
        Some(ClusterView { has_leader: status.leader_id.is_some(), voters })
    })
}
