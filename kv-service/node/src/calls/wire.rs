//! Sends and receives peer RPC messages as checksummed frames on one full-duplex stream.

use std::error::Error;
use std::io;

use bytes::{Buf, BytesMut};
use raft_core::types::NodeId;
use raft_net::PeerStream;
use raft_net::connector::{BoxStream, write_some};
use raft_net::frame::{FrameDecoder, FrameLimits, WriteBuffer};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use super::Message;

/// Sized so that a request can hold the largest log entry, and a response the largest result.
pub(super) const REQUEST_LIMITS: FrameLimits = FrameLimits { head_bytes: 1 << 20, tail_bytes: 64 << 20 };
pub(super) const RESPONSE_LIMITS: FrameLimits = FrameLimits { head_bytes: 1 << 20, tail_bytes: 512 << 20 };

/// The minimum free space in the read buffer before each read.
const READ_BYTES: usize = 16 << 10;

/// A [`Wire`] is full once this many bytes are queued for writing.
const FULL_BYTES: usize = 128 << 10;

/// Why [`Wire::transfer`] returned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Transferred {
    Received,
    /// The wire is no longer full.
    Drained,
}

pub(super) struct Wire {
    reader: ReadHalf<BoxStream>,
    writer: WriteHalf<BoxStream>,
    decoder: FrameDecoder,
    inbox: BytesMut,
    outbox: WriteBuffer,
    is_writing: bool,
}

impl Wire {
    pub(super) fn new(stream: PeerStream, incoming: FrameLimits, outgoing: FrameLimits) -> Self {
        let (reader, writer) = tokio::io::split(stream.stream);
        let (decoder, outbox) = (FrameDecoder::new(incoming), WriteBuffer::new(outgoing));
        Self { reader, writer, decoder, inbox: BytesMut::new(), outbox, is_writing: false }
    }

    /// Queues a frame, which [`transfer`](Self::transfer) sends.
    pub(super) fn push(&mut self, prefix: &impl Serialize, message: &Message) -> io::Result<()> {
        let mut head = postcard::to_vec(prefix).map_err(io::Error::other)?;
        head.extend_from_slice(&message.head);
        head.extend_from_slice(&crc32fast::hash(&message.tail).to_le_bytes());
        self.is_writing = true;
        self.outbox.push(&head, [&message.tail]).map_err(io::Error::other)
    }

    pub(super) fn is_full(&self) -> bool {
        self.outbox.remaining() >= FULL_BYTES
    }

    /// Sends queued frames until data arrives or a full write buffer drains. Cancel-safe.
    pub(super) async fn transfer(&mut self) -> io::Result<Transferred> {
        let was_full = self.is_full();
        loop {
            self.inbox.reserve(READ_BYTES);
            tokio::select! {
                biased;
                written = write_some(&mut self.writer, &mut self.outbox), if self.is_writing => {
                    // Ignore write errors. The read side reports the failure after delivering any responses that already
                    // arrived.
                    self.is_writing = written.unwrap_or(false);
                    if was_full && !self.is_full() {
                        return Ok(Transferred::Drained);
                    }
                }
                read = self.reader.read_buf(&mut self.inbox) => {
                    if read? == 0 {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                    return Ok(Transferred::Received);
                }
            }
        }
    }

    /// Sends the queued frames without reading. Cancel-safe.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        while write_some(&mut self.writer, &mut self.outbox).await? {}
        Ok(())
    }

    /// Sends the queued frames, and waits until the other node closes the stream. A close with unread bytes would reset
    /// the connection, and could lose those frames.
    pub(super) async fn finish(mut self) -> io::Result<()> {
        self.flush().await?;
        self.writer.shutdown().await?;
        tokio::io::copy(&mut self.reader, &mut tokio::io::sink()).await.map(drop)
    }

    /// Returns the next fully received frame, if any.
    pub(super) fn pop<S: DeserializeOwned>(&mut self) -> io::Result<Option<(S, Message)>> {
        let Some(frame) = self.decoder.decode(&mut self.inbox).map_err(corrupt)? else {
            return Ok(None);
        };
        if self.inbox.is_empty() && frame.tail.len() > READ_BYTES {
            // Replace the buffer so that it does not keep the large frame's allocation alive.
            self.inbox = BytesMut::new();
        }
        let head = strip_checksum(&frame.head, &frame.tail)?;
        let (prefix, head) =
            postcard::take_from_bytes(head).map_err(|_| io::Error::other("the frame head is invalid"))?;
        Ok(Some((prefix, Message { head: frame.head.slice_ref(head), tail: frame.tail })))
    }
}

/// Verifies the checksum at the end of `head`, and returns the bytes before it.
fn strip_checksum<'a>(head: &'a [u8], tail: &[u8]) -> io::Result<&'a [u8]> {
    match head.split_last_chunk() {
        Some((rest, checksum)) if u32::from_le_bytes(*checksum) == crc32fast::hash(tail) => Ok(rest),
        _ => Err(corrupt("a payload does not match its checksum")),
    }
}

fn corrupt(error: impl Into<Box<dyn Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Logs a stream failure. Only corruption merits a warning, because the transport already reports unreachable peers.
pub(super) fn log_failure(peer: NodeId, error: &io::Error) {
    if error.kind() == io::ErrorKind::InvalidData {
        tracing::warn!(%peer, %error, "discarded corrupt data from a peer; check the network between the members");
    } else {
        tracing::debug!(%peer, %error, "a peer request stream ended");
    }
}
