//! Reasons to refuse a connection. Each error message tells the operator what to do.

use raft_core::types::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use super::{NodeLabel, ProtocolRange};

/// Advice to the operator about a lost data directory. An older copy of the directory is unsafe: it may lack the
/// node's newest vote, so the node could vote twice in one term.
const LOST_DIRECTORY: &str = "put the directory back in its latest state, never an older copy, which would be missing \
    votes and acknowledged entries. If that is impossible, the cluster continues without the node while a majority is up";

/// Advice to the operator about a node that is not a member.
const NEW_MEMBER: &str = "To admit the node, make a single membership change on the leader that adds its id and removes \
    the id that it replaces, if any";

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
        "the node connected to itself: correct the peer's address; or, if this data directory is a copy of another \
         node's, remove the copy and start with an empty directory"
    )]
    SameNode,
    /// The two nodes belong to different clusters.
    #[error(
        "the sender belongs to cluster {sender}, the receiver to cluster {receiver}: correct the address, or the \
         data directory of one of them"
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
    /// The node at `address` is a clone: another process was already using its node id. Never sent to older releases,
    /// whose hello has no process identity.
    #[error(
        "the node at {address} is running with a copy of the data directory of the member at {original}: stop the copy. If the \
         member has moved, stop its old process, and record the new address in the configuration"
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
            "Its name belongs to node {holder}. If the sender was that node and has lost its data directory, \
             {LOST_DIRECTORY}. {NEW_MEMBER}"
        ),
        None => format!(
            "No member has its name. If it contacted the wrong cluster, correct its list of peers to join. {NEW_MEMBER}"
        ),
    }
}
