//! A file system that calls a hook before each operation. The hook can return an error, block, or panic.

use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_core::fs::{File, Fs};

/// The kind of the next operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    /// Changes file names, or opens a file for writing.
    Change,
    /// Reads the bytes `start..end`.
    Read {
        start: u64,
        end: u64,
    },
    Write,
    /// Reported right after `Write` if the write bypasses the page cache.
    Direct,
    Sync,
    FreeSpace,
}

type Hook = Arc<dyn Fn(Call) -> io::Result<()> + Send + Sync>;

#[derive(Clone)]
pub(crate) struct HookFs<F> {
    inner: F,
    hook: Hook,
    /// The disk reports at most this number of free bytes.
    pub(crate) free: Arc<AtomicU64>,
}

impl<F> HookFs<F> {
    pub(crate) fn new(inner: F, hook: impl Fn(Call) -> io::Result<()> + Send + Sync + 'static) -> Self {
        Self { inner, hook: Arc::new(hook), free: Arc::new(AtomicU64::new(u64::MAX)) }
    }
}

pub(crate) struct HookFile<T> {
    inner: T,
    hook: Hook,
}

impl<F: Fs> Fs for HookFs<F> {
    type File = HookFile<F::File>;
    type Lock = F::Lock;

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        (self.hook)(Call::Change)?;
        self.inner.create_dir_all(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.inner.read_dir(path)
    }

    fn create_new(&self, path: &Path) -> io::Result<Self::File> {
        (self.hook)(Call::Change)?;
        Ok(HookFile { inner: self.inner.create_new(path)?, hook: self.hook.clone() })
    }

    fn open(&self, path: &Path, writable: bool) -> io::Result<Self::File> {
        if writable {
            (self.hook)(Call::Change)?;
        }
        Ok(HookFile { inner: self.inner.open(path, writable)?, hook: self.hook.clone() })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        (self.hook)(Call::Change)?;
        self.inner.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        (self.hook)(Call::Change)?;
        self.inner.remove_file(path)
    }

    fn available(&self, path: &Path) -> io::Result<u64> {
        // The hook simulates a full disk by returning an error.
        let free = if (self.hook)(Call::FreeSpace).is_err() { 0 } else { self.free.load(Ordering::SeqCst) };
        Ok(free.min(self.inner.available(path)?))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        (self.hook)(Call::Sync)?;
        self.inner.sync_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Self::Lock> {
        (self.hook)(Call::Change)?;
        self.inner.lock(path)
    }

    fn salt(&self) -> u32 {
        self.inner.salt()
    }
}

impl<T: File> File for HookFile<T> {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn allocated(&self) -> io::Result<u64> {
        self.inner.allocated()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        (self.hook)(Call::Read { start: offset, end: offset + buffer.len() as u64 })?;
        self.inner.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        (self.hook)(Call::Write)?;
        self.inner.write_all_at(bytes, offset)
    }

    fn write_direct_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let remainders = [bytes.as_ptr().addr(), bytes.len(), offset as usize].map(|number| number % 4096);
        assert_eq!(remainders, [0; 3], "address, length and offset are aligned");
        (self.hook)(Call::Write)?;
        (self.hook)(Call::Direct)?;
        self.inner.write_direct_at(bytes, offset)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        (self.hook)(Call::Write)?;
        self.inner.set_len(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        (self.hook)(Call::Sync)?;
        self.inner.sync_data()
    }

    fn drop_cache(&self) -> io::Result<()> {
        self.inner.drop_cache()
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}
