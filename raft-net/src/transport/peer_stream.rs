//! Byte streams for the application, over the peer port. An application uses them for traffic between nodes that
//! is not a Raft message, such as forwarded requests.

use std::fmt;

use crate::connector::BoxStream;
use crate::transport::error::ConnectionError;
use crate::transport::handshake::exchange::Dialed;
use crate::transport::handshake::{Hello, STREAMS_MIN_VERSION};

/// A byte stream to the application on another node. The node that opened the stream sends first.
///
/// As with a [greeting](crate::greet), the other node may belong to any cluster, so check its cluster id before trusting
/// it. The stream carries raw bytes, so the application's protocol needs its own checksums and pings.
#[non_exhaustive]
pub struct PeerStream {
    /// The identity and the addresses of the other node.
    pub peer: Hello,
    /// The stream.
    pub stream: BoxStream,
    /// The newest minor version of the peer protocol that both nodes support. Releases up to 0.1.5 support only version
    /// 0. Version 1 adds keepalives to the transport's own connections, and checksums to kv-service's requests.
    pub minor_version: u8,
}

impl PeerStream {
    /// Returns `None` if the other node's version is too old for streams.
    pub(super) fn from_dialed(
        Dialed { stream, answer: peer, minor_version, .. }: Dialed,
    ) -> Result<Option<Self>, ConnectionError> {
        if peer.opening.protocol.newest < STREAMS_MIN_VERSION {
            return Ok(None);
        }
        Ok(Some(Self { peer, stream: stream.into_stream()?, minor_version }))
    }
}

impl fmt::Debug for PeerStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerStream").field("peer", &self.peer).finish_non_exhaustive()
    }
}
