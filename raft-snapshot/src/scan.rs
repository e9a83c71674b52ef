//! Reads a file once, from start to end, verifies all of it, and returns the body as it is stored.
//!
//! The store uses this scan when it opens, and when it publishes, receives or restores a snapshot. So all
//! these operations agree on which files are valid.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use raft_core::fs::File;
use raft_core::snapshot::{SnapshotInfo, SnapshotMeta};
use raft_core::types::EntryId;

use crate::extent::{ALIGNMENT, Extent};
use crate::file_error::Flaw;
use crate::format::{Encoding, TRAILER_BYTES, Trailer, decode_header};
use crate::layout::{Layout, file_bytes};
use crate::page::{self, Pages};

/// How often a long scan logs its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The size of one read, rounded down to whole pages. The kernel does not read ahead for direct I/O, so reads must be large.
const EXTENT_BYTES: u64 = 1 << 20;

/// Whether a scan uses the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// For a file that will be read again soon.
    Buffered,
    /// Bypasses the page cache where the file system can. Filling the cache costs more CPU time than all verification.
    Direct,
}

/// One pass over a file. The scan verifies the header first. It verifies each page before returning the
/// page's content, and the digest before reporting the end of the file.
pub(crate) struct Scan<F> {
    file: Arc<F>,
    mode: ReadMode,
    /// The handle for direct I/O, until a read from it fails.
    direct: Option<F>,
    layout: Layout,
    meta: SnapshotMeta,
    trailer: (Trailer, [u8; TRAILER_BYTES]),
    /// The part of the body that was read together with the header.
    after_header: Extent,
    next_page: u64,
    hasher: blake3::Hasher,
    progress_logged_at: Instant,
}

impl<F: File> Scan<F> {
    pub(crate) fn begin(file: Arc<F>, mode: ReadMode, max_state_version: u32) -> Result<Self, Flaw> {
        let length = file.len().map_err(|source| Flaw::Read { offset: 0, length: 0, source })?;
        let layout = Layout::read(&*file, length, max_state_version)?;
        let trailer = layout.read_trailer(&*file)?;
        let direct = if mode == ReadMode::Direct { file.open_direct_reader() } else { None };
        let mut scan = Self {
            file,
            mode,
            direct,
            layout,
            meta: SnapshotMeta::NONE,
            trailer,
            after_header: Extent::default(),
            next_page: 0,
            hasher: blake3::Hasher::new(),
            progress_logged_at: Instant::now(),
        };
        scan.meta = scan.read_header()?;
        Ok(scan)
    }

    pub(crate) const fn encoding(&self) -> Encoding {
        self.layout.encoding
    }

    /// The length of the body before compression, according to the trailer.
    pub(crate) const fn body_bytes(&self) -> u64 {
        self.trailer.0.body_bytes
    }

    pub(crate) const fn trailer_offset(&self) -> u64 {
        self.layout.pages.end()
    }

    fn read_header(&mut self) -> Result<SnapshotMeta, Flaw> {
        let header_bytes = self.layout.header_bytes as usize;
        let mut header = Vec::new();
        let mut extent = Extent::default();
        let mut filled = 0;
        while filled < header_bytes {
            if extent.is_empty() {
                self.read_next(&mut extent)?;
                header.resize(header_bytes.min(filled + extent.len()), 0);
            }
            filled += extent.read(&mut header[filled..]);
        }
        self.after_header = extent;
        decode_header(&header, self.layout.pages.last())
    }

    /// Replaces the content of `extent` with the next part of the body. An empty extent means EOF, and that the whole
    /// file has been verified.
    pub(crate) fn read_next(&mut self, extent: &mut Extent) -> Result<(), Flaw> {
        if !self.after_header.is_empty() {
            *extent = mem::take(&mut self.after_header);
            return Ok(());
        }
        let pages = self.layout.pages;
        let Some((offset, page_bytes)) = pages.range(self.next_page) else {
            extent.reset(0);
            return self.check_digest();
        };
        self.log_progress(offset);
        let whole_pages = (EXTENT_BYTES / page_bytes as u64).max(1) * page_bytes as u64;
        let length = whole_pages.min(pages.end() - offset) as usize;
        self.read(extent.reset(length), offset)?;
        for start in (0..length).step_by(page_bytes) {
            let page = extent.bytes(start..length.min(start + page_bytes));
            let content_bytes = match pages.verify(self.next_page, page) {
                Ok(content) => content.len(),
                Err(flaw) if start == 0 => return Err(flaw),
                // The caller gets the intact pages first. The next call begins with the corrupt page.
                Err(_) => break,
            };
            self.hasher.update(page);
            self.next_page += 1;
            extent.push(start..start + content_bytes);
        }
        Ok(())
    }

    fn read(&mut self, buffer: &mut [u8], offset: u64) -> Result<(), Flaw> {
        let is_aligned = offset.is_multiple_of(ALIGNMENT as u64) && buffer.len().is_multiple_of(ALIGNMENT);
        if is_aligned && let Some(direct) = &self.direct {
            if direct.read_exact_at(buffer, offset).is_ok() {
                return Ok(());
            }
            // Some file systems open a file for direct I/O, but then refuse it. A real fault fails the next read too.
            self.direct = None;
        }
        page::read(&*self.file, buffer, offset)
    }

    fn check_digest(&self) -> Result<(), Flaw> {
        let found = self.hasher.finalize().into();
        let expected = self.trailer.0.digest;
        if found == expected { Ok(()) } else { Err(Flaw::Digest { found, expected }) }
    }

    fn log_progress(&mut self, offset: u64) {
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
    }

    /// The BLAKE3 hash of the whole file. Call this only after [`read_next`](Self::read_next) has reported the end.
    pub(crate) fn digest(&self) -> [u8; 32] {
        self.hasher.clone().update(&self.trailer.1).finalize().into()
    }

    /// The result of the scan. Call this only after [`read_next`](Self::read_next) has reported the end.
    pub(crate) fn verified(&self, chunk_bytes: u32) -> Verified<F> {
        let pages = self.layout.pages;
        let info = SnapshotInfo {
            meta: self.meta.clone(),
            length: file_bytes(&pages),
            chunk_bytes,
            digest: self.digest(),
        };
        Verified {
            info,
            body_bytes: self.body_bytes(),
            pages,
            file: Arc::clone(&self.file),
            mode: self.mode,
            is_unreadable: AtomicBool::new(false),
        }
    }
}

/// A fully verified file. It stays open, so that it can be read even after it is unlinked.
#[derive(Debug)]
pub(crate) struct Verified<F> {
    pub(crate) info: SnapshotInfo,
    /// The length of the body before compression.
    pub(crate) body_bytes: u64,
    pub(crate) pages: Pages,
    pub(crate) file: Arc<F>,
    /// How the file was read. Later scans do the same, because a buffered scan has left the file in the page cache.
    pub(crate) mode: ReadMode,
    /// Set if a transfer fails to read the file after it was verified.
    pub(crate) is_unreadable: AtomicBool,
}

impl<F> Verified<F> {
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
