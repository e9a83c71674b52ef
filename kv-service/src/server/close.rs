//! Closes a connection without losing its last bytes.

use raft_net::connector::BoxStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Closes the node's side of the stream, and discards input until the client closes the other side. The kernel resets a
/// connection that is closed with unread input, so the client could otherwise miss the last bytes sent, such as the
/// reason why it was refused.
pub(super) async fn close_gracefully(mut stream: BoxStream) {
    let mut ignored = vec![0; 4096];
    if stream.shutdown().await.is_ok() {
        while matches!(stream.read(&mut ignored).await, Ok(1..)) {}
    }
}
