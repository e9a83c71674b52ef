//! Defines the file system interface of raft-log and raft-snapshot. `StdFs` is the real file system.
//! `testing::SimFs` is a simulated one, in which a crash can lose unsynced data and directory entries. Both
//! crates work on either file system.
//!
//! Durability follows Linux semantics. Written bytes are durable after [`File::sync_data`]. Creating, renaming or
//! removing a file is durable after [`Fs::sync_dir`] on its directory. Both methods are `#[track_caller]`, so that a test
//! can skip every fsync from one call site. If a simulated crash then causes a failure, that fsync is necessary.
//!
//! The module also has the helpers that both crates use for directories, little-endian numbers and checksums.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;

mod fields;
#[cfg(feature = "fs")]
mod std_fs;

pub use fields::{WrongChecksum, bytes_at, check_checksum, put_checksum, put_u32, put_u64, u32_at, u64_at};
#[cfg(feature = "fs")]
pub use std_fs::{StdFs, StdLock};

/// The name of the file that a store [locks](Fs::lock) in its directory.
pub const LOCK_FILE: &str = "lock";

/// A file system.
///
/// # Contract
/// * Errors are plain OS errors, without the path. The caller adds the path.
/// * On a full disk, a write that extends a file fails with [`io::ErrorKind::StorageFull`] or
///   [`io::ErrorKind::QuotaExceeded`].
/// * After an error of [`File::sync_data`] or [`Fs::sync_dir`], the caller must not rely on a later fsync,
///   even if it succeeds. The kernel may have dropped the changes that it could not write. (Rebello et al.,
///   "Can Applications Recover from fsync Failures?", ATC 2020)
pub trait Fs: Clone + Send + Sync + 'static {
    /// An open file.
    type File: File;
    /// A lock on a file. The lock is released when this value is dropped.
    type Lock: Send + Sync + 'static;

    /// Creates a directory and its parents. Does nothing if the directory exists.
    ///
    /// # Errors
    /// Any OS error.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Returns the names in a directory, in any order. Omits names that are not UTF-8, because raft-log and
    /// raft-snapshot create no such names.
    ///
    /// # Errors
    /// Any OS error.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>>;

    /// Creates a new file for reading and writing.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`], or any other OS error.
    fn create_new(&self, path: &Path) -> io::Result<Self::File>;

    /// Opens an existing file for reading, and for writing if `writable` is true.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`], or any other OS error.
    fn open(&self, path: &Path, writable: bool) -> io::Result<Self::File>;

    /// Renames a file. If a file named `to` exists, it is replaced.
    ///
    /// # Errors
    /// Any OS error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// Any OS error.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Returns the free space of the file system at `path` in bytes, or [`u64::MAX`] if it is unknown. The
    /// space is not reserved, so other programs may use it up.
    ///
    /// # Errors
    /// Any OS error.
    fn available(&self, path: &Path) -> io::Result<u64> {
        let _ = path;
        Ok(u64::MAX)
    }

    /// Makes the creation, renaming and removal of files in a directory durable.
    ///
    /// # Errors
    /// Any OS error. See this trait's contract.
    #[track_caller]
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Locks the file `path` exclusively. Creates the file if it does not exist. Fails at once if another
    /// process holds the lock.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if another process holds the lock, or any other OS error.
    fn lock(&self, path: &Path) -> io::Result<Self::Lock>;

    /// Returns a random salt for a new file's checksums. A simulated file system returns a constant, so that its runs are
    /// reproducible.
    fn salt(&self) -> u32 {
        RandomState::new().hash_one(0) as u32
    }
}

/// Whether the error means that the disk or the user's quota is full.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns the directory that contains `path`, or `None` for the root directory.
#[must_use]
pub fn folder_above(path: &Path) -> Option<&Path> {
    let parent = path.parent()?;
    Some(if parent.as_os_str().is_empty() { Path::new(".") } else { parent })
}

/// An open file with positional reads and writes.
pub trait File: Send + Sync + 'static {
    /// The length of the file in bytes.
    ///
    /// # Errors
    /// Any OS error.
    fn len(&self) -> io::Result<u64>;

    /// The number of the file's bytes that occupy disk space, at most [`len`](Self::len). The unwritten parts of
    /// a sparse file do not count. The default implementation assumes that no file is sparse.
    ///
    /// # Errors
    /// Any OS error.
    fn allocated(&self) -> io::Result<u64> {
        self.len()
    }

    /// Whether the length of the file is zero.
    ///
    /// # Errors
    /// The errors of [`len`](Self::len).
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Fills `buffer` with the bytes starting at `offset`.
    ///
    /// # Errors
    /// [`io::ErrorKind::UnexpectedEof`] if the file is too short, or any other OS error.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`. Extends the file if needed.
    ///
    /// # Errors
    /// Any OS error. The write may have partially completed.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Like [`write_all_at`](Self::write_all_at), but bypasses the page cache if the file system supports that.
    /// The bytes are still durable only after [`sync_data`](Self::sync_data).
    ///
    /// The offset, the length and the address of `bytes` should be multiples of 4096. Otherwise the write may use
    /// the page cache. During the call, no other thread may use this handle. The write can evict neighbouring
    /// pages from the cache, even if they are mapped.
    ///
    /// # Errors
    /// The errors of [`write_all_at`](Self::write_all_at).
    fn write_direct_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    /// Opens a second handle to this file for direct I/O, or returns `None` if that is unsupported. The handle's
    /// [`write_all_at`](Self::write_all_at) bypasses the page cache without the mode-switching system calls of
    /// [`write_direct_at`](Self::write_direct_at). Unaligned writes fail with [`io::ErrorKind::InvalidInput`].
    fn open_direct(&self) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// Opens a second handle to this file whose [`read_exact_at`](Self::read_exact_at) bypasses the page cache, or
    /// returns `None` if that is unsupported. A read may fail unless its offset, length and address are multiples of 4096.
    fn open_direct_reader(&self) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// Changes the length of the file. New bytes are zero.
    ///
    /// # Errors
    /// Any OS error.
    fn set_len(&self, length: u64) -> io::Result<()>;

    /// Makes all written bytes and the length of the file durable.
    ///
    /// # Errors
    /// Any OS error. See the [`Fs`] contract.
    #[track_caller]
    fn sync_data(&self) -> io::Result<()>;

    /// Removes the file's synced pages from the page cache, so that the next read comes from the disk. An
    /// implementation may do nothing.
    ///
    /// # Errors
    /// Any OS error.
    fn drop_cache(&self) -> io::Result<()>;

    /// Returns the file descriptor for memory mapping, or `None` if this is not a real OS file.
    fn descriptor(&self) -> Option<BorrowedFd<'_>>;
}
