//! The handshake messages that open every connection.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::command::Secret;

/// The protocol versions that a client or node supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtocolRange {
    /// The oldest version (inclusive).
    pub oldest: u16,
    /// The newest version (inclusive).
    pub newest: u16,
}

impl ProtocolRange {
    /// The versions that this binary supports. Version 3 adds the refusals for the limits of a role.
    pub const OURS: Self = Self { oldest: 2, newest: 3 };

    /// Returns the newest version that both ranges contain, or `None` if they have no common
    /// version.
    #[must_use]
    pub fn common(self, other: Self) -> Option<u16> {
        let newest = self.newest.min(other.newest);
        (newest >= self.oldest.max(other.oldest)).then_some(newest)
    }
}

impl fmt::Display for ProtocolRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.oldest == self.newest {
            return write!(f, "{}", self.newest);
        }
        write!(f, "{} to {}", self.oldest, self.newest)
    }
}

/// The credentials that a client authenticates with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Credentials {
    /// The name and the password of a user.
    Password {
        /// The name.
        user: String,
        /// The password.
        password: Secret,
    },
    /// A login token that a node has issued, either for a user or for its own requests to other nodes.
    Token(Secret),
}

/// The client's part of the handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientHello {
    /// The protocol versions that the client supports.
    pub protocol: ProtocolRange,
    /// The credentials of the client, if the cluster requires them.
    pub credentials: Option<Credentials>,
    /// Whether a follower forwards the client's writes to the leader. If this field is false, a
    /// follower refuses writes and returns the address of the leader.
    pub forward: bool,
}

impl ClientHello {
    /// Extracts the sender's supported protocol versions from an encoded hello. Every version of the hello starts with
    /// this range, so this works even if the rest of `head` cannot be decoded.
    #[must_use]
    pub fn versions(head: &[u8]) -> Option<ProtocolRange> {
        postcard::from_bytes(head).ok()
    }
}

/// A node's response to [`ClientHello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerHello {
    /// The node accepts the connection.
    Welcome(Welcome),
    /// The node refuses the client, and closes the connection.
    Refused(HelloRefusal),
}

/// The node's part of the handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The protocol version for this connection.
    pub protocol: u16,
    /// The id of the node's cluster, or `None` if the node belongs to no cluster yet, or is a restore that waits for another.
    pub cluster_id: Option<u128>,
    /// The id of the node, shown as 16 hex digits.
    pub node_id: u64,
    /// The node's configured name.
    pub name: String,
}

/// The reason why a node refuses a connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum HelloRefusal {
    /// The client and the node support no common protocol version.
    #[error(
        "the client supports protocol {client}, but node {name} supports {node}: upgrade the {}",
        if client.newest < node.newest { "client" } else { "node" }
    )]
    Protocol {
        /// The name of the node.
        name: String,
        /// The versions that the client supports.
        client: ProtocolRange,
        /// The versions that the node supports.
        node: ProtocolRange,
    },
    /// The certificate or the credentials of the client are missing or wrong.
    #[error("node {name} does not accept the client: {reason}")]
    Credentials {
        /// The name of the node.
        name: String,
        /// Why the node refuses the client.
        reason: String,
    },
    /// The node has reached its maximum number of connections.
    #[error("node {name} has reached its limit of {most} connections: try another node")]
    TooManyConnections {
        /// The name of the node.
        name: String,
        /// The maximum number of connections.
        most: u32,
    },
    /// The node cannot check the credentials now, because it cannot reach a majority of the voters.
    #[error("node {name} cannot accept clients right now: {reason}")]
    NotReady {
        /// The name of the node.
        name: String,
        /// Why the node cannot check the credentials.
        reason: String,
    },
}
