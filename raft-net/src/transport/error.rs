//! Errors of a connection.

use std::io;
use std::time::Duration;

use crate::frame::FrameError;
use crate::preamble::PreambleError;
use crate::transport::codec::CodecError;
use crate::transport::handshake::{NodeLabel, Refused};

/// Why a connection failed or ended. The connection is closed, and no other connection is affected. The side
/// that opened the failed connection reconnects.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectionError {
    /// Nothing is reachable at the address, or its host name cannot be resolved.
    #[error("cannot connect to {address}: {source}")]
    Connect {
        /// The address.
        address: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// The handshake took longer than the timeout.
    #[error("no handshake within {0:?}: the peer is hung, is unreachable, or speaks another protocol")]
    HandshakeTimeout(Duration),
    /// The connection made no progress for too long while data was expected or waiting to be sent.
    #[error("no progress for {0:?}: the peer is hung or unreachable")]
    Stalled(Duration),
    /// The peer closed the connection between two frames.
    #[error("the peer closed the connection")]
    Closed,
    /// This node closed the connection, because a newer connection replaced it or the peer was removed.
    #[error(
        "this node closed the connection: a newer connection replaced it, or the peer is no longer a member"
    )]
    Superseded,
    /// This node closed the connection because too many handshakes were pending, and this one was the oldest.
    #[error(
        "this node closed the connection: too many connections are waiting for a handshake (the limit is \
         {allowed}); find out which programs connect to this port"
    )]
    TooManyHandshakes {
        /// Maximum number of pending handshakes.
        allowed: usize,
    },
    /// The local node has stopped and closed the channel for transport events.
    #[error("connection closed because this node stopped")]
    NodeStopped,
    /// The peer sent something that is not allowed at this point.
    #[error("the peer sent an unexpected {found} (expected {expected})")]
    Unexpected {
        /// What the peer sent.
        found: &'static str,
        /// What was allowed.
        expected: &'static str,
    },
    /// The operating system reported an error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The peer uses another protocol.
    #[error(transparent)]
    Preamble(#[from] PreambleError),
    /// The received bytes are not a frame.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The received frame is not a message.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// The peer's release is too old for a rolling upgrade.
    #[error(
        "{0} runs release 0.1.5 or older: upgrade all nodes to 0.1.9 first, then to 0.1.10, or stop them all and \
         restart them with this release"
    )]
    OldRelease(NodeLabel),
    /// One side refused the connection.
    #[error(transparent)]
    Refused(#[from] Box<Refused>),
}

impl ConnectionError {
    /// Whether the peer closed the connection or its process exited. With TLS, an exit appears as `UnexpectedEof`, or as
    /// a connect error if it happens during the TLS handshake.
    pub(crate) fn is_closed_by_peer(&self) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        match self {
            Self::Closed | Self::Frame(FrameError::Truncated { .. }) => true,
            Self::Io(error) | Self::Connect { source: error, .. } => {
                matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof)
            }
            _ => false,
        }
    }

    /// Whether this node or its kernel has given up waiting for the peer.
    pub(crate) fn is_timeout(&self) -> bool {
        match self {
            Self::HandshakeTimeout(_) | Self::Stalled(_) => true,
            Self::Io(error) | Self::Connect { source: error, .. } => error.kind() == io::ErrorKind::TimedOut,
            _ => false,
        }
    }

    pub(crate) fn is_connection_refused(&self) -> bool {
        matches!(self, Self::Connect { source, .. } if source.kind() == io::ErrorKind::ConnectionRefused)
    }
}
