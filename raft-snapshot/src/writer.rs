//! Writes one file from start to end, page by page, and computes its digest.
//!
//! Invariant (canonical): the bytes of the file depend only on the header, the version of zstd, and the bytes that the state
//! machine's view writes. They do not depend on a clock, node, cluster or random number, or on how the view
//! splits its writes.
//!
//! Writing a large file must not delay the log's fsyncs on the same disk. The writer therefore syncs after every
//! [`SYNC_INTERVAL_BYTES`], then pauses for as long as it took to write and sync those bytes, up to [`MAX_PAUSE`]. It
//! does not pause while `SnapshotView::is_urgent` is true. Disabling throttling skips both the pauses and the periodic
//! fsyncs.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use raft_core::fs::File;
use raft_core::snapshot::SnapshotView;
use raft_core::types::EntryId;

use crate::error::Closing;
use crate::format::Trailer;
use crate::page;

/// Bytes written between fsyncs.
pub(crate) const SYNC_INTERVAL_BYTES: u64 = 4 << 20;

/// The maximum pause after each fsync.
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// A file that is being written. The caller writes the header, then the body, through [`Write`].
pub(crate) struct FileWriter<'a, F> {
    file: &'a F,
    /// Set when the store is closing. The next write then fails.
    closing: &'a AtomicBool,
    is_throttled: bool,
    pub(crate) view: Option<&'a dyn SnapshotView>,
    last: EntryId,
    page_bytes: usize,
    /// Content of the current page.
    page: Vec<u8>,
    pages: u64,
    /// Offset of the current page.
    offset: u64,
    /// Offset and time at which writing started or resumed after the last fsync.
    interval_start: (u64, Instant),
    hasher: blake3::Hasher,
    /// Set when a write fails. All later writes then fail too, so the snapshot fails even if the view ignores the
    /// error.
    failed: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("an earlier write failed, but the state machine's `SnapshotView` ignored the error")]
struct IgnoredWriteError;

impl<'a, F: File> FileWriter<'a, F> {
    /// Starts the file of the snapshot that ends at entry `last`.
    pub(crate) fn new(
        file: &'a F,
        last: EntryId,
        page_bytes: u32,
        closing: &'a AtomicBool,
        is_throttled: bool,
    ) -> Self {
        let page_bytes = page_bytes as usize;
        Self {
            file,
            closing,
            is_throttled,
            view: None,
            last,
            page_bytes,
            page: Vec::with_capacity(page_bytes),
            pages: 0,
            offset: 0,
            interval_start: (0, Instant::now()),
            hasher: blake3::Hasher::new(),
            failed: false,
        }
    }

    /// Offset of the next byte to write.
    pub(crate) const fn offset(&self) -> u64 {
        self.offset + self.page.len() as u64
    }

    /// The bytes written so far, without page checksums.
    pub(crate) const fn content_bytes(&self) -> u64 {
        self.offset() - self.pages * page::CHECKSUM_BYTES as u64
    }

    /// Writes the trailer and returns the digest of the file. Does not sync the file.
    pub(crate) fn finish(&mut self, body_bytes: u64) -> io::Result<[u8; 32]> {
        self.check_writable()?;
        if !self.page.is_empty() {
            self.write_page()?;
        }
        let trailer = Trailer { body_bytes, pages: self.pages, digest: self.hasher.finalize().into() };
        let trailer = trailer.encode();
        self.file.write_all_at(&trailer, self.offset)?;
        Ok(self.hasher.update(&trailer).finalize().into())
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.failed {
            return Err(io::Error::other(IgnoredWriteError));
        }
        if self.closing.load(Ordering::Relaxed) {
            return Err(io::Error::other(Closing));
        }
        Ok(())
    }

    const fn page_space_left(&self) -> usize {
        self.page_bytes - page::CHECKSUM_BYTES - self.page.len()
    }

    /// Writes the current page and starts the next one.
    fn write_page(&mut self) -> io::Result<()> {
        page::append_checksum(self.last, self.pages, &mut self.page);
        // Set in advance, so that the flag stays set if `?` returns early.
        self.failed = true;
        self.file.write_all_at(&self.page, self.offset)?;
        self.failed = false;
        self.hasher.update(&self.page);
        self.offset += self.page.len() as u64;
        self.pages += 1;
        self.page.clear();
        if self.offset >= self.interval_start.0 + SYNC_INTERVAL_BYTES {
            self.sync_and_throttle()
        } else {
            Ok(())
        }
    }

    /// Syncs the written bytes, removes them from the page cache, and pauses.
    fn sync_and_throttle(&mut self) -> io::Result<()> {
        self.failed = true;
        if self.is_throttled {
            self.file.sync_data()?;
        }
        // On Linux, this also starts writeback of dirty pages, so disk I/O overlaps with encoding the next pages.
        self.file.drop_cache()?;
        self.failed = false;
        let end = Instant::now() + self.interval_start.1.elapsed().min(MAX_PAUSE);
        // When the store closes, it unparks this thread, which ends the pause early.
        while self.is_throttled
            && !self.view.is_some_and(SnapshotView::is_urgent)
            && !self.closing.load(Ordering::Relaxed)
            && let Some(remaining) = end.checked_duration_since(Instant::now())
        {
            thread::park_timeout(remaining);
        }
        self.interval_start = (self.offset, Instant::now());
        Ok(())
    }
}

impl<F: File> Write for FileWriter<'_, F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check_writable()?;
        if self.page_space_left() == 0 {
            self.write_page()?;
        }
        let taken = bytes.len().min(self.page_space_left());
        self.page.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    /// Does nothing, because only the last page may be partial, and `finish` writes that page.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
