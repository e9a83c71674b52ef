//! Splits a read buffer into frames.

use bytes::{Buf, BytesMut};

use super::{Frame, FrameError, FrameLimits, HEADER_BYTES, checksum};
use crate::preamble::PREAMBLE_BYTES;

/// Removes frames from the start of a read buffer. The decoder itself stores no bytes.
#[derive(Clone, Debug)]
pub struct FrameDecoder {
    limits: FrameLimits,
    offset: u64,
    head_checked: bool,
}

impl FrameDecoder {
    /// Creates a decoder for the bytes after the stream's preamble.
    #[must_use]
    pub const fn new(limits: FrameLimits) -> Self {
        Self { limits, offset: PREAMBLE_BYTES as u64, head_checked: false }
    }

    /// Replaces the limits. They apply from the next call of [`decode`](Self::decode).
    pub const fn set_limits(&mut self, limits: FrameLimits) {
        self.limits = limits;
    }

    /// Offset of the next frame, in bytes from the start of the stream, preamble included.
    #[must_use]
    pub const fn offset(&self) -> u64 {
        self.offset
    }

    /// Removes the next complete frame from `buffer`. Returns `None` if more bytes are needed. Reserves
    /// memory for the rest of a frame only after verifying the CRC, which covers the frame's lengths.
    ///
    /// # Errors
    /// [`FrameError`]: the bytes are not a frame. Close the stream.
    pub fn decode(&mut self, buffer: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        let Some(&header) = buffer.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let [head, tail, expected] = [0, 4, 8].map(|at| u32_at(&header, at));
        let offset = self.offset;
        let too_long = |too_long| FrameError::TooLong { offset, too_long };
        self.limits.check(u64::from(head), u64::from(tail)).map_err(too_long)?;
        let (head, tail) = (head as usize, tail as usize);
        if !self.head_checked {
            let Some(bytes) = buffer.get(HEADER_BYTES..HEADER_BYTES + head) else { return Ok(None) };
            let found = checksum(&header[..8], bytes);
            if found != expected {
                return Err(FrameError::Checksum { offset, found, expected });
            }
            self.head_checked = true;
        }
        let length = HEADER_BYTES + head + tail;
        if buffer.len() < length {
            buffer.reserve(length - buffer.len());
            return Ok(None);
        }
        let mut frame = buffer.split_to(length).freeze();
        frame.advance(HEADER_BYTES);
        let head = frame.split_to(head);
        self.offset += length as u64;
        self.head_checked = false;
        Ok(Some(Frame { head, tail: frame }))
    }

    /// Checks that a stream did not end inside a frame. `rest` contains the bytes that are left in the read
    /// buffer.
    ///
    /// # Errors
    /// [`FrameError::Truncated`] if the stream ended inside a frame.
    pub const fn finish(&self, rest: &[u8]) -> Result<(), FrameError> {
        match rest.len() {
            0 => Ok(()),
            found => Err(FrameError::Truncated { offset: self.offset, found }),
        }
    }
}

fn u32_at(header: &[u8; HEADER_BYTES], at: usize) -> u32 {
    u32::from_le_bytes(*header[at..].first_chunk().expect("the header holds three numbers"))
}
