//! The errors that prevent `kvd` from starting.

use std::io;
use std::path::PathBuf;

use raft_core::types::{ClusterId, NodeId};

use crate::node::data_dir::DataDirError;
use crate::node::{Address, StartError as NodeError, with_causes};
use crate::remedies::REJOIN_AFTER_RECOVERY;

/// The reason why a node cannot start. A failed start can create or repair the data directory, but
/// changes nothing else in it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The node cannot write the snapshot that completes `kvd recover`.
    #[error(
        "data directory {}: cannot complete kvd recover: {source}. No data is lost: check that the disk has free space \
         for a snapshot, and start the node again",
        dir.display()
    )]
    #[non_exhaustive]
    Recovery {
        /// The data directory.
        dir: PathBuf,
        /// The underlying error.
        source: raft_core::state_machine::ApplyError,
    },
    /// The port is in use, or the address does not belong to this machine.
    #[error(
        "cannot listen on {address} ({port} port): {source}; {}", listen_remedy(.source.kind(), port)
    )]
    Listen {
        /// Which port: "client", "peer" or "metrics".
        port: &'static str,
        /// The address on which the node cannot listen.
        address: Address,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The settings are invalid.
    #[error("{reason}")]
    #[non_exhaustive]
    Settings {
        /// The setting, by the name of its flag, and what is wrong with it.
        reason: String,
    },
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] raft_net::tls::TlsError),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The data directory holds etcd data that the node cannot take over, or its layout cannot be created.
    #[error("data directory {reason}")]
    #[non_exhaustive]
    EtcdFolder {
        /// The path, the problem, and what the operator can do.
        reason: String,
    },
    /// The data directory belongs to another member.
    #[error(
        "data directory {}: belongs to member {found} (node {id}), but this node was started as {expected}: use \
         --name {found}, or specify the data directory of {expected}",
        dir.display()
    )]
    OtherMember {
        /// The path of the data directory.
        dir: PathBuf,
        /// The id of the node in the directory.
        id: NodeId,
        /// The member name recorded in the directory.
        found: String,
        /// The name on the command line.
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
        "data directory {}: belongs to cluster {found}, but {peer} at {address}, listed in --join, belongs to cluster \
         {expected}: correct --dir or --join. After a restore or kvd recover, {REJOIN_AFTER_RECOVERY}",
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
    /// `--force-new-cluster` cannot recover the node.
    #[error("--force-new-cluster: {reason}")]
    #[non_exhaustive]
    NotForced {
        /// The cause, and what the operator can do.
        reason: String,
    },
    /// The consensus module cannot start.
    #[error("{}", with_causes(.0))]
    Node(#[from] raft_core::StartError),
    /// The operating system cannot create a thread.
    #[error("cannot start a thread: {0}; raise the process limit (ulimit -u)")]
    Threads(#[source] io::Error),
    /// The runtime cannot start.
    #[error("cannot start the runtime: {0}; raise the open-file limit (ulimit -n)")]
    Runtime(#[source] io::Error),
    /// The thread of an embedded node panicked.
    #[error("the node's thread panicked; its panic message on standard error has the cause")]
    Panicked,
    /// The signal handlers cannot be installed.
    #[error("cannot install signal handlers: {0}")]
    Signals(#[source] io::Error),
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

fn listen_remedy(kind: io::ErrorKind, port: &str) -> String {
    match kind {
        _ if port == "metrics" => "choose another --listen-metrics".to_owned(),
        io::ErrorKind::AddrInUse => {
            format!(
                "choose another --{port}, or stop the process that is using the port, unless it is a node that must run"
            )
        }
        io::ErrorKind::AddrNotAvailable => format!(
            "this machine does not have that address: set --{port} to a local address or to 0.0.0.0. If the node \
             is reached through a different address, specify that address with --advertise-{port}"
        ),
        io::ErrorKind::PermissionDenied => format!(
            "this user may not listen on that port: choose a --{port} of at least 1024, or grant \
             CAP_NET_BIND_SERVICE"
        ),
        _ => format!("choose another --{port}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_depends_on_the_reason_why_the_port_is_unavailable() {
        for (kind, remedy) in [
            (io::ErrorKind::AddrInUse, "stop the process that is using the port"),
            (io::ErrorKind::AddrNotAvailable, "--advertise-peer"),
            (io::ErrorKind::PermissionDenied, "CAP_NET_BIND_SERVICE"),
            (io::ErrorKind::InvalidInput, "choose another --peer"),
        ] {
            let address = "127.0.0.1:1".parse().unwrap();
            let text = StartError::Listen { port: "peer", address, source: kind.into() }.to_string();
            assert!(text.contains(remedy) && text.contains("127.0.0.1:1"), "{text}");
        }
    }
}
