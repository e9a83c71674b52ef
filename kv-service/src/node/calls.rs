//! RPC between nodes, over the peer port. A *call* is a request and its response ([`Answer`]). Each is one frame, with
//! a small *head* and a payload, the *tail*. The limits of the client port do not apply.
//!
//! ```text
//! request  head: id | cluster of the caller (postcard) | head of the application    tail: of the application
//! answer   head: id | `Verdict` (postcard) | head of the application                tail: of the application
//! ```
//! From minor version 1 of the peer protocol on, each head ends with the CRC-32 of its tail (little-endian).
//!
//! Calls to a peer share a main stream. While it has a backlog, calls without a payload use a bypass stream. The
//! transport finds the peer and checks its id. The call id 0 is a ping, with which the caller detects a dead connection.
//! A ping can wait behind a large request, so the receiver sends [`PROGRESS`] while bytes keep arriving, and while it
//! is too busy to read. An idle stream gets pings too, so that it is replaced before a write needs it.
//!
//! A node that stops ends each stream with a [`GOODBYE`]. Its head is the id of the last request that the node has
//! started (8 bytes, little-endian), so the caller can repeat all later requests at another node.

mod caller;
pub(crate) mod forward;
mod server;
#[cfg(test)]
mod tests;
mod wire;

use bytes::Bytes;
use raft_core::types::{ClusterId, EntryId};
use serde::{Deserialize, Serialize};

pub(crate) use caller::{CallError, Calls, call_once};
pub(crate) use server::{Handler, Origin, Responder, Server};

const PING: u64 = 0;

/// The start of the last frame of a stream. Older releases ignore it, like any ping response.
const GOODBYE: AnswerStart = (PING, Verdict::Unknown);

/// The start of a frame that shows the caller that its bytes arrive. It is also the first frame of a peer's stream, where
/// it announces that the node accepts a bypass stream. Releases up to 0.1.4 take it for the response to a ping. They never
/// send it, and would close the main stream when a second one opens.
const PROGRESS: AnswerStart = (PING, Verdict::Done { committed: None });

/// A main stream has a backlog when more than this many payload bytes await a response. Sending them takes half a
/// second at 1 Mbit/s.
const MAIN_STREAM_BYTES: usize = 64 << 10;

/// A request or an answer of the application.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) head: Bytes,
    pub(crate) tail: Bytes,
}

/// The start of the head of a request.
type RequestStart = (u64, Option<ClusterId>);

/// The start of the head of an answer.
type AnswerStart = (u64, Verdict);

/// How a node has handled a request. The order of the variants is part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    /// The request has no effect. The caller can repeat it later, or at another node.
    Retry,
    /// The request may have an effect, but the node does not know its outcome.
    Unknown,
    /// The answer is final. `committed` is the entry that the node has appended and committed for the request.
    Done { committed: Option<EntryId> },
}

/// The answer to a call.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    pub(crate) verdict: Verdict,
    pub(crate) message: Message,
}
