//! The client protocol: the messages between a client and a node. Each message is sent in one frame. The
//! *head* of the frame is the encoded message. The *tail* is a raw payload, such as a command or a value.

mod certificates;
mod durations;
mod hello;
mod lease;
mod membership;
mod problem;
mod reply;
mod request;
mod stamp;
mod status;
#[cfg(test)]
mod tests;
mod watch;

use std::time::Duration;

use raft_net::preamble::{PREAMBLE_BYTES, Preamble};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use certificates::{Certificates, SignedCertificate};
pub use durations::Durations;
pub use hello::{ClientHello, Credentials, HelloRefusal, ProtocolRange, ServerHello, Welcome};
pub use lease::LeaseStatus;
pub use membership::{ChangeRefusal, MemberChange, MoveRefusal, WishedMember, WishedRole};
pub use problem::{NodeProblem, Severity};
pub use reply::{Answer, BadRequest, Leader, Member, Reason, Refusal, Reply};
pub use request::{Body, Consistency, Request};
pub use stamp::{Stamp, TimeError, TimedRevision, Trigger};
pub use status::{
    DiskStatus, LogStatus, MemberRole, MemberStatus, NodeStatus, Role, StateHash, StoreStatus, times,
};
pub use watch::WatchQuery;

/// The magic bytes that each side sends first on a connection. They let a node tell this protocol
/// from the others on the same port. They also let a client check that it has reached a node.
pub const PREAMBLE: [u8; PREAMBLE_BYTES] = Preamble::Client.bytes();

/// The keepalive interval: while requests are outstanding, a node sends a frame at least this
/// often. If no reply is ready, the node sends an empty frame.
pub const SIGN_OF_LIFE: Duration = Duration::from_millis(150);

/// The head of a frame is invalid. The connection must be closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HeadError {
    /// The bytes cannot be decoded.
    #[error("frame head of {length} bytes is not a {expected}")]
    Undecodable {
        /// The name of the expected type.
        expected: &'static str,
        /// The length of the head in bytes.
        length: usize,
    },
    /// The head continues after the end of the message.
    #[error("frame head has {found} trailing bytes after the {expected}")]
    TrailingBytes {
        /// The name of the expected type.
        expected: &'static str,
        /// The number of additional bytes.
        found: usize,
    },
}

/// Encodes a message as the head of a frame.
#[must_use]
pub fn encode_head<T: Serialize>(message: &T) -> Vec<u8> {
    postcard::to_vec(message).expect("serializing to memory cannot fail")
}

/// Decodes the head of a frame.
///
/// # Errors
/// [`HeadError`]: the bytes are not a message of this type.
pub fn decode_head<T: DeserializeOwned>(head: &[u8]) -> Result<T, HeadError> {
    let expected = std::any::type_name::<T>().rsplit("::").next().unwrap_or_default();
    match postcard::take_from_bytes(head) {
        Ok((message, [])) => Ok(message),
        Ok((_, rest)) => Err(HeadError::TrailingBytes { expected, found: rest.len() }),
        Err(_) => Err(HeadError::Undecodable { expected, length: head.len() }),
    }
}
