//! The handshake: the first frame in each direction on a peer connection. This frame names the sender, the
//! sender's cluster, the intended receiver, and the purpose of the connection.
//!
//! ```text
//! head  opening | body in postcard format
//! opening = oldest protocol u16 | newest protocol u16 | node id u64 | name length u16 | name
//! ```
//! The opening is little-endian and has the same layout in every protocol version, so a version mismatch error can still
//! name both nodes. The body's layout depends on the version. Up to three fields follow the body:
//!
//! 1. A purpose byte (hellos only): 1 if the sender requests an application stream, and 0 otherwise.
//! 2. A random process id, if the sender's transport is running.
//! 3. The minor version, as one byte. A refusal has none. Releases up to 0.1.5 never send it, and are refused.
//!
//! The *caller*, which opened the connection, sends a [`Hello`]. The receiver replies with an [`Answer`],
//! which contains the receiver's own hello or a [`Refusal`]. The module `rules` decides whether the receiver
//! accepts or refuses a hello, without I/O. The module `exchange` sends and receives the frames.

pub(crate) mod exchange;
mod refusal;
pub(crate) mod rules;
#[cfg(test)]
mod tests;

pub use refusal::{Refusal, Refused};

use std::fmt;

use bytes::BufMut;
use raft_core::types::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use crate::frame::{FrameLimits, TooLong, WriteBuffer};
use crate::transport::codec::CodecError;
use exchange::Purpose;

/// The supported peer protocol versions.
pub const PROTOCOL: ProtocolRange = ProtocolRange { oldest: 3, newest: 3 };

/// Minor version 1, with the high bit set. If no process id is sent, this byte comes where the peer looks for one. The
/// bit makes the byte an incomplete varint, so the peer cannot mistake it for a process id.
const MINOR_VERSION: u8 = 0x81;

/// The id of the only Raft group. The handshake already contains a group id, so that a later version can
/// support several groups without changing the handshake format.
pub const GROUP: u64 = 0;

/// Frame limits during the handshake. They are low because the peer is not known yet.
pub const HELLO_LIMITS: FrameLimits = FrameLimits { head_bytes: 64 * 1024, tail_bytes: 0 };

/// A range of protocol versions, both ends inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ProtocolRange {
    /// Oldest supported version.
    pub oldest: u16,
    /// Newest supported version.
    pub newest: u16,
}

impl ProtocolRange {
    /// The newest version that both ranges contain.
    #[must_use]
    pub fn common(self, other: Self) -> Option<u16> {
        let (oldest, newest) = (self.oldest.max(other.oldest), self.newest.min(other.newest));
        (oldest <= newest).then_some(newest)
    }
}

impl fmt::Display for ProtocolRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.oldest == self.newest {
            true => write!(f, "{}", self.newest),
            false => write!(f, "{} to {}", self.oldest, self.newest),
        }
    }
}

/// Id and name of a node, for logs and errors.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NodeLabel {
    /// The node's id.
    pub id: NodeId,
    /// The node's name, chosen by its operator.
    pub name: String,
}

impl fmt::Display for NodeLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} ({})", self.name, self.id)
    }
}

/// The purpose of a connection. Each peer has one connection per lane, so that bulk data never delays other
/// messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Lane {
    /// Carries votes, heartbeats, replies and leadership transfers.
    Control,
    /// Carries AppendEntries messages.
    Append,
    /// Carries one snapshot transfer.
    Snapshot,
    /// On this lane, two nodes exchange their identities and stay connected, but send no Raft messages.
    /// Neither node has to be in the other's configuration.
    Greeting,
}

impl fmt::Display for Lane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Control => "control",
            Self::Append => "append",
            Self::Snapshot => "snapshot",
            Self::Greeting => "greeting",
        })
    }
}

/// The part of a hello that is the same in every protocol version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Opening {
    /// Versions that the sender supports.
    pub protocol: ProtocolRange,
    /// Id and name of the sender.
    pub node: NodeLabel,
}

/// The first message on a connection, which identifies the sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The part that is the same in every protocol version.
    pub opening: Opening,
    /// The part that depends on the protocol version.
    pub body: HelloBody,
}

/// The part of a [`Hello`] that depends on the protocol version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HelloBody {
    /// The sender's cluster, or `None` if it belongs to no cluster yet.
    pub cluster_id: Option<ClusterId>,
    /// The purpose of the connection.
    pub lane: Lane,
    /// The node that the sender wants to reach, or `None` on `Lane::Greeting` if any node may answer.
    pub receiver: Option<NodeId>,
    /// The Raft group, always [`GROUP`].
    pub group: u64,
    /// `host:port` at which members reach the sender.
    pub peer_address: String,
    /// `host:port` at which clients reach the sender.
    pub client_address: String,
    /// On the greeting lane, the operator-supplied peer addresses at which the sender looks for its cluster. If the
    /// list includes the sender's own address, it names the initial members of a new cluster. Otherwise it names
    /// members of an existing cluster to join.
    ///
    /// On the other lanes, the caller sends its locally configured address here if that differs from `peer_address`,
    /// and otherwise an empty list.
    pub join: Vec<String>,
}

/// The reply to a hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The receiver's id, name and supported protocol versions.
    pub opening: Opening,
    /// The receiver's decision.
    pub body: AnswerBody,
}

