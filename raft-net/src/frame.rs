//! Splits a byte stream into frames, one for each message. This module does no I/O, limits every length, and
//! does not copy large payloads.
//!
//! ```text
//! head length u32 | tail length u32 | CRC-32 u32 | head | tail
//! ```
//! All numbers are little-endian. The CRC (IEEE) covers both lengths and the head. The head contains the
//! message header and the metadata of any entries. The tail contains payload bytes, which the CRC does not
//! cover. Log entries already have checksums, and other payloads need one in the head.
//!
//! [`WriteBuffer`] collects frames for vectored writes. [`FrameDecoder`] splits a read buffer into [`Frame`]s
//! that share its memory.
//!
//! Invariant (bounded-frame): the reader never waits for more bytes than [`FrameLimits`] allow, and never
//! reserves memory for more. The reader waits for a tail only after it has verified the CRC, which covers the
//! tail's length.

mod decoder;
#[cfg(test)]
mod tests;
mod write_buffer;

pub use decoder::FrameDecoder;
pub use write_buffer::WriteBuffer;

use std::fmt;

use bytes::Bytes;

/// Number of bytes before the head of a frame: two lengths and the CRC.
pub const HEADER_BYTES: usize = 12;

/// A frame that was read. Both parts share the memory of the read buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The message header and the metadata of any entries. The CRC has been verified.
    pub head: Bytes,
    /// Payload bytes. This module does not verify them.
    pub tail: Bytes,
}

impl Frame {
    /// Length of the whole frame in the stream, in bytes.
    #[must_use]
    pub const fn encoded_len(&self) -> usize {
        HEADER_BYTES + self.head.len() + self.tail.len()
    }
}

/// The longest frame that one side sends or accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameLimits {
    /// Maximum length of a head, in bytes (inclusive).
    pub head_bytes: u32,
    /// Maximum length of a tail, in bytes (inclusive).
    pub tail_bytes: u32,
}

impl FrameLimits {
    fn check(self, head: u64, tail: u64) -> Result<(), TooLong> {
        for (part, found, allowed) in
            [(FramePart::Head, head, self.head_bytes), (FramePart::Tail, tail, self.tail_bytes)]
        {
            if found > u64::from(allowed) {
                return Err(TooLong { part, found, allowed });
            }
        }
        Ok(())
    }
}

/// One of the two parts of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FramePart {
    /// The message header and the metadata of any entries.
    Head,
    /// Payload bytes.
    Tail,
}

impl fmt::Display for FramePart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Head => "head",
            Self::Tail => "tail",
        })
    }
}

/// A part of a frame is longer than the limits allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("frame {part} of {found} bytes exceeds the limit of {allowed} bytes")]
pub struct TooLong {
    /// The part that is too long.
    pub part: FramePart,
    /// Length of this part, in bytes.
    pub found: u64,
    /// Maximum length of this part, in bytes.
    pub allowed: u32,
}

/// The bytes are not a valid frame. The position of the next frame is unknown, so close the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// A length exceeds the limits. The peer uses another protocol, sends random bytes, or has higher limits.
    #[error("byte {offset} of the stream: {too_long}")]
    TooLong {
        /// Offset of the frame, in bytes from the start of the stream, preamble included.
        offset: u64,
        /// The part that is too long, its length, and the limit.
        too_long: TooLong,
    },
    /// The lengths or the head were changed during transmission.
    #[error("byte {offset} of the stream: frame crc is {found:#010x} (expected {expected:#010x})")]
    Checksum {
        /// Offset of the frame, in bytes from the start of the stream, preamble included.
        offset: u64,
        /// CRC of the bytes that arrived.
        found: u32,
        /// CRC that is stored in the frame.
        expected: u32,
    },
    /// The stream ended inside a frame.
    #[error("byte {offset} of the stream: the stream ends {found} bytes into a frame")]
    Truncated {
        /// Offset of the frame, in bytes from the start of the stream, preamble included.
        offset: u64,
        /// Number of bytes received from the incomplete frame.
        found: usize,
    },
}

/// The CRC of a frame covers both lengths, then the head.
fn checksum(lengths: &[u8], head: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(lengths);
    crc.update(head);
    crc.finalize()
}
