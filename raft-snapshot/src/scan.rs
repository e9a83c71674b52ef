//! Reads a file once, from start to end, verifies all of it, and returns the body.
//!
//! The store uses this scan when it opens, and when it publishes, receives or restores a snapshot. So all
//! these operations agree on which files are valid.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use raft_core::fs::File;
use raft_core::snapshot::{SnapshotInfo, SnapshotMeta};
use raft_core::types::EntryId;

use crate::file_error::Flaw;
use crate::format::{TRAILER_BYTES, Trailer, decode_header};
use crate::layout::{Layout, file_bytes};
use crate::options::Options;
use crate::page::{self, Pages};

/// How often a long scan logs its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// One pass over a file. The scan verifies the header first. It verifies each page before returning the
/// page's content, and the digest before reporting the end of the file.
pub(crate) struct Scan<F> {
    file: Arc<F>,
    layout: Layout,
    meta: SnapshotMeta,
    trailer: (Trailer, [u8; TRAILER_BYTES]),
    /// The most recently read page.
    page: Vec<u8>,
    /// The range of the content in `page` that has not been consumed yet.
    unread: Range<usize>,
    next_page: u64,
    hasher: blake3::Hasher,
    progress_logged_at: Instant,
}

impl<F: File> Scan<F> {
    pub(crate) fn begin(file: Arc<F>, max_state_version: u32) -> Result<Self, Flaw> {
        let length = file.len().map_err(|source| Flaw::Read { offset: 0, length: 0, source })?;
        let layout = Layout::read(&*file, length, max_state_version)?;
        let trailer = layout.read_trailer(&*file)?;
        let (page, hasher) = (Vec::new(), blake3::Hasher::new());
        let meta = SnapshotMeta::NONE;
        let mut scan = Self {
            file,
            layout,
            meta,
            trailer,
            page,
            unread: 0..0,
            next_page: 0,
            hasher,
            progress_logged_at: Instant::now(),
        };
        scan.meta = scan.read_header()?;
        Ok(scan)
    }

    fn read_header(&mut self) -> Result<SnapshotMeta, Flaw> {
        let header_bytes = self.layout.header_bytes as usize;
        let mut header = Vec::new();
        while header.len() < header_bytes {
            let content = self.fill()?;
            let taken = content.len().min(header_bytes - header.len());
            header.extend_from_slice(&content[..taken]);
            self.consume(taken);
        }
        decode_header(&header, self.layout.pages.last())
    }

    /// Returns the next slice of the body. An empty slice means EOF, and that the whole file has been verified.
    pub(crate) fn fill(&mut self) -> Result<&[u8], Flaw> {
        if self.unread.is_empty() && !self.load_next_page()? {
            let (found, expected) = (self.hasher.finalize(), self.trailer.0.digest);
            if *found.as_bytes() != expected {
                return Err(Flaw::Digest { found: found.into(), expected });
            }
        }
        Ok(&self.page[self.unread.clone()])
    }

    /// Marks the first `count` bytes that [`fill`](Self::fill) returned as read.
    pub(crate) const fn consume(&mut self, count: usize) {
        self.unread.start += count;
    }

    /// Reads and verifies the next page. Returns `false` after the last one.
    fn load_next_page(&mut self) -> Result<bool, Flaw> {
        let Some((offset, length)) = self.layout.pages.range(self.next_page) else {
            return Ok(false);
        };
        if self.progress_logged_at.elapsed() >= PROGRESS_INTERVAL {
            self.progress_logged_at = Instant::now();
            let pages = &self.layout.pages;
            tracing::info!(
                "reading the snapshot of entry {}: {} of {} MiB",
                pages.last(),
                offset >> 20,
                pages.end() >> 20
            );
        }
        self.page.resize(length, 0);
        page::read(&*self.file, &mut self.page, offset)?;
        self.unread = 0..self.layout.pages.verify(self.next_page, &self.page)?.len();
        self.hasher.update(&self.page);
        self.next_page += 1;
        Ok(true)
    }

    /// The BLAKE3 hash of the whole file. Call this only after [`fill`](Self::fill) has reported the end.
    pub(crate) fn digest(&self) -> [u8; 32] {
        self.hasher.clone().update(&self.trailer.1).finalize().into()
    }

    /// The result of the scan. Call this only after [`fill`](Self::fill) has reported the end.
    pub(crate) fn verified(&self, chunk_bytes: u32) -> Verified<F> {
        let pages = self.layout.pages;
        let info = SnapshotInfo {
            meta: self.meta.clone(),
            length: file_bytes(&pages),
            chunk_bytes,
            digest: self.digest(),
        };
        Verified { info, pages, file: Arc::clone(&self.file), is_unreadable: AtomicBool::new(false) }
    }
}

/// A fully verified file. It stays open, so that it can be read even after it is unlinked.
#[derive(Debug)]
pub(crate) struct Verified<F> {
    pub(crate) info: SnapshotInfo,
    pub(crate) pages: Pages,
    pub(crate) file: Arc<F>,
    /// Set if a transfer fails to read the file after it was verified.
    pub(crate) is_unreadable: AtomicBool,
}

impl<F: File> Verified<F> {
    /// Reads and verifies the whole file.
    pub(crate) fn read(file: F, options: &Options) -> Result<Self, Flaw> {
        Self::read_with(file, options, |_, _| Ok(()))
    }

    /// Like [`read`](Self::read), but calls `after_page` after each page of the body, with the file and the
    /// number of body bytes in that page. If `after_page` returns an error, the scan ends.
    pub(crate) fn read_with(
        file: F,
        &Options { chunk_bytes, state_version, .. }: &Options,
        mut after_page: impl FnMut(&F, usize) -> io::Result<()>,
    ) -> Result<Self, Flaw> {
        let file = Arc::new(file);
        let mut scan = Scan::begin(Arc::clone(&file), state_version)?;
        loop {
            let length = scan.fill()?.len();
            if length == 0 {
                break;
            }
            after_page(&file, length).map_err(|source| Flaw::Read { offset: 0, length: 0, source })?;
            scan.consume(length);
        }
        Ok(scan.verified(chunk_bytes))
    }

    /// Checks that the snapshot ends at `last`, the entry that its file name states.
    pub(crate) fn check_name(self, last: EntryId) -> Result<Self, Flaw> {
        let meta = &self.info.meta;
        if meta.last == last {
            return Ok(self);
        }
        let expected = Box::new(SnapshotMeta { last, ..meta.clone() });
        Err(Flaw::Meta { found: Box::new(meta.clone()), expected })
    }
}