/// The part of an [`Answer`] that depends on the protocol version. The order of the variants is part of the
/// protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AnswerBody {
    /// The receiver accepts the connection.
    Welcome {
        /// The receiver's hello, addressed to the caller.
        hello: HelloBody,
        /// Only on [`Lane::Greeting`]: why the receiver would refuse Raft messages from the caller.
        objection: Option<Refusal>,
    },
    /// The receiver refuses the connection and closes it.
    Refused(Refusal),
}

/// The identity of this node, from which its handshake messages (`Hello`) are built.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Local {
    /// The node's id, which is created together with its data directory.
    pub node_id: NodeId,
    /// The node's name, chosen by the operator.
    pub name: String,
    /// `host:port` at which members reach the node.
    pub peer_address: String,
    /// `host:port` at which clients reach the node.
    pub client_address: String,
    /// The node's cluster, or `None` if it belongs to no cluster yet.
    pub cluster_id: Option<ClusterId>,
    /// Operator-supplied peer addresses; see [`HelloBody::join`]. The transport also probes them to find members that
    /// have moved.
    pub join: Vec<String>,
}

impl Local {
    /// Id and name of this node, for logs and errors.
    #[must_use]
    pub fn label(&self) -> NodeLabel {
        NodeLabel { id: self.node_id, name: self.name.clone() }
    }

    /// The [`Opening`] that starts each of this node's handshake messages.
    #[must_use]
    pub fn opening(&self) -> Opening {
        Opening { protocol: PROTOCOL, node: self.label() }
    }

    /// Creates the hello for a connection to `receiver` for `lane`. `receiver` may be `None` only on the
    /// greeting lane, where any node may answer.
    #[must_use]
    pub fn hello(&self, lane: Lane, receiver: Option<NodeId>) -> Hello {
        let body = HelloBody {
            cluster_id: self.cluster_id,
            lane,
            receiver,
            group: GROUP,
            peer_address: self.peer_address.clone(),
            client_address: self.client_address.clone(),
            join: self.join.clone(),
        };
        Hello { opening: self.opening(), body }
    }
}

impl Hello {
    /// Appends the hello's frame to `out`.
    ///
    /// # Errors
    /// [`CodecError::TooLong`]: name, addresses and join list exceed [`HELLO_LIMITS`].
    pub fn encode(&self, out: &mut WriteBuffer) -> Result<(), CodecError> {
        encode(&self.opening, &(&self.body, Purpose::Lane, MINOR_VERSION), out)
    }
}

impl Answer {
    /// Appends the answer's frame to `out`.
    ///
    /// # Errors
    /// The same as for [`Hello::encode`].
    pub fn encode(&self, out: &mut WriteBuffer) -> Result<(), CodecError> {
        match self.body {
            AnswerBody::Welcome { .. } => encode(&self.opening, &(&self.body, MINOR_VERSION), out),
            AnswerBody::Refused(_) => encode(&self.opening, &self.body, out),
        }
    }
}

fn encode(opening: &Opening, body: &impl Serialize, out: &mut WriteBuffer) -> Result<(), CodecError> {
    let mut head = Vec::new();
    opening.encode(&mut head)?;
    let head = postcard::serialize_with_flavor(body, head).map_err(|_| INVALID_HELLO)?;
    Ok(out.push(&head, [])?)
}

/// Decodes the body of a hello or of an answer: the bytes after the opening.
///
/// # Errors
/// [`CodecError::Header`] if the body is invalid for this protocol version.
pub fn decode_body<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, CodecError> {
    postcard::from_bytes(bytes).map_err(|_| INVALID_HELLO)
}

const INVALID_HELLO: CodecError = CodecError::Header { what: "hello" };

impl Opening {
    /// Appends the opening in the layout that the module documentation describes.
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        let name = self.node.name.as_bytes();
        let found = name.len() as u64;
        let too_long =
            TooLong { part: crate::frame::FramePart::Head, found, allowed: HELLO_LIMITS.head_bytes };
        let length = u16::try_from(name.len()).map_err(|_| too_long)?;
        out.put_u16_le(self.protocol.oldest);
        out.put_u16_le(self.protocol.newest);
        out.put_u64_le(self.node.id.get());
        out.put_u16_le(length);
        out.put_slice(name);
        Ok(())
    }

    /// Decodes an opening. Also returns the bytes after it.
    ///
    /// # Errors
    /// [`CodecError::Field`] names the invalid field.
    pub fn decode(bytes: &[u8]) -> Result<(Self, &[u8]), CodecError> {
        let bad = |field| CodecError::Field { what: "hello", field };
        let (oldest, bytes) = bytes.split_first_chunk().ok_or(bad("oldest protocol"))?;
        let (newest, bytes) = bytes.split_first_chunk().ok_or(bad("newest protocol"))?;
        let (id, bytes) = bytes.split_first_chunk().ok_or(bad("node id"))?;
        let (length, bytes) = bytes.split_first_chunk().ok_or(bad("name length"))?;
        let length = usize::from(u16::from_le_bytes(*length));
        let (name, bytes) = bytes.split_at_checked(length).ok_or(bad("name"))?;
        let protocol =
            ProtocolRange { oldest: u16::from_le_bytes(*oldest), newest: u16::from_le_bytes(*newest) };
        let id = NodeId::new(u64::from_le_bytes(*id)).ok_or(bad("node id: 0"))?;
        let name = std::str::from_utf8(name).map_err(|_| bad("name: not UTF-8"))?.to_owned();
        Ok((Self { protocol, node: NodeLabel { id, name } }, bytes))
    }
}
