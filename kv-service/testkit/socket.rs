//! A TCP connection with several owners. It stays open after a time limit has cancelled its writer.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::task::yield_now;
use tokio::time::timeout;

/// A client that hoards stops sending when the node has accepted nothing for this time.
pub(super) const STALL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Socket(Arc<TcpStream>);

impl Socket {
    pub(super) async fn connect(address: &str) -> io::Result<Self> {
        let explain = |error| io::Error::other(format!("cannot connect to {address}: {error}"));
        let stream = TcpStream::connect(address).await.map_err(explain)?;
        stream.set_nodelay(true)?;
        Ok(Self(Arc::new(stream)))
    }

    /// Opens a connection that ends with a reset. Thousands of connections in TIME_WAIT would use up the ports.
    pub(super) async fn without_linger(address: &str) -> io::Result<Self> {
        let socket = Self::connect(address).await?;
        socket.0.set_zero_linger()?;
        Ok(socket)
    }

    /// Reads at least 1 byte into the spare capacity of `buffer`. The end of the connection is an error.
    pub(super) async fn read_into(&self, buffer: &mut BytesMut) -> io::Result<()> {
        let before = buffer.len();
        while buffer.len() == before {
            poll_fn(|context| self.0.poll_read_ready(context)).await?;
            let read = self.0.try_io(Interest::READABLE, || match self.0.try_read_buf(buffer)? {
                0 => Err(io::Error::other("the node has closed the connection")),
                // A short read empties the socket. This error tells tokio so, which saves a system call.
                _ if buffer.len() < buffer.capacity() => Err(ErrorKind::WouldBlock.into()),
                length => Ok(length),
            });
            zero_if_blocked(read)?;
        }
        Ok(())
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

    pub(super) async fn writable(&self) -> io::Result<()> {
        self.0.writable().await
    }

    /// Writes the bytes that the socket accepts without waiting, and returns their number.
    pub(super) fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        zero_if_blocked(self.0.try_write(bytes))
    }

    /// Writes all bytes. Fails if the node accepts none for [`STALL`].
    pub(super) async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            timeout(STALL, self.writable()).await??;
            bytes = &bytes[self.try_write(bytes)?..];
        }
        Ok(())
    }
}

fn zero_if_blocked(result: io::Result<usize>) -> io::Result<usize> {
    result.or_else(|error| if error.kind() == ErrorKind::WouldBlock { Ok(0) } else { Err(error) })
}
