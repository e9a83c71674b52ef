//! Reads the newest snapshot without opening the store, so that a starting node can load the snapshot while the store is
//! still verifying it.

use std::io::{self, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::fs::{File, Fs};
use raft_core::types::EntryId;

use crate::file_error::Flaw;
use crate::layout::Layout;
use crate::name::Name;
use crate::options::Options;
use crate::page::{self, Pages};
use crate::read_ahead::ReadAhead;
use crate::reader::BodyReader;

/// Returns the last entry and the body of the newest snapshot, or `None` if it is missing or cannot be opened. The reader
/// verifies the file, but may not report corruption until the end. Discard the body unless the store, once open, selects
/// the same snapshot.
pub fn preview<F: Fs>(dir: &Path, fs: &F, options: Options) -> Option<(EntryId, Box<dyn Read + Send>)> {
    let (last, path) = newest(dir, fs)?;
    let file = Arc::new(fs.open(&path, false).ok()?);
    let body = BodyReader::from_file(path, file, options.state_version);
    Some((last, Box::new(ReadAhead::new(Box::new(body)))))
}

/// Like [`preview`], but the reader verifies only the page checksums. The file's digest is not checked until the store
/// is opened, so discard the body unless the store then selects the same snapshot.
pub fn preview_pages<F: Fs>(dir: &Path, fs: &F, options: Options) -> Option<(EntryId, Box<dyn Read + Send>)> {
    let (last, path) = newest(dir, fs)?;
    let file = fs.open(&path, false).ok()?;
    let layout = Layout::read(&file, file.len().ok()?, options.state_version).ok()?;
    let mut content =
        PageReader { path, file, pages: layout.pages, page: Vec::new(), unread: 0..0, next_page: 0 };
    let mut header = content.by_ref().take(layout.header_bytes.into());
    io::copy(&mut header, &mut io::sink()).ok()?;
    Some((last, Box::new(ReadAhead::new(Box::new(content)))))
}

fn newest(dir: &Path, fs: &impl Fs) -> Option<(EntryId, PathBuf)> {
    let names = fs.read_dir(dir).ok()?;
    let published = names.iter().filter_map(|name| match name.parse().ok()? {
        Name::Snapshot(last) => Some((last, dir.join(name))),
        Name::Corrupt(_) | Name::Creating(_) | Name::Receiving(..) => None,
    });
    published.max_by_key(|(last, _)| last.index)
}

/// The content of all pages as a stream.
struct PageReader<F> {
    path: PathBuf,
    file: F,
    pages: Pages,
    page: Vec<u8>,
    unread: Range<usize>,
    next_page: u64,
}

impl<F: File> PageReader<F> {
    fn load_next_page(&mut self) -> Result<(), Flaw> {
        let Some((offset, length)) = self.pages.range(self.next_page) else { return Ok(()) };
        self.page.resize(length, 0);
        page::read(&self.file, &mut self.page, offset)?;
        self.unread = 0..self.pages.verify(self.next_page, &self.page)?.len();
        self.next_page += 1;
        Ok(())
    }
}

impl<F: File> Read for PageReader<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() {
            self.load_next_page().map_err(|flaw| io::Error::from(flaw.with_path(&self.path)))?;
        }
        let mut unread = &self.page[self.unread.clone()];
        let taken = unread.read(buffer)?;
        self.unread.start += taken;
        Ok(taken)
    }
}
