//! Maps segment files read-only, and returns free heap memory to the OS. All `unsafe` code in the workspace is here.
//!
//! Invariant (immutable prefix): the durable bytes at the start of a segment never change. Other processes do
//! not change them either, because this process holds the lock of the directory.
//! [`Segment`](crate::segment::Segment) is the only caller of [`Map::view`] and the only writer of the file.
//! `Segment` asserts that views cover only durable bytes, and that writes never touch durable bytes. The file
//! of a removed segment is used again only if no view of it is left.
//!
//! Two risks remain. Another program may ignore the lock and change or truncate the file. Also, the kernel
//! may evict a mapped page and then fail to read it back from the disk. After such a failed read, SIGBUS ends
//! the process. But if a page is already unreadable when [`Map::view`] is called, that method returns an
//! error instead.
#![allow(unsafe_code, reason = "a mapped file can only be read through a raw pointer")]

use std::io;
use std::os::fd::BorrowedFd;
use std::slice;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use memmap2::{MmapOptions, MmapRaw, UncheckedAdvice};
use parking_lot::Mutex;

/// The maximum length of a [`Window`]. A longer view gets a window of its own length.
const WINDOW_BYTES: usize = 4 << 20;

/// On a page fault, the kernel also maps nearby cached pages ("fault-around"). Those pages are at most this far from
/// the faulting address.
const FAULT_AROUND_BYTES: usize = 2 << 20;

/// A memory map of a whole segment file.
#[derive(Debug)]
pub(crate) struct Map {
    raw: Arc<MmapRaw>,
    last_window: Mutex<Weak<Window>>,
}

/// A range of the map that is shared by consecutive views (the zero-copy slices that `Map::view` returns). When the
/// last view is dropped, the pages leave the process's resident set, but stay in the page cache.
#[derive(Debug)]
struct Window {
    map: Arc<MmapRaw>,
    start: usize,
    end: AtomicUsize,
}

impl Drop for Window {
    fn drop(&mut self) {
        let start = self.start.saturating_sub(FAULT_AROUND_BYTES);
        let end = (*self.end.get_mut() + FAULT_AROUND_BYTES).min(self.map.len());
        // SAFETY: this is a shared file mapping, so the next access to these pages, even through another view, finds
        // the same bytes.
        _ = unsafe { self.map.unchecked_advise_range(UncheckedAdvice::DontNeed, start, end - start) };
    }
}

impl Map {
    /// Maps the file. If this fails, the caller reads from the file itself.
    pub(crate) fn new(file: BorrowedFd<'_>) -> io::Result<Self> {
        Ok(Self {
            raw: Arc::new(MmapOptions::new().map_raw_read_only(&file)?),
            last_window: Mutex::default(),
        })
    }

    /// Drops the map. Returns `false` if a view still uses it.
    pub(crate) fn release(self) -> bool {
        Arc::into_inner(self.raw).is_some()
    }

    /// The bytes `start..start + length`, without a copy. This method first loads the bytes from the disk.
    /// The bytes stay valid as long as the returned value exists, even if the file is removed. The caller
    /// must request only durable bytes, which never change.
    ///
    /// # Errors
    /// The disk cannot read the bytes, or the kernel cannot load them in advance, which needs Linux 5.14 or
    /// newer. The caller then reads from the file instead.
    pub(crate) fn view(&self, start: usize, length: usize) -> io::Result<Bytes> {
        let end = start.checked_add(length).filter(|&end| end <= self.raw.len());
        let end = end.ok_or(io::ErrorKind::UnexpectedEof)?;
        if length == 0 {
            return Ok(Bytes::new());
        }
        let window = self.window(start, end);
        // Load the pages now, so that an unreadable page causes an error here instead of a SIGBUS at the
        // first access.
        populate(&self.raw, start, length)?;
        Ok(Bytes::from_owner(View { window, start, length }))
    }

    fn window(&self, start: usize, end: usize) -> Arc<Window> {
        let mut last_window = self.last_window.lock();
        let reusable = last_window
            .upgrade()
            .filter(|window| window.start <= start && end <= window.start + WINDOW_BYTES);
        let window = reusable
            .unwrap_or_else(|| Arc::new(Window { map: Arc::clone(&self.raw), start, end: end.into() }));
        window.end.fetch_max(end, Relaxed);
        *last_window = Arc::downgrade(&window);
        window
    }
}

/// Loads a range of the map from the disk.
#[cfg(target_os = "linux")]
fn populate(map: &MmapRaw, start: usize, length: usize) -> io::Result<()> {
    map.advise_range(memmap2::Advice::PopulateRead, start, length)
}

/// Always fails, because only Linux reports an unreadable page before the first access.
#[cfg(not(target_os = "linux"))]
fn populate(_map: &MmapRaw, _start: usize, _length: usize) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// A range of a map. Its bytes never change.
struct View {
    window: Arc<Window>,
    start: usize,
    length: usize,
}

impl AsRef<[u8]> for View {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `Map::view` checked that the range lies inside the map, and the window keeps the map alive.
        // Mapped bytes are initialised. Nothing writes to them while the reference lives: the caller of
        // `Map::view` ensures the invariant (immutable prefix).
        unsafe { slice::from_raw_parts(self.window.map.as_ptr().add(self.start), self.length) }
    }
}

/// Makes glibc's allocator return its free memory to the system. Does nothing with other C libraries.
pub fn release_free_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: this is the signature in glibc. Any thread may call the function, and it touches only free memory.
        unsafe extern "C" {
            safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
        }
        malloc_trim(0);
    }
}
