//! Byte streams for the application, over the peer port. An application uses them for traffic between nodes that
//! is not a Raft message, such as forwarded requests.

use std::fmt;

use crate::connector::BoxStream;
use crate::transport::error::ConnectionError;
use crate::transport::handshake::Hello;
use crate::transport::handshake::exchange::Dialed;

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
}

impl PeerStream {
    pub(super) fn from_dialed(dialed: Dialed) -> Result<Self, ConnectionError> {
        Ok(Self { peer: dialed.answer, stream: dialed.stream.into_stream()? })
    }
}

impl fmt::Debug for PeerStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerStream").field("peer", &self.peer).finish_non_exhaustive()
    }
}
