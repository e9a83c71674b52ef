//! A segment: a file of fixed length with a header page and batches.
//!
//! ```text
//! page 0   header page (see `page`): 16 sequence u64 | 24 node id u64 | 32 length of the file u64
//!          40 salt u32 (see `batch`)
//! page 1…  batches, each on whole pages (see `batch`)
//!          unused pages to the end of the file: zeros, or old bytes without meaning
//! ```
//! The log writes the whole file before giving it a segment name (see `spare`). Later writes only overwrite
//! bytes, so the length never changes. If the length has changed, another program has changed the file.
//!
//! The file of a removed segment can become a new segment. The old batches in the file then fail their
//! checksums, because the checksum of a batch also covers the sequence number of its segment.
//!
//! Most segments are never read, so writes bypass the page cache (ADR 0018).
//!
//! Invariant (direct until mapped): a segment is written with direct I/O only until it is memory-mapped. Later writes
//! use the page cache, because a direct write could evict pages that a reader has loaded and verified.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use raft_core::NodeId;
use raft_core::fs::{File, Fs};

use crate::batch::Location;
use crate::directory::Directory;
use crate::error::{Action, IoFailure, OpenError};
use crate::map::Map;
use crate::page::{Magic, PAGE, Page, PageFault};

const MAGIC: Magic = Magic(*b"RAFTSEGM");
/// The number of bytes that [`is_blank`] reads from the file at once.
const WINDOW_BYTES: usize = 1 << 20;

/// The errno for an unreadable sector.
pub(crate) const EIO: i32 = 5;

/// Offset of the first batch.
pub(crate) const FIRST_BATCH: u64 = PAGE as u64;

/// The number of pages reserved at the end of each segment. Even if the segment and the disk are both full, these pages
/// let the log be opened, closed and reset, once each.
///
/// They have space for four empty batches: a *mark* (which records earlier batches as durable), a reset, a second mark,
/// and the *seal* (which closes the segment).
pub(crate) const RESERVED_PAGES: u64 = 4;

/// Minimum segment length for a batch of `batch_bytes`, which must be a multiple of the page size.
pub(crate) const fn min_capacity(batch_bytes: u64) -> u64 {
    FIRST_BATCH + batch_bytes + RESERVED_PAGES * PAGE as u64
}

/// The fields of a segment's first page.
#[derive(Clone, Copy)]
pub(crate) struct Header {
    pub(crate) sequence: u64,
    pub(crate) owner: NodeId,
    pub(crate) capacity: u64,
    pub(crate) salt: u32,
}

impl Header {
    pub(crate) fn encode(self) -> [u8; PAGE] {
        let mut page = Page::new(MAGIC);
        page.put_u64(16, self.sequence);
        page.put_u64(24, self.owner.get());
        page.put_u64(32, self.capacity);
        page.put_u32(40, self.salt);
        page.finish()
    }
}

/// An open segment, which the writer and the readers share.
pub(crate) struct Segment<F: Fs> {
    pub(crate) sequence: u64,
    /// The node that created the segment.
    pub(crate) owner: NodeId,
    pub(crate) path: PathBuf,
    /// Length of the file in bytes.
    pub(crate) capacity: u64,
    salt: u32,
    file: F::File,
    /// End of the durable batches. The bytes before this offset never change: see [`crate::map`].
    durable_end: AtomicU64,
    /// The end offset of the last range in the file that `load_lossy` could not read, or 0 if there is none.
    unreadable_end: AtomicU64,
    /// The memory map, which is created at the first read. `None` if the file cannot be mapped.
    map: OnceLock<Option<Map>>,
    /// Whether writes bypass the page cache. The writer holds this lock during each write.
    is_direct: Mutex<bool>,
}

impl<F: Fs> Segment<F> {
    /// A segment without batches.
    pub(crate) const fn new(header: Header, path: PathBuf, file: F::File) -> Self {
        let Header { sequence, owner, capacity, salt } = header;
        let (durable_end, unreadable_end) = (AtomicU64::new(FIRST_BATCH), AtomicU64::new(0));
        Self {
            sequence,
            owner,
            path,
            capacity,
            salt,
            file,
            durable_end,
            unreadable_end,
            map: OnceLock::new(),
            is_direct: Mutex::new(true),
        }
    }

    pub(crate) const fn location(&self, offset: u64) -> Location {
        Location { node_id: self.owner, segment: self.sequence, offset, salt: self.salt }
    }

