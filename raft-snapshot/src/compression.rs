//! The codec of file format 2, whose body is one zstd frame with a checksum.
//!
//! Pages and the digest cover the compressed bytes. Corruption therefore has an offset in the file, and a transfer needs
//! no codec. zstd stores data that does not compress as it is.

use std::io::{self, BufWriter, Write};

use zstd::stream::raw::{DParameter, Decoder};

/// ADR 0062 compares the codecs and levels.
const LEVEL: i32 = 1;

/// The window is 512 KiB. This is part of the format, because a reader refuses a frame that needs more memory.
const WINDOW_LOG: u32 = 19;

/// Compresses what `write` writes. Returns its result, and the number of bytes before compression.
pub(crate) fn compress<T>(
    out: impl Write,
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
) -> io::Result<(T, u64)> {
    let mut encoder = zstd::Encoder::new(out, LEVEL)?;
    encoder.window_log(WINDOW_LOG)?;
    encoder.include_checksum(true)?;
    let mut input = BufWriter::new(Input { encoder: &mut encoder, bytes: 0 });
    let output = write(&mut input)?;
    let bytes = input.into_inner()?.bytes;
    encoder.finish()?;
    Ok((output, bytes))
}

/// A decoder whose memory does not depend on any size that the frame claims.
pub(crate) fn decoder() -> io::Result<Decoder<'static>> {
    let mut decoder = Decoder::new()?;
    decoder.set_parameter(DParameter::WindowLogMax(WINDOW_LOG))?;
    Ok(decoder)
}

/// Counts the bytes that go into the encoder.
struct Input<W> {
    encoder: W,
    bytes: u64,
}

impl<W: Write> Write for Input<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = self.encoder.write(bytes)?;
        self.bytes += taken as u64;
        Ok(taken)
    }

    /// Does nothing. A flush would end a block, so the file would depend on how the view writes (invariant `canonical`).
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
