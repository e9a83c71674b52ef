//! Reads the body of a snapshot from its bytes as they arrive, before the file is complete.

use std::io::{self, BufReader, Read};
use std::ops::Range;

use zstd::stream::zio;

use crate::compression;
use crate::file_error::Flaw;
use crate::format::{Encoding, PREAMBLE_BYTES, Preamble, TRAILER_BYTES};
use crate::options::Options;
use crate::page::Pages;

/// Returns the body of a snapshot file of `length` bytes, which `file` supplies in order. The reader verifies each page,
/// but not the digest, so use the body only after the store has published the same bytes. The size of a compressed body
/// is unknown until the file ends, so limit how much you read.
///
/// # Errors
/// The file does not begin like a snapshot that this version can read.
pub fn arriving_body<'a>(
    mut file: impl Read + 'a,
    length: u64,
    options: Options,
) -> io::Result<Box<dyn Read + 'a>> {
    let mut start = [0; PREAMBLE_BYTES];
    file.read_exact(&mut start)?;
    let preamble = Preamble::decode(&start, options.state_version).map_err(invalid)?;
    let end = length.saturating_sub(TRAILER_BYTES as u64);
    let pages = Pages::new(preamble.last, preamble.page_bytes, end).map_err(invalid)?;
    let file = io::Cursor::new(start).chain(file);
    let mut content = Content { file, pages, next_page: 0, page: Vec::new(), unread: 0..0 };
    io::copy(&mut content.by_ref().take(preamble.header_bytes.into()), &mut io::sink())?;
    Ok(match preamble.encoding {
        Encoding::Plain => Box::new(content),
        Encoding::Zstd => Box::new(zio::Reader::new(BufReader::new(content), compression::decoder()?)),
    })
}

/// The header and the body, without the checksums of their pages.
struct Content<R> {
    file: R,
    pages: Pages,
    next_page: u64,
    page: Vec<u8>,
    /// The verified part of `page` that has not been returned yet.
    unread: Range<usize>,
}

impl<R: Read> Read for Content<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty()
            && let Some((_, length)) = self.pages.range(self.next_page)
        {
            self.page.resize(length, 0);
            self.file.read_exact(&mut self.page)?;
            self.unread = 0..self.pages.verify(self.next_page, &self.page).map_err(invalid)?.len();
            self.next_page += 1;
        }
        let length = (&self.page[self.unread.clone()]).read(buffer)?;
        self.unread.start += length;
        Ok(length)
    }
}

fn invalid(flaw: Flaw) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, flaw)
}
