//! Reasons to refuse a connection. Each error message tells the operator what to do.

use raft_core::types::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use super::{NodeLabel, ProtocolRange};

/// Advice to the operator about a lost data directory. An older copy of the directory is unsafe: it may lack the
/// node's newest vote, so the node could vote twice in one term.
const LOST_DIRECTORY: &str = "put the directory back in its latest state. Never restore an older copy, which would be missing votes and \
     acknowledged entries. If the latest state is unavailable, the cluster continues without the node as long as \
     it has a quorum";

/// Advice to the operator about a node that is not a member.
const NEW_MEMBER: &str = "To admit the new node, make a single membership change on the leader that adds the new node's id and \
     removes the id of any node that it replaces";

/// A refusal and the two nodes involved. Both nodes log it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{receiver} refuses {sender}: {refusal}")]
pub struct Refused {
    /// The node that opened the connection.
    pub sender: NodeLabel,
    /// The node that refused it.
    pub receiver: NodeLabel,
    /// The reason.
    pub refusal: Refusal,
}

/// Why the receiver of a hello refuses its sender. Sent in the handshake response, so the variant order is part of the
/// protocol.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Refusal {
    /// The two nodes have no protocol version in common.
    #[error(
        "the sender supports peer protocol {sender}, the receiver supports {receiver}: upgrade the {}",
        if sender.newest < receiver.newest { "sender" } else { "receiver" }
    )]
    Protocol {
        /// Versions that the sender supports.
        sender: ProtocolRange,
        /// Versions that the receiver supports.
        receiver: ProtocolRange,
    },
    /// The receiver does not have this Raft group.
    #[error("the sender asks for Raft group {found}, but the receiver has only group 0: correct the address")]
    UnknownGroup {
        /// The group in the hello.
        found: u64,
    },
    /// The node has connected to itself.
    #[error(
        "the node connected to itself: correct the peer's address. If this data directory was copied from \
         another node, remove the copy and start with an empty directory instead"
    )]
    SameNode,
    /// The two nodes belong to different clusters.
    #[error(
        "the sender belongs to cluster {sender}, but the receiver belongs to cluster {receiver}: check the peer \
         address, and check that each node uses the right data directory"
    )]
    WrongCluster {
        /// The sender's cluster.
        sender: ClusterId,
        /// The receiver's cluster.
        receiver: ClusterId,
    },
    /// The node at this address is not the one that the sender expects.
    #[error(
        "the sender expects {}, but another node answers at this address. If the expected node has moved, correct its \
         address. If its data directory was replaced, {LOST_DIRECTORY}. {NEW_MEMBER}",
        .meant.map_or("no particular node".to_owned(), |meant| format!("node {meant}"))
    )]
    WrongReceiver {
        /// The node that the sender expects.
        meant: Option<NodeId>,
    },
    /// The sender belongs to no cluster, and the receiver's configuration does not list it.
    #[error(
        "the sender is an unknown node: it belongs to no cluster, and cluster {cluster_id} does not list its id. {}",
        advice(*.holder)
    )]
    UnknownSender {
        /// The receiver's cluster.
        cluster_id: ClusterId,
        /// The member that has the same name as the sender.
        holder: Option<NodeId>,
    },
    /// Neither node belongs to a cluster, so they can only exchange identities with [`greet`](crate::greet).
    #[error("neither node belongs to a cluster yet: only discovery handshakes are accepted")]
    NoCluster,
    /// The node at `address` is a clone: another process was already using its node id.
    #[error(
        "the node at {address} is running with a copy of the data directory of the member at {original}: stop \
         the copy. If you meant to move the member, stop its old process instead and record the new address in \
         the cluster configuration"
    )]
    #[non_exhaustive]
    Copy {
        /// The address of the refused process.
        address: String,
        /// The address of the original process.
        original: String,
        /// Whether the address stays refused even while the original is down.
        is_lasting: bool,
    },
}

fn advice(holder: Option<NodeId>) -> String {
    match holder {
        Some(holder) => format!(
            "The sender has the same name as node {holder}. If the sender was that node and has lost its data \
             directory, {LOST_DIRECTORY}. {NEW_MEMBER}"
        ),
        None => format!(
            "No member has the sender's name. If the sender contacted the wrong cluster, correct its list of \
             peers to join. {NEW_MEMBER}"
        ),
    }
}
