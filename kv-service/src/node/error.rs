//! The errors that prevent a node from starting.

use std::io;
use std::path::PathBuf;

use raft_core::types::{ClusterId, NodeId};

use super::address::Address;
use crate::node::data_dir::DataDirError;
use crate::node::remedies::REJOIN_AFTER_RECOVERY;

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
    /// The settings are invalid.
    #[error("{reason}")]
    #[non_exhaustive]
    Settings {
        /// The setting, by the name of its flag, and what is wrong with it.
        reason: String,
    },
    /// The certificates cannot be used.
    #[cfg(feature = "tls")]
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
    #[error("{}", chain(.0))]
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

/// An error followed by all its causes.
fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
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
