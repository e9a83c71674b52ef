//! Closes a connection without losing its last bytes.

use raft_net::connector::BoxStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Closes the node's side of the stream, and waits until the client closes the other side. Without
/// this wait, the kernel would reset a connection with unread bytes, and the client might not
/// receive the reason for the refusal.
pub(super) async fn close_gracefully(mut stream: BoxStream) {
    let mut ignored = vec![0; 4096];
    if stream.shutdown().await.is_ok() {
        while matches!(stream.read(&mut ignored).await, Ok(1..)) {}
    }
}
