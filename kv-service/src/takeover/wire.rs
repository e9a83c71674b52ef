//! The frames that members exchange on their peer ports during a takeover.
//!
//! ```text
//! connection   preamble | frames, in both directions
//! frame        length u32 | CRC-32 u32 | bytes      (little-endian)
//! ```
//! A message is a single JSON frame. A state transfer is a store snapshot split into frames and terminated by an empty
//! frame.

use std::io::{self, ErrorKind, Read, Write};
use std::time::Duration;

use bytes::{Buf, Bytes};
use raft_net::connector::BoxStream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio::time::timeout;

/// Ends with a newline so that etcd's HTTP server rejects the connection immediately.
const PREAMBLE: &[u8; 15] = b"kvd-takeover-1\n";

pub(super) const MAX_FRAME_BYTES: usize = 256 << 10;

const FRAME_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends the first message of a connection.
pub(super) async fn send_first(stream: &mut BoxStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(PREAMBLE).await?;
    write_frame(stream, &serde_json::to_vec(message)?).await
}

/// Receives the first message of a connection.
pub(super) async fn receive_first<T: DeserializeOwned>(stream: &mut BoxStream) -> io::Result<T> {
    let mut preamble = [0; PREAMBLE.len()];
    stream.read_exact(&mut preamble).await?;
    if preamble != *PREAMBLE {
        return Err(ErrorKind::Unsupported.into());
    }
    Ok(serde_json::from_slice(&read_frame(stream).await?)?)
}

async fn write_frame(stream: &mut BoxStream, bytes: &[u8]) -> io::Result<()> {
    let head = [bytes.len() as u32, crc32fast::hash(bytes)].map(u32::to_le_bytes);
    stream.write_all(&[head.as_flattened(), bytes].concat()).await?;
    stream.flush().await
}

async fn read_frame(stream: &mut BoxStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u32_le().await? as usize;
    let checksum = stream.read_u32_le().await?;
    if length > MAX_FRAME_BYTES {
        return Err(io::Error::new(ErrorKind::InvalidData, "a frame is too long"));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    if crc32fast::hash(&bytes) != checksum {
        return Err(io::Error::new(ErrorKind::InvalidData, "a frame does not match its checksum"));
    }
    Ok(bytes)
}

/// A blocking adapter for sending or receiving a snapshot from a thread outside the async runtime.
pub(super) struct StateStream {
    stream: BoxStream,
    runtime: Handle,
    received: Bytes,
    has_ended: bool,
}

impl StateStream {
    pub(super) fn new(stream: BoxStream) -> Self {
        Self { stream, runtime: Handle::current(), received: Bytes::new(), has_ended: false }
    }

    pub(super) fn finish(&mut self) -> io::Result<()> {
        self.send(&[])
    }

    fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.runtime.block_on(async { timeout(FRAME_TIMEOUT, write_frame(&mut self.stream, bytes)).await })?
    }
}

impl Write for StateStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(MAX_FRAME_BYTES);
        if length > 0 {
            self.send(&bytes[..length])?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for StateStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.received.is_empty() && !self.has_ended {
            let frame = async { timeout(FRAME_TIMEOUT, read_frame(&mut self.stream)).await };
            self.received = self.runtime.block_on(frame)??.into();
            self.has_ended = self.received.is_empty();
        }
        let length = buffer.len().min(self.received.len());
        self.received.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}
