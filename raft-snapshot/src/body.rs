//! Turns the verified pages of a file into the bytes that the state machine wrote.
//!
//! Invariant (bounded): no buffer depends on the size that a file claims, and the body never yields more than that size.

use std::io;

use raft_core::fs::File;
use zstd::stream::raw::{Decoder, Operation};

use crate::compression;
use crate::extent::Extent;
use crate::file_error::Flaw;
use crate::format::{Encoding, check};
use crate::scan::Scan;

/// The most bytes that one call decompresses.
const OUTPUT_BYTES: usize = 1 << 20;

/// One pass over the body of a file, in any encoding.
pub(crate) struct Body<F> {
    pub(crate) scan: Scan<F>,
    decompressor: Option<Decompressor>,
}

impl<F: File> Body<F> {
    pub(crate) fn new(scan: Scan<F>) -> Result<Self, Flaw> {
        let decompressor = match scan.encoding() {
            Encoding::Plain => None,
            Encoding::Zstd => Some(Decompressor::new()?),
        };
        Ok(Self { scan, decompressor })
    }

    /// Like [`Scan::read_next`], but decompresses.
    pub(crate) fn read_next(&mut self, extent: &mut Extent) -> Result<(), Flaw> {
        match &mut self.decompressor {
            None => self.scan.read_next(extent),
            Some(decompressor) => decompressor.read_next(&mut self.scan, extent),
        }
    }
}

struct Decompressor {
    /// `None` after an error, which leaves a decoder unusable.
    decoder: Option<Decoder<'static>>,
    input: Extent,
    output_bytes: u64,
    has_ended: bool,
}

impl Decompressor {
    fn new() -> Result<Self, Flaw> {
        let decoder = compression::decoder().map_err(|source| Flaw::Read { offset: 0, length: 0, source })?;
        Ok(Self { decoder: Some(decoder), input: Extent::default(), output_bytes: 0, has_ended: false })
    }

    fn read_next(&mut self, scan: &mut Scan<impl File>, extent: &mut Extent) -> Result<(), Flaw> {
        let buffer = extent.reset(OUTPUT_BYTES);
        let mut filled = 0;
        while filled < buffer.len() && !self.has_ended {
            if self.input.is_empty() {
                // The caller gets the intact data first, in case the next page is corrupt.
                if filled > 0 {
                    break;
                }
                scan.read_next(&mut self.input)?;
            }
            filled += self.decode(&mut buffer[filled..])?;
        }
        self.output_bytes += filled as u64;
        if filled == 0 || self.output_bytes > scan.body_bytes() {
            check("uncompressed body length", scan.trailer_offset(), scan.body_bytes(), self.output_bytes)?;
        }
        if filled == 0 {
            return self.check_end(scan);
        }
        extent.push(0..filled);
        Ok(())
    }

    /// Returns the number of bytes written to `out`. Empty input means that the file has ended.
    fn decode(&mut self, out: &mut [u8]) -> Result<usize, Flaw> {
        let mut decoder = self.decoder.take().ok_or_else(|| invalid("an earlier read has failed"))?;
        let status = decoder.run_on_buffers(self.input.peek(), out);
        let status = status.map_err(|source| Flaw::Compression { source })?;
        self.input.consume(status.bytes_read);
        self.has_ended = status.remaining == 0;
        if status.bytes_read == 0 && status.bytes_written == 0 && !self.has_ended {
            return Err(invalid("the frame is truncated"));
        }
        self.decoder = Some(decoder);
        Ok(status.bytes_written)
    }

    /// Takes the scan to the end of the file, where it verifies the digest.
    fn check_end(&mut self, scan: &mut Scan<impl File>) -> Result<(), Flaw> {
        if self.input.is_empty() {
            scan.read_next(&mut self.input)?;
        }
        if self.input.is_empty() { Ok(()) } else { Err(invalid("other bytes follow the frame")) }
    }
}

fn invalid(reason: &'static str) -> Flaw {
    Flaw::Compression { source: io::Error::other(reason) }
}
