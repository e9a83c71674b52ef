//! The errors that prevent a replica from starting.

use std::io;
use std::path::PathBuf;

use kv_service_node::data_dir::DataDirError;
use kv_service_node::{Address, StartError as NodeError, with_causes};
use raft_core::types::{ClusterId, NodeId};

/// The reason why a replica cannot start. A failed start can create or repair the data directory, but
/// changes nothing else in it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The port is in use, or the address does not belong to this machine.
    #[error("cannot listen on {address} ({port} port): {source}; {}", listen_remedy(.source.kind()))]
    Listen {
        /// Which port. A replica has only "peer".
        port: &'static str,
        /// The address on which the node cannot listen.
        address: Address,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// [`ExtraOptions::client_address`](super::ExtraOptions::client_address) is too long.
    #[error("the client address has {found} bytes, but the limit is {limit}: keep larger data in the state")]
    #[non_exhaustive]
    ClientAddress {
        /// Its length in bytes.
        found: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// The cluster runs a newer application version than this binary supports.
    #[error("data directory {}: {reason}", dir.display())]
    #[non_exhaustive]
    OldApplication {
        /// The data directory.
        dir: PathBuf,
        /// Both versions, and what to do.
        reason: String,
    },
    /// The application's types have changed and would misread the stored data.
    #[error("data directory {}: {reason}", dir.display())]
    #[non_exhaustive]
    ChangedTypes {
        /// The data directory.
        dir: PathBuf,
        /// The fields that have changed, and what to do.
        reason: String,
    },
    /// The certificates cannot be used.
    #[cfg(feature = "tls")]
    #[error(transparent)]
    Tls(#[from] raft_net::tls::TlsError),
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
    #[non_exhaustive]
    Join {
        /// The path of the data directory.
        dir: PathBuf,
        /// The cause, and what the operator can do.
        reason: String,
    },
    /// The data directory belongs to a cluster that was recovered without this node.
    #[error("data directory {}: {reason}", dir.display())]
    #[non_exhaustive]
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
    /// A `DiskApplication` cannot read its stored entry id.
    #[error(
        "cannot read the last applied entry from the database: {source}; repair the database, or move it aside so that \
         the replica rebuilds it"
    )]
    #[non_exhaustive]
    Database {
        /// The application's error.
        source: raft_core::state_machine::ApplyError,
    },
}

impl From<NodeError> for StartError {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::DataDir(error) => Self::DataDir(error),
            NodeError::OtherMember { dir, id, found, expected } => {
                Self::OtherMember { dir, id, found, expected }
            }
            NodeError::TooOld { dir, found, needed } => Self::TooOld { dir, found, needed },
            NodeError::OtherCluster { dir, found, peer, address, expected } => {
                Self::OtherCluster { dir, found, peer, address, expected }
            }
            NodeError::Join { dir, reason } => Self::Join { dir, reason },
            NodeError::Superseded { dir, reason } => Self::Superseded { dir, reason },
            NodeError::Node(error) => Self::Node(error),
            NodeError::Threads(error) => Self::Threads(error),
        }
    }
}

const fn listen_remedy(kind: io::ErrorKind) -> &'static str {
    match kind {
        io::ErrorKind::AddrInUse => {
            "choose another address, or stop the process that is using the port, unless it is a replica that must run"
        }
        io::ErrorKind::AddrNotAvailable => {
            "this machine does not have that address. If the replica is reached through it, set ExtraOptions::listen \
             to a local address or to 0.0.0.0"
        }
        io::ErrorKind::PermissionDenied => {
            "this user may not listen on that port: choose a port of at least 1024, or grant CAP_NET_BIND_SERVICE"
        }
        _ => "choose another address",
    }
}
