//! [`StdFs`], the real file system.

use std::fs::{self, OpenOptions, TryLockError};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use super::{File, Fs};

/// The real file system.
///
/// Direct I/O is used only on Linux; other systems use the page cache. Cached pages can be dropped only on
/// Linux and FreeBSD, so elsewhere a verification read may be served from the page cache.
#[derive(Clone, Copy, Debug, Default)]
pub struct StdFs;

impl Fs for StdFs {
    type File = fs::File;
    type Lock = StdLock;

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(path)? {
            // Skips names that are not UTF-8. Only other programs create such names.
            names.extend(entry?.file_name().into_string().ok());
        }
        Ok(names)
    }

    fn create_new(&self, path: &Path) -> io::Result<Self::File> {
        OpenOptions::new().read(true).write(true).create_new(true).open(path)
    }

    fn open(&self, path: &Path, writable: bool) -> io::Result<Self::File> {
        OpenOptions::new().read(true).write(writable).open(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn available(&self, path: &Path) -> io::Result<u64> {
        let disk = rustix::fs::statvfs(path)?;
        // A total size of zero means that the file system has no size limit, as with some in-memory ones.
        Ok(if disk.f_blocks == 0 { u64::MAX } else { disk.f_bavail.saturating_mul(disk.f_frsize) })
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        fs::File::open(path)?.sync_all()
    }

    fn lock(&self, path: &Path) -> io::Result<Self::Lock> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(StdLock(file)),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

/// An exclusive OS file lock, released on drop.
#[derive(Debug)]
pub struct StdLock(fs::File);

impl Drop for StdLock {
    fn drop(&mut self) {
        // Closing the file may not release the lock: a forked child shares the lock until it calls `exec`.
        drop(self.0.unlock());
    }
}

impl File for fs::File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn allocated(&self) -> io::Result<u64> {
        // The unit of `st_blocks`, regardless of the file system's block size.
        const BLOCK_BYTES: u64 = 512;
        let metadata = self.metadata()?;
        Ok(metadata.len().min(metadata.blocks() * BLOCK_BYTES))
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        FileExt::write_all_at(self, bytes, offset)
    }

    #[cfg(target_os = "linux")]
    fn write_direct_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

        // Set `O_DIRECT` for this write only, because it makes unaligned reads and writes fail.
        let flags = fcntl_getfl(self)?;
        if fcntl_setfl(self, flags | OFlags::DIRECT).is_ok() {
            let written = FileExt::write_all_at(self, bytes, offset);
            fcntl_setfl(self, flags)?;
            let is_unaligned = matches!(&written, Err(error) if error.kind() == io::ErrorKind::InvalidInput);
            if !is_unaligned {
                return written;
            }
        }
        FileExt::write_all_at(self, bytes, offset)
    }

    #[cfg(target_os = "linux")]
    fn open_direct(&self) -> Option<Self> {
        reopen_direct(self, rustix::fs::OFlags::WRONLY)
    }

    #[cfg(target_os = "linux")]
    fn open_direct_reader(&self) -> Option<Self> {
        reopen_direct(self, rustix::fs::OFlags::RDONLY)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        Self::set_len(self, length)
    }

    fn sync_data(&self) -> io::Result<()> {
        // On macOS, std uses `F_FULLFSYNC`, because a plain `fsync` does not flush the drive's cache.
        Self::sync_data(self)
    }

    fn drop_cache(&self) -> io::Result<()> {
        #[cfg(any(target_os = "linux", target_os = "freebsd"))]
        rustix::fs::fadvise(self, 0, None, rustix::fs::Advice::DontNeed)?;
        Ok(())
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.as_fd())
    }
}

/// Opens `file` again for direct I/O. This works even if the file has been renamed or removed.
#[cfg(target_os = "linux")]
fn reopen_direct(file: &fs::File, access: rustix::fs::OFlags) -> Option<fs::File> {
    use rustix::fs::{Mode, OFlags, open};
    use std::os::fd::AsRawFd;

    let flags = access | OFlags::DIRECT | OFlags::CLOEXEC;
    open(format!("/proc/self/fd/{}", file.as_raw_fd()), flags, Mode::empty()).ok().map(fs::File::from)
}
