//! Defines the file system interface of raft-log and raft-snapshot. `StdFs` is the real file system.
//! `testing::SimFs` is a simulated one, in which a crash can lose unsynced data and directory entries. Both
//! crates work on either file system.
//!
//! The rules for durability are those of Linux. Written bytes are durable after [`File::sync_data`]. The
//! creation, renaming or removal of a file is durable after [`Fs::sync_dir`] of its directory. These two methods
//! are `#[track_caller]`, so that a test can identify one call site and skip all its syncs. If a simulated
//! crash then causes a failure, the test has shown that the skipped sync is necessary.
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
/// * Errors are those of the operating system, without the path. The caller adds the path.
/// * On a full disk, a write that extends a file fails with [`io::ErrorKind::StorageFull`] or
///   [`io::ErrorKind::QuotaExceeded`].
/// * After an error of [`File::sync_data`] or [`Fs::sync_dir`], the caller must not rely on a later sync,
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
    /// An error of the operating system.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Returns the names in a directory, in any order. Omits names that are not UTF-8, because raft-log and
    /// raft-snapshot create no such names.
    ///
    /// # Errors
    /// An error of the operating system.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>>;

    /// Creates a new file for reading and writing.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`], or another error of the operating system.
    fn create_new(&self, path: &Path) -> io::Result<Self::File>;

    /// Opens an existing file for reading, and for writing if `writable` is true.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`], or another error of the operating system.
    fn open(&self, path: &Path, writable: bool) -> io::Result<Self::File>;

    /// Renames a file. If a file named `to` exists, it is replaced.
    ///
    /// # Errors
    /// An error of the operating system.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// An error of the operating system.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Returns the free space of the file system at `path` in bytes, or [`u64::MAX`] if it is unknown. The
    /// space is not reserved, so other programs may use it up.
    ///
    /// # Errors
    /// An error of the operating system.
    fn available(&self, path: &Path) -> io::Result<u64> {
        let _ = path;
        Ok(u64::MAX)
    }

    /// Makes the creation, renaming and removal of files in a directory durable.
    ///
    /// # Errors
    /// An error of the operating system. See the contract of this trait.
    #[track_caller]
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Locks the file `path` exclusively. Creates the file if it does not exist. Fails at once if another
    /// process holds the lock.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if another process has the lock, or another error of the operating
    /// system.
    fn lock(&self, path: &Path) -> io::Result<Self::Lock>;

    /// Returns an unpredictable number for the checksums of a new file. A simulated file system returns a constant
    /// instead, so that its runs are reproducible.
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
    let above = path.parent()?;
    Some(if above.as_os_str().is_empty() { Path::new(".") } else { above })
}

/// An open file. Each read and write gets its offset as an argument.
pub trait File: Send + Sync + 'static {
    /// The length of the file in bytes.
    ///
    /// # Errors
    /// An error of the operating system.
    fn len(&self) -> io::Result<u64>;

    /// The number of the file's bytes that occupy disk space, at most [`len`](Self::len). The unwritten parts of
    /// a sparse file do not count. The default implementation assumes that no file is sparse.
    ///
    /// # Errors
    /// An error of the operating system.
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

    /// Reads bytes from `offset` on until `buffer` is full.
    ///
    /// # Errors
    /// [`io::ErrorKind::UnexpectedEof`] if the file is too short, or another error of the operating system.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`. Extends the file if needed.
    ///
    /// # Errors
    /// An error of the operating system. The file may then contain some of the bytes.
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

    /// Opens a second handle of this file, whose [`write_all_at`](Self::write_all_at) bypasses the page cache. That saves
    /// the system calls with which [`write_direct_at`](Self::write_direct_at) switches the mode. Such a write fails with
    /// [`io::ErrorKind::InvalidInput`] if it is not aligned. Returns `None` if the system has no such handles.
    fn open_direct(&self) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// Changes the length of the file. New bytes are zero.
    ///
    /// # Errors
    /// An error of the operating system.
    fn set_len(&self, length: u64) -> io::Result<()>;

    /// Makes all written bytes and the length of the file durable.
    ///
    /// # Errors
    /// An error of the operating system. See the contract of [`Fs`].
    #[track_caller]
    fn sync_data(&self) -> io::Result<()>;

    /// Removes the file's synced pages from the page cache, so that the next read comes from the disk. An
    /// implementation may do nothing.
    ///
    /// # Errors
    /// An error of the operating system.
    fn drop_cache(&self) -> io::Result<()>;

    /// Returns the file descriptor, for memory mapping. `None` if this is not a file of the operating system.
    fn descriptor(&self) -> Option<BorrowedFd<'_>>;
}
