//! Streams one zstd frame of a known uncompressed length, for the objects of a continuous backup.

use std::io::{self, BufRead, ErrorKind, Read, Write};

use zstd::stream::raw::{DParameter, Decoder, Operation};

const LEVEL: i32 = 3;

/// The window is 2 MiB. This is part of the format, because a reader refuses a frame that needs more memory.
const WINDOW_LOG: u32 = 21;

/// Compresses what `write` writes, which must be `length` bytes.
pub(super) fn compress(
    out: impl Write,
    length: u64,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut encoder = zstd::Encoder::new(out, LEVEL)?;
    encoder.window_log(WINDOW_LOG)?;
    encoder.set_pledged_src_size(Some(length))?;
    write(&mut encoder)?;
    encoder.finish().map(drop)
}

/// Reads a frame, and never decodes more than its stated length. A bad frame fails with `InvalidData`. Errors of the
/// input keep their kind, so that an unavailable target is not mistaken for corruption.
pub(super) struct Decompressor<R> {
    input: R,
    decoder: Decoder<'static>,
    remaining: u64,
    has_ended: bool,
}

impl<R: BufRead> Decompressor<R> {
    pub(super) fn new(input: R, length: u64) -> io::Result<Self> {
        let mut decoder = Decoder::new()?;
        decoder.set_parameter(DParameter::WindowLogMax(WINDOW_LOG))?;
        Ok(Self { input, decoder, remaining: length, has_ended: false })
    }

    /// Returns 0 only at the end of the frame.
    fn decode(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !self.has_ended {
            let status = self.decoder.run_on_buffers(self.input.fill_buf()?, buffer);
            let status = status.map_err(|error| corrupt(&format!("is invalid ({error})")))?;
            self.input.consume(status.bytes_read);
            self.has_ended = status.remaining == 0;
            if status.bytes_written > 0 {
                return Ok(status.bytes_written);
            }
            if status.bytes_read == 0 && !self.has_ended {
                return Err(corrupt("is truncated"));
            }
        }
        Ok(0)
    }
}

impl<R: BufRead> Read for Decompressor<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = self.remaining.min(buffer.len() as u64) as usize;
        if wanted == 0 {
            return Ok(0);
        }
        let count = self.decode(&mut buffer[..wanted])?;
        if count == 0 {
            return Err(corrupt("is shorter than its stated length"));
        }
        self.remaining -= count as u64;
        if self.remaining == 0 && self.decode(&mut [0])? > 0 {
            return Err(corrupt("expands beyond its stated length"));
        }
        Ok(count)
    }
}

fn corrupt(problem: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("the compressed data {problem}"))
}
