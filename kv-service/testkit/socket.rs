//! A shared TCP or TLS connection. A clone keeps it open after a timeout has cancelled the task that writes to it.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use kv_client::{BoxStream, Connector};
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::yield_now;
use tokio::time::timeout;

/// A write gives up when the node accepts no data for this long.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Socket(Arc<Mutex<BoxStream>>);

impl Socket {
    pub(super) async fn connect(connector: &dyn Connector, address: &str) -> io::Result<Self> {
        let stream = connector.connect(address).await.map_err(|error| cannot_connect(address, &error))?;
        Ok(Self(Arc::new(Mutex::new(stream))))
    }

    /// Opens a connection that ends with a reset. Thousands of connections in TIME_WAIT would use up the ports.
    pub(super) async fn connect_without_linger(address: &str) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await.map_err(|error| cannot_connect(address, &error))?;
        stream.set_nodelay(true)?;
        stream.set_zero_linger()?;
        Ok(Self(Arc::new(Mutex::new(Box::new(stream)))))
    }

    /// Reads at least 1 byte into the spare capacity of `buffer`. EOF is an error.
    pub(super) async fn read_into(&self, buffer: &mut BytesMut) -> io::Result<()> {
        poll_fn(|context| self.poll_read(context, buffer)).await
    }

    /// Reads between 1 and `max_bytes` bytes. EOF is an error.
    pub(super) async fn read(&self, max_bytes: usize) -> io::Result<Vec<u8>> {
        // A connection that always has data must not starve the others, or its own timeout.
        yield_now().await;
        poll_fn(|context| {
            // An idle connection holds no buffer.
            let mut bytes = Vec::with_capacity(max_bytes);
            self.poll_read(context, &mut bytes).map_ok(|()| bytes)
        })
        .await
    }

    /// Writes at least 1 byte, and returns the number. TLS may buffer the bytes until the next read or flush.
    pub(super) async fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        poll_fn(|context| Pin::new(&mut *self.stream()).poll_write(context, bytes)).await
    }

    /// Like [`Self::write`], but returns 0 instead of waiting.
    pub(super) fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match pin!(self.write(bytes)).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(written) => written,
            Poll::Pending => Ok(0),
        }
    }

    /// Writes all bytes. Fails if the node accepts none for [`STALL_TIMEOUT`].
    pub(super) async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let length = timeout(STALL_TIMEOUT, self.write(bytes)).await??;
            bytes = &bytes[length..];
        }
        timeout(STALL_TIMEOUT, self.flush()).await?
    }

    pub(super) async fn flush(&self) -> io::Result<()> {
        poll_fn(|context| Pin::new(&mut *self.stream()).poll_flush(context)).await
    }

    fn poll_read(&self, context: &mut Context<'_>, buffer: &mut impl BufMut) -> Poll<io::Result<()>> {
        let mut stream = self.stream();
        // The node cannot respond to a request that TLS still buffers.
        _ = Pin::new(&mut *stream).poll_flush(context)?;
        if ready!(pin!(stream.read_buf(buffer)).poll(context))? == 0 {
            let closed = io::Error::new(ErrorKind::UnexpectedEof, "the node closed the connection");
            return Poll::Ready(Err(closed));
        }
        Poll::Ready(Ok(()))
    }

    fn stream(&self) -> MutexGuard<'_, BoxStream> {
        self.0.lock().expect("no code panics with this lock")
    }
}

fn cannot_connect(address: &str, error: &io::Error) -> io::Error {
    io::Error::other(format!("cannot connect to {address}: {error}"))
}
