//! Locates the sections of a snapshot file, and reads byte ranges with checksum verification.

use bytes::Bytes;
use raft_core::fs::File;

use crate::file_error::Flaw;
use crate::format::{Encoding, PREAMBLE_BYTES, Preamble, TRAILER_BYTES, Trailer, check};
use crate::page::{self, Pages};

/// The offsets and lengths of a snapshot file's sections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(crate) encoding: Encoding,
    /// The pages. The trailer follows them at the end of the file.
    pub(crate) pages: Pages,
    /// Length of preamble and header together, in bytes, without page checksums.
    pub(crate) header_bytes: u32,
}

impl Layout {
    /// Reads the layout of a file of `length` bytes from its preamble.
    pub(crate) fn read(file: &impl File, length: u64, max_state_version: u32) -> Result<Self, Flaw> {
        let min_length = (PREAMBLE_BYTES + page::CHECKSUM_BYTES + TRAILER_BYTES) as u64;
        if length < min_length {
            return Err(Flaw::Length { found: length, expected: min_length });
        }
        let mut preamble = [0; PREAMBLE_BYTES];
        page::read(file, &mut preamble, 0)?;
        let Preamble { encoding, page_bytes, header_bytes, last, .. } =
            Preamble::decode(&preamble, max_state_version)?;
        let pages = Pages::new(last, page_bytes, length - TRAILER_BYTES as u64)?;
        if pages.content_bytes() < u64::from(header_bytes) {
            let missing = u64::from(header_bytes) - pages.content_bytes();
            return Err(Flaw::Length { found: length, expected: length + missing });
        }
        Ok(Self { encoding, pages, header_bytes })
    }

    /// Reads the trailer. Returns the decoded trailer and its bytes.
    pub(crate) fn read_trailer(&self, file: &impl File) -> Result<(Trailer, [u8; TRAILER_BYTES]), Flaw> {
        let mut bytes = [0; TRAILER_BYTES];
        page::read(file, &mut bytes, self.pages.end())?;
        let trailer = Trailer::decode(&bytes, &self.pages)?;
        if self.encoding == Encoding::Plain {
            let body_bytes = self.pages.content_bytes() - u64::from(self.header_bytes);
            check("body length", self.pages.end(), trailer.body_bytes, body_bytes)?;
        }
        Ok((trailer, bytes))
    }
}

/// Length of a file with these pages, in bytes.
pub(crate) const fn file_bytes(pages: &Pages) -> u64 {
    pages.end() + TRAILER_BYTES as u64
}

/// Reads the bytes `offset..offset + length`, which must lie inside the file.
///
/// Reads and verifies every page that overlaps the range, and the trailer if it overlaps the range.
pub(crate) fn read_range(file: &impl File, pages: &Pages, offset: u64, length: usize) -> Result<Bytes, Flaw> {
    let end = offset + length as u64;
    let overlapping = pages.overlapping(offset, end);
    let start_of = |number| pages.range(number).map_or(pages.end(), |(start, _)| start);
    let start = start_of(overlapping.start);
    let stop = if end > pages.end() { file_bytes(pages) } else { start_of(overlapping.end) };
    let mut bytes = vec![0; usize::try_from(stop - start).expect("chunks fit into memory")];
    page::read(file, &mut bytes, start)?;
    let mut rest = &bytes[..];
    for number in overlapping {
        let (_, length) = pages.range(number).expect("`overlapping` returns only existing pages");
        let (page, after) = rest.split_at(length);
        pages.verify(number, page)?;
        rest = after;
    }
    if let Some(trailer) = rest.first_chunk() {
        Trailer::decode(trailer, pages)?;
    }
    let from = usize::try_from(offset - start).expect("the offset is within the buffer");
    Ok(Bytes::from(bytes).slice(from..from + length))
}