    /// Opens a segment of this directory and checks its header. Does not change its contents. If `node_id` is
    /// given, fails if another node created the segment.
    ///
    /// If `sync_first` is true, this function first syncs the file and then reads from the disk instead of the
    /// page cache. The page cache may contain bytes that an earlier process wrote but never synced. After a
    /// failed fsync, the cache may also contain bytes that the kernel will never write to the disk.
    pub(crate) fn open(
        directory: &Directory<F>,
        node_id: Option<NodeId>,
        sequence: u64,
        sync_first: bool,
    ) -> Result<Self, OpenError> {
        let path = directory.segment_path(sequence);
        let file = directory.open(&path)?;
        if sync_first {
            file.sync_data().map_err(IoFailure::context(Action::Sync, &path))?;
            file.drop_cache().map_err(IoFailure::context(Action::DropCache, &path))?;
        }
        let found = file.len().map_err(IoFailure::context(Action::Read, &path))?;
        if found < FIRST_BATCH {
            return Err(OpenError::FileLength { path, found, expected: FIRST_BATCH });
        }
        let mut bytes = [0; PAGE];
        file.read_exact_at(&mut bytes, 0).map_err(IoFailure::context(Action::Read, &path))?;
        let header = match Page::check(bytes, MAGIC) {
            Ok(header) => header,
            Err(PageFault::NewerFormat { found, newest }) => {
                return Err(OpenError::NewerFormat { path, found, newest });
            }
            Err(fault) => return Err(OpenError::SegmentHeader { path, fault }),
        };
        let (stored_sequence, owner, capacity) = (header.u64(16), header.u64(24), header.u64(32));
        if let Some(expected) = node_id.filter(|node_id| node_id.get() != owner) {
            return Err(OpenError::Foreign { path, found: owner, expected });
        }
        let Some(owner) = NodeId::new(owner) else {
            let fault = PageFault::Field { field: "node id", found: 0, expected: 1 };
            return Err(OpenError::SegmentHeader { path, fault });
        };
        if stored_sequence != sequence {
            let fault =
                PageFault::Field { field: "sequence number", found: stored_sequence, expected: sequence };
            return Err(OpenError::SegmentHeader { path, fault });
        }
        if found != capacity {
            return Err(OpenError::FileLength { path, found, expected: capacity });
        }
        Ok(Self::new(Header { sequence, owner, capacity, salt: header.u32(40) }, path, file))
    }

    /// Returns the file of a removed segment, or `None` if a reader still uses it or a page was unreadable.
    pub(crate) fn into_unused_file(self: Arc<Self>) -> Option<F::File> {
        self.check_readable_from(0).ok()?;
        let Self { file, map, .. } = Arc::into_inner(self)?;
        map.into_inner().flatten().is_none_or(Map::release).then_some(file)
    }

    /// Opens a second file handle for direct I/O, if possible. Pass it to [`write`](Self::write).
    pub(crate) fn open_direct(&self) -> Option<F::File> {
        self.file.open_direct()
    }

    /// Writes whole pages after the last durable batch. `direct` is from [`open_direct`](Self::open_direct).
    ///
    /// # Panics
    /// If the range starts before `durable_end`. Durable bytes must never change, see [`crate::map`].
    pub(crate) fn write(&self, direct: Option<&F::File>, pages: &[u8], offset: u64) -> Result<(), IoFailure> {
        let end = offset + pages.len() as u64;
        assert!(
            self.durable_end() <= offset && end <= self.capacity,
            "cannot overwrite durable bytes or write past the end of the segment"
        );
        let is_direct = self.is_direct.lock();
        let written = match *is_direct {
            true => match direct.map(|direct| direct.write_all_at(pages, offset)) {
                None => self.file.write_direct_at(pages, offset),
                // The file system rejected the direct write, so fall back to the page cache.
                Some(Err(error)) if error.kind() == io::ErrorKind::InvalidInput => {
                    self.file.write_all_at(pages, offset)
                }
                Some(written) => written,
            },
            false => self.file.write_all_at(pages, offset),
        };
        written.map_err(IoFailure::context(Action::Write, &self.path))
    }

    /// Makes all later writes use the page cache. Waits for a write that has already started.
    pub(crate) fn use_page_cache(&self) {
        *self.is_direct.lock() = false;
    }

