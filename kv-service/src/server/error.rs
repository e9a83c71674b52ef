//! The errors that end a client connection.

use std::io;
use std::time::Duration;

use kv_client::protocol::{HeadError, HelloRefusal, PREAMBLE};
use raft_net::frame::{FrameError, TooLong};
use raft_net::preamble::PreambleError;

/// Why a client connection ended. Other connections are not affected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum ConnectionError {
    #[error(
        "unknown protocol: the stream starts with \"{}\", which is neither the native client protocol (\"{}\") \
         nor HTTP. Check that the client connects to the right port",
        .found.escape_ascii(), PREAMBLE.escape_ascii()
    )]
    UnknownProtocol { found: [u8; PREAMBLE.len()] },
    #[error(transparent)]
    UnsupportedVersion(#[from] PreambleError),
    #[error("the client sent no handshake within {0:?}")]
    HandshakeTimeout(Duration),
    #[error("the client disconnected during the handshake")]
    Disconnected,
    /// The client was refused, and has received the reason.
    #[error("refused: {0}")]
    Refused(#[from] HelloRefusal),
    /// The connection has stalled in the middle of a frame.
    #[error("no progress for {0:?}: the client is hung or unreachable")]
    Stalled(Duration),
    /// The client sends its request so slowly that it would hold its reserved memory for too long.
    #[error(
        "a request was still incomplete {0:?} after its first bytes arrived: the client or its network is too \
         slow"
    )]
    TooSlow(Duration),
    /// The head of a frame is not a valid message.
    #[error(transparent)]
    Head(#[from] HeadError),
    /// The bytes are not a valid frame.
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("cannot send a response: {0}")]
    ResponseTooLong(#[from] TooLong),
    /// A response was too long for a frame, so the client would never receive it.
    #[error("a response exceeded the protocol's size limit")]
    ResponseDropped,
    #[error(
        "the connection was evicted to free memory. If the client leaves responses unread, requests incomplete \
         or many streams open, fix the client. Otherwise raise --request-memory or give the node more memory"
    )]
    Evicted,
    #[error("watch rejected: the node has no memory for more client connections")]
    NoMemory,
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl ConnectionError {
    /// Whether the error is logged as a warning, because it indicates a misconfigured client or a bug.
    pub(crate) fn needs_warning(&self) -> bool {
        match self {
            // A truncated frame is normal when a client crashes, so it needs no warning.
            Self::Frame(FrameError::Truncated { .. }) => false,
            // The server logs one aggregate warning for these connections.
            Self::NoMemory => false,
            // The listener logs a refused certificate.
            Self::Io(_) => false,
            Self::HandshakeTimeout(_)
            | Self::Disconnected
            | Self::Stalled(_)
            | Self::TooSlow(_)
            | Self::Http(_) => false,
            Self::UnknownProtocol { .. }
            | Self::UnsupportedVersion(_)
            | Self::Refused(_)
            | Self::Head(_)
            | Self::Frame(_)
            | Self::ResponseTooLong(_)
            | Self::Evicted
            | Self::ResponseDropped => true,
        }
    }
}
