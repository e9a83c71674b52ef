//! A TCP connection with several owners. It stays open after a time limit has cancelled its writer.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::yield_now;
use tokio::time::timeout;

/// A client that hoards stops sending when the node has accepted nothing for this time.
pub(super) const STALL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Socket(Arc<TcpStream>);

impl Socket {
    pub(super) async fn connect(address: &str) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        // Thousands of closed connections in TIME_WAIT would use up the local ports.
        stream.set_zero_linger()?;
        Ok(Self(Arc::new(stream)))
    }

    /// Reads between 1 and `most` bytes. The end of the connection is an error.
    pub(super) async fn read(&self, most: usize) -> io::Result<Vec<u8>> {
        // A connection that always has data must not starve the others, or its own time limit.
        yield_now().await;
        loop {
            self.0.readable().await?;
            let mut bytes = Vec::with_capacity(most);
            match self.0.try_read_buf(&mut bytes) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result.map(|_| bytes),
            }
        }
    }

    /// Writes some of `bytes`, and returns their number.
    pub(super) async fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            self.0.writable().await?;
            match self.0.try_write(bytes) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
        }
    }

    /// Writes all bytes. Fails if the node accepts none for [`STALL`].
    pub(super) async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            bytes = &bytes[timeout(STALL, self.write(bytes)).await??..];
        }
        Ok(())
    }
}
