//! Byte streams for the application, over the peer port. An application uses them for traffic between nodes that
//! is not a Raft message, such as forwarded requests.

use std::fmt;
use std::time::Duration;

use crate::connector::{BoxStream, Connector};
use crate::transport::error::ConnectionError;
use crate::transport::handshake::exchange::{Dialed, Purpose, Timeouts, dial_for};
use crate::transport::handshake::{HAS_STREAMS, Hello, Lane, Local};

/// A byte stream to the application of another node. The node that has opened the stream sends first.
///
/// As with a [greeting](crate::greet), the other node can belong to any cluster. Check that before you trust it.
#[non_exhaustive]
pub struct PeerStream {
    /// The identity and the addresses of the other node.
    pub peer: Hello,
    /// The stream.
    pub stream: BoxStream,
}

/// Opens a stream to the node with the peer address `address`. That node receives it through
/// [`ExtraOptions::streams`](crate::ExtraOptions::streams). Returns `None` if its program is too old for streams.
///
/// # Errors
/// [`ConnectionError`]: no node answers within `timeout`, or the node runs an incompatible version.
pub async fn open_stream(
    connector: &dyn Connector,
    address: &str,
    local: &Local,
    timeout: Duration,
) -> Result<Option<PeerStream>, ConnectionError> {
    let (hello, timeouts) =
        (local.hello(Lane::Greeting, None), Timeouts { handshake: timeout, stall: timeout });
    let Dialed { stream, answer: peer, .. } =
        dial_for(Purpose::Stream, connector, address, &hello, timeouts).await?;
    if peer.opening.protocol.newest < HAS_STREAMS {
        return Ok(None);
    }
    Ok(Some(PeerStream { peer, stream: stream.into_stream()? }))
}

impl fmt::Debug for PeerStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerStream").field("peer", &self.peer).finish_non_exhaustive()
    }
}
