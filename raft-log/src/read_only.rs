//! A file system that refuses changes, for inspections.

use std::io::{self, ErrorKind};
use std::os::fd::BorrowedFd;
use std::path::Path;

use raft_core::fs::{File, Fs};

/// Wraps a file system: forwards reads, and returns an error for changes and locks. Syncs do nothing.
///
/// Its files cannot be mapped into memory, because another process may change them.
#[derive(Clone)]
pub(crate) struct ReadOnly<F>(pub(crate) F);

fn read_only_error<T>() -> io::Result<T> {
    Err(ErrorKind::ReadOnlyFilesystem.into())
}

impl<F: Fs> Fs for ReadOnly<F> {
    type File = ReadOnly<F::File>;
    type Lock = ();

    fn create_dir_all(&self, _path: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.0.read_dir(path)
    }

    fn create_new(&self, _path: &Path) -> io::Result<Self::File> {
        read_only_error()
    }

    fn open(&self, path: &Path, _writable: bool) -> io::Result<Self::File> {
        self.0.open(path, false).map(ReadOnly)
    }

    fn rename(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn remove_file(&self, _path: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn sync_dir(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    fn lock(&self, _path: &Path) -> io::Result<()> {
        read_only_error()
    }
}

impl<F: File> File for ReadOnly<F> {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn allocated(&self) -> io::Result<u64> {
        self.0.allocated()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, _bytes: &[u8], _offset: u64) -> io::Result<()> {
        read_only_error()
    }

    fn set_len(&self, _length: u64) -> io::Result<()> {
        read_only_error()
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn drop_cache(&self) -> io::Result<()> {
        Ok(())
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}
