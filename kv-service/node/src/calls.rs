//! RPC between nodes, over the peer port. A *call* is a request and its response ([`CallResponse`]). Each is one frame, with
//! a small *head* and a payload, the *tail*. The limits of the client port do not apply.
//!
//! ```text
//! request  head: id | cluster of the caller (postcard) | head of the application    tail: of the application
//! answer   head: id | `Verdict` (postcard) | head of the application                tail: of the application
//! ```
//! Each head ends with the CRC-32 of its tail (little-endian).
//!
//! Calls to a peer share a main stream. While that stream is backlogged, calls without a payload use a separate bypass
//! stream. The transport locates the peer and verifies its id. Callers detect dead connections with pings (call id 0),
//! even on idle streams, so that a dead stream is replaced before a write needs it. Because a ping can queue behind a
//! large request, the receiver sends `PROGRESS` frames while it is receiving data or is too busy to read.
//!
//! On shutdown, a node ends each stream with a `GOODBYE` frame whose head holds the id of the last request it started
//! (8 bytes, little-endian). The caller can safely retry all later requests on another node.

mod caller;
pub mod forward;
mod server;
#[cfg(test)]
mod tests;
mod wire;

use bytes::Bytes;
use raft_core::types::{ClusterId, EntryId};
use serde::{Deserialize, Serialize};

pub(crate) use caller::CallError;
pub use caller::{Calls, call_once};
pub use server::{Handler, Origin, Responder, Server};

const PING: u64 = 0;

/// Marks the last frame of a stream.
const GOODBYE: ResponsePrefix = (PING, Verdict::Unknown);

/// Marks a keepalive frame, which tells the caller that its data is arriving.
const PROGRESS: ResponsePrefix = (PING, Verdict::Done { committed: None });

/// A main stream has a backlog when more than this many payload bytes await a response. Sending them takes half a
/// second at 1 Mbit/s.
const BACKLOG_THRESHOLD_BYTES: usize = 64 << 10;

/// An application-level request or response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    pub head: Bytes,
    pub tail: Bytes,
}

/// The prefix of a request's head: the call id and the caller's cluster.
type RequestPrefix = (u64, Option<ClusterId>);

/// The prefix of a response's head: the call id and the verdict.
type ResponsePrefix = (u64, Verdict);

/// The outcome of a request. The variant order is part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The request had no effect. The caller can retry it later or on another node.
    Retry,
    /// The request may or may not have taken effect.
    Unknown,
    /// The response is final. `committed` is the log entry committed for the request, if any.
    Done { committed: Option<EntryId> },
}

#[derive(Clone, Debug)]
pub struct CallResponse {
    pub verdict: Verdict,
    pub message: Message,
}
