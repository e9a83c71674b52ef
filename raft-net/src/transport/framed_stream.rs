//! Reads and writes frames on a byte stream, with buffers, length limits and stall timeouts.

use std::future::Future;
use std::io;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::connector::BoxStream;
use crate::frame::{Frame, FrameDecoder, FrameLimits, WriteBuffer};
use crate::preamble::{PREAMBLE_BYTES, Preamble};
use crate::transport::codec::{CodecError, Encoder};
use crate::transport::error::ConnectionError;

/// Size of one read, in bytes. One read can return many small frames.
const READ_BYTES: usize = 64 * 1024;

/// A connection owned by a single task. Its async methods are cancel-safe.
pub(crate) struct FramedStream {
    stream: BoxStream,
    decoder: FrameDecoder,
    inbox: BytesMut,
    outbox: WriteBuffer,
    encoder: Encoder,
    stall_timeout: Duration,
    bytes_sent: u64,
}

impl FramedStream {
    /// Creates the stream. Writes and [`expect_frame`](Self::expect_frame) fail if they make no progress for
    /// `stall_timeout`.
    pub(crate) fn new(stream: BoxStream, limits: FrameLimits, stall_timeout: Duration) -> Self {
        Self {
            stream,
            decoder: FrameDecoder::new(limits),
            inbox: BytesMut::new(),
            outbox: WriteBuffer::new(limits),
            encoder: Encoder::default(),
            stall_timeout,
            bytes_sent: 0,
        }
    }

    /// Returns the byte stream after a handshake. Fails if the peer has already sent further bytes.
    pub(crate) fn into_stream(self) -> Result<BoxStream, ConnectionError> {
        let early =
            ConnectionError::Unexpected { found: "byte", expected: "no data until the handshake finishes" };
        self.inbox.is_empty().then_some(self.stream).ok_or(early)
    }

    /// Replaces the frame limits. A connection starts with low limits. Call this to raise them once the
    /// handshake has identified the peer.
    pub(crate) fn set_limits(&mut self, limits: FrameLimits) {
        self.decoder.set_limits(limits);
        self.outbox.set_limits(limits);
    }

    /// Queues the frames that `encode` writes. [`flush`](Self::flush) sends them.
    pub(crate) fn push(
        &mut self,
        encode: impl FnOnce(&mut Encoder, &mut WriteBuffer) -> Result<(), CodecError>,
    ) -> Result<(), CodecError> {
        encode(&mut self.encoder, &mut self.outbox)
    }

    /// Queues the preamble: the first bytes on a connection, which identify the protocol.
    pub(crate) fn push_preamble(&mut self, preamble: Preamble) {
        self.outbox.push_raw(&preamble.bytes());
    }

    /// Writes everything that is queued, with as few system calls as possible. Returns the number of bytes
    /// written.
    pub(crate) async fn flush(&mut self) -> Result<usize, ConnectionError> {
        let bytes = self.outbox.remaining();
        while self.outbox.has_remaining() {
            let write = self.stream.write_buf(&mut self.outbox);
            let written = with_timeout(self.stall_timeout, write).await?;
            if written == 0 {
                return Err(io::Error::from(io::ErrorKind::WriteZero).into());
            }
            self.bytes_sent += written as u64;
        }
        with_timeout(self.stall_timeout, self.stream.flush()).await?;
        Ok(bytes)
    }

    /// Whether all queued data has been written to the underlying stream.
    pub(crate) fn is_flushed(&self) -> bool {
        !self.outbox.has_remaining()
    }

    /// Total bytes written to the underlying stream, including the preamble.
    pub(crate) const fn bytes_sent(&self) -> u64 {
        self.bytes_sent
    }

    /// Total bytes received, including the preamble.
    pub(crate) fn bytes_received(&self) -> u64 {
        self.decoder.offset() + self.inbox.len() as u64
    }

    pub(crate) async fn read_preamble(&mut self, expected: Preamble) -> Result<(), ConnectionError> {
        loop {
            if let Some(&found) = self.inbox.first_chunk::<PREAMBLE_BYTES>() {
                self.inbox.advance(PREAMBLE_BYTES);
                return Ok(expected.check(found)?);
            }
            if self.read_some().await? == 0 {
                return Err(ConnectionError::Closed);
            }
        }
    }

    /// Waits for the next frame without a timeout. Cancel-safe.
    pub(crate) async fn next_frame(&mut self) -> Result<Frame, ConnectionError> {
        self.read_frame(None).await
    }

    /// Waits for the next frame. Fails if no byte arrives within the stall timeout. Cancel-safe.
    pub(crate) async fn expect_frame(&mut self) -> Result<Frame, ConnectionError> {
        self.read_frame(Some(self.stall_timeout)).await
    }

    /// The number of bytes received but not yet returned in a frame.
    pub(crate) fn buffered(&self) -> usize {
        self.inbox.len()
    }

    async fn read_frame(&mut self, stall_timeout: Option<Duration>) -> Result<Frame, ConnectionError> {
        loop {
            if let Some(frame) = self.decoder.decode(&mut self.inbox)? {
                return Ok(frame);
            }
            let read = match stall_timeout {
                Some(limit) => with_timeout(limit, self.read_some()).await?,
                None => self.read_some().await?,
            };
            if read == 0 {
                self.decoder.finish(&self.inbox)?;
                return Err(ConnectionError::Closed);
            }
        }
    }

    /// Waits until the connection ends. The peer must not send anything on it. Cancel-safe.
    pub(crate) async fn ended(&mut self) -> ConnectionError {
        let unexpected = ConnectionError::Unexpected {
            found: "byte",
            expected: "no data from the peer on this one-way connection",
        };
        if !self.inbox.is_empty() {
            return unexpected;
        }
        match self.read_some().await {
            Ok(0) => ConnectionError::Closed,
            Ok(_) => unexpected,
            Err(error) => error.into(),
        }
    }

    /// Reads to the end of the stream and discards the bytes.
    pub(crate) async fn drain(&mut self) {
        self.inbox.clear();
        while matches!(self.read_some().await, Ok(1..)) {
            self.inbox.clear();
        }
    }

    async fn read_some(&mut self) -> io::Result<usize> {
        if self.inbox.capacity() == self.inbox.len() {
            self.inbox.reserve(READ_BYTES);
        }
        self.stream.read_buf(&mut self.inbox).await
    }
}

async fn with_timeout<T>(
    limit: Duration,
    progress: impl Future<Output = io::Result<T>>,
) -> Result<T, ConnectionError> {
    match timeout(limit, progress).await {
        Ok(done) => Ok(done?),
        Err(_elapsed) => Err(ConnectionError::Stalled(limit)),
    }
}