    #[track_caller]
    pub(crate) fn sync(&self) -> Result<(), IoFailure> {
        self.file.sync_data().map_err(IoFailure::context(Action::Sync, &self.path))
    }

    /// Records that the bytes before `end` are durable. They never change after this call.
    pub(crate) fn publish(&self, end: u64) {
        self.durable_end.store(end, Ordering::Release);
    }

    /// End of the last durable batch.
    pub(crate) fn durable_end(&self) -> u64 {
        self.durable_end.load(Ordering::Acquire)
    }

    /// Reads any range of the file into memory.
    fn load(&self, offset: u64, length: usize) -> Result<Vec<u8>, IoFailure> {
        let mut bytes = vec![0; length];
        self.file.read_exact_at(&mut bytes, offset).map_err(IoFailure::context(Action::Read, &self.path))?;
        Ok(bytes)
    }

    /// Like [`load`](Self::load), but returns zeros for the pages that the disk cannot read. The checksums then
    /// report these pages as corrupt.
    pub(crate) fn load_lossy(&self, offset: u64, length: usize) -> Result<Vec<u8>, IoFailure> {
        if let Some(bytes) = self.load_if_readable(offset, length)? {
            return Ok(bytes);
        }
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let offset = offset + bytes.len() as u64;
            let part_len = (PAGE - (offset % PAGE as u64) as usize).min(length - bytes.len());
            bytes.extend(self.load_if_readable(offset, part_len)?.unwrap_or_else(|| {
                tracing::warn!(path = %self.path.display(), offset, "cannot read a page from disk; check the disk");
                self.unreadable_end.fetch_max(offset + part_len as u64, Ordering::Relaxed);
                vec![0; part_len]
            }));
        }
        Ok(bytes)
    }

    fn load_if_readable(&self, offset: u64, length: usize) -> Result<Option<Vec<u8>>, IoFailure> {
        match self.load(offset, length) {
            Err(error) if error.source.raw_os_error() == Some(EIO) => Ok(None),
            loaded => loaded.map(Some),
        }
    }

    /// Fails if `load_lossy` hit an unreadable page at or after `offset`.
    pub(crate) fn check_readable_from(&self, offset: u64) -> Result<(), IoFailure> {
        if self.unreadable_end.load(Ordering::Relaxed) > offset {
            return Err(IoFailure::context(Action::Read, &self.path)(io::Error::from_raw_os_error(EIO)));
        }
        Ok(())
    }

    /// Returns durable bytes, from the memory map if there is one.
    ///
    /// # Panics
    /// If the range reaches past `durable_end`. Only durable bytes are safe to map, see [`crate::map`].
    pub(crate) fn view(&self, offset: u64, length: u64) -> Result<Bytes, IoFailure> {
        assert!(offset + length <= self.durable_end(), "cannot read bytes that are not yet durable");
        let failure = IoFailure::context(Action::Read, &self.path);
        let (Ok(start), Ok(length)) = (usize::try_from(offset), usize::try_from(length)) else {
            return Err(failure(io::ErrorKind::FileTooLarge.into()));
        };
        let map = self.map.get_or_init(|| {
            // Enforces invariant `direct until mapped`.
            self.use_page_cache();
            self.file.descriptor().and_then(|file| Map::new(file).ok())
        });
        // If the map fails, read the file itself. That read either succeeds or returns a more precise error.
        match map.as_ref().and_then(|map| map.view(start, length).ok()) {
            Some(bytes) => Ok(bytes),
            None => Ok(self.load(offset, length)?.into()),
        }
    }
}

/// Whether the file at `path` is a segment without batches. The segment may belong to any node.
pub(crate) fn is_blank<F: Fs>(directory: &Directory<F>, path: &Path) -> Result<bool, IoFailure> {
    let file = directory.open(path)?;
    let mut bytes = vec![0; WINDOW_BYTES];
    let end = file.len().map_err(IoFailure::context(Action::Read, path))?;
    let mut at = FIRST_BATCH;
    while at < end {
        let piece = &mut bytes[..(end - at).min(WINDOW_BYTES as u64) as usize];
        file.read_exact_at(piece, at).map_err(IoFailure::context(Action::Read, path))?;
        if piece.iter().any(|&byte| byte != 0) {
            return Ok(false);
        }
        at += piece.len() as u64;
    }
    Ok(true)
}
