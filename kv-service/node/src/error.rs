//! The errors that prevent any node from starting.

use std::io;
use std::path::PathBuf;

use raft_core::types::{ClusterId, NodeId};

use super::data_dir::DataDirError;

/// Why a node cannot start. Each program converts this into an error of its own, which adds its causes and its advice.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The data directory belongs to another member.
    #[error(
        "data directory {}: belongs to member {found} (node {id}), but this node was started as {expected}: use \
         the name {found}, or specify the data directory of {expected}",
        dir.display()
    )]
    OtherMember {
        /// The path of the data directory.
        dir: PathBuf,
        /// The id of the node in the directory.
        id: NodeId,
        /// The member name recorded in the directory.
        found: String,
        /// The name with which the node was started.
        expected: String,
    },
    /// This binary is too old to support the cluster version.
    #[error(
        "data directory {}: its cluster has version {needed}, but this binary supports only versions up to {found}: \
         start the newer binary that the other nodes run",
        dir.display()
    )]
    TooOld {
        /// The path of the data directory.
        dir: PathBuf,
        /// The newest version that this binary supports.
        found: u32,
        /// The version of the cluster.
        needed: u32,
    },
    /// The data directory belongs to another cluster.
    #[error(
        "data directory {}: belongs to cluster {found}, but the listed {peer} at {address} belongs to cluster \
         {expected}: correct the directory or the list",
        dir.display()
    )]
    OtherCluster {
        /// The path of the data directory.
        dir: PathBuf,
        /// The id of the cluster to which the directory belongs.
        found: ClusterId,
        /// The listed node that belongs to the other cluster.
        peer: String,
        /// The address of the listed node.
        address: String,
        /// The id of the cluster to which the listed node belongs.
        expected: ClusterId,
    },
    /// A new or restored node cannot become a member.
    #[error("data directory {}: this node cannot join its cluster: {reason}", dir.display())]
    Join {
        /// The path of the data directory.
        dir: PathBuf,
        /// The cause, and what the operator can do.
        reason: String,
    },
    /// The data directory belongs to a cluster that was recovered without this node.
    #[error("data directory {}: {reason}", dir.display())]
    Superseded {
        /// The path of the data directory.
        dir: PathBuf,
        /// The evidence, and what the operator can do.
        reason: String,
    },
    /// The consensus module cannot start.
    #[error("{}", with_causes(.0))]
    Node(#[from] raft_core::StartError),
    /// The operating system cannot create a thread.
    #[error("cannot start a thread: {0}; raise the process limit (ulimit -u)")]
    Threads(#[source] io::Error),
}

/// Formats an error, followed by all its causes.
pub fn with_causes(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
