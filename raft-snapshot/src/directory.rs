//! A snapshot store's directory: locking, file names, and file operations that include the path in errors.
//!
//! The store, its worker and every `ChunkSink` keep a reference to the directory. So the directory stays locked
//! until all of them are dropped.
//!
//! Invariant (failed-sync): after a failed fsync of the directory, the store never syncs the directory again. A
//! later success would not prove that the file names are durable. After such a failure, the node stops,
//! because the store cannot publish a snapshot without an fsync.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use raft_core::fs::{File, Fs, LOCK_FILE, folder_above};
use raft_core::storage::StoreError;

use crate::error::{FsError, OpenError, SyncFailedBefore};
use crate::name::Name;

/// A locked directory.
pub(crate) struct Directory<F: Fs> {
    fs: F,
    path: PathBuf,
    sync_error: OnceLock<StoreError>,
    _lock: F::Lock,
}

impl<F: Fs> Directory<F> {
    /// Locks the directory, and creates it if it does not exist. Also syncs the directory and its parent directory.
    ///
    /// The fsyncs are needed because an earlier process that was killed may have created or renamed files
    /// without syncing the directory.
    pub(crate) fn open(fs: F, path: &Path) -> Result<Self, OpenError> {
        fs.create_dir_all(path).map_err(fs_error("create the directory", path))?;
        if let Some(parent) = folder_above(path) {
            fs.sync_dir(parent).map_err(fs_error("sync the directory", parent))?;
        }
        let lock_path = path.join(LOCK_FILE);
        let lock = match fs.lock(&lock_path) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(OpenError::Locked { path: lock_path });
            }
            lock => lock.map_err(fs_error("lock this file", &lock_path))?,
        };
        let directory = Self { fs, path: path.to_owned(), sync_error: OnceLock::new(), _lock: lock };
        directory.sync()?;
        Ok(directory)
    }

    pub(crate) fn path_of(&self, name: Name) -> PathBuf {
        self.path.join(name.to_string())
    }

    /// The names of the store's files (published, partial and corrupt snapshots), in any order. Ignores other files.
    pub(crate) fn names(&self) -> Result<Vec<Name>, FsError> {
        let names = self.fs.read_dir(&self.path).map_err(fs_error("list the directory", &self.path))?;
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }

    pub(crate) fn create_new(&self, path: &Path) -> Result<F::File, FsError> {
        self.fs.create_new(path).map_err(fs_error("create the file", path))
    }

    /// Opens a file for reading.
    pub(crate) fn open_file(&self, path: &Path) -> Result<F::File, FsError> {
        self.fs.open(path, false).map_err(fs_error("open the file", path))
    }

    /// Opens a file for reading and writing. Creates it if it does not exist.
    pub(crate) fn open_or_create(&self, path: &Path) -> Result<F::File, FsError> {
        match self.fs.open(path, true) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.create_new(path),
            file => file.map_err(fs_error("open the file for writing", path)),
        }
    }

    pub(crate) fn rename(&self, from: &Path, to: &Path) -> Result<(), FsError> {
        self.fs.rename(from, to).map_err(fs_error("rename the file", from))
    }

    /// Removes a file. Does nothing if it does not exist.
    pub(crate) fn remove(&self, path: &Path) -> Result<(), FsError> {
        match self.fs.remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(fs_error("remove the file", path)),
        }
    }

    /// Removes a partial file that is no longer needed. A failure is only logged, so that it does not hide an
    /// earlier error that the caller is handling.
    pub(crate) fn discard(&self, path: &Path) {
        if let Err(error) = self.remove(path) {
            tracing::warn!(%error, "cannot remove a partial snapshot; it will be removed at the next startup");
        }
    }

    /// The free space for new files in bytes.
    pub(crate) fn available(&self) -> Result<u64, FsError> {
        self.fs.available(&self.path).map_err(fs_error("measure the free space of the directory", &self.path))
    }

    /// Makes the file names in the directory durable.
    #[track_caller]
    pub(crate) fn sync(&self) -> Result<(), FsError> {
        let describe = |error| fs_error("sync the directory", &self.path)(error);
        if self.sync_error.get().is_some() {
            return Err(describe(io::Error::other(SyncFailedBefore)));
        }
        self.fs.sync_dir(&self.path).map_err(|error| {
            let copy = io::Error::new(error.kind(), error.to_string());
            self.sync_error.get_or_init(|| Arc::new(describe(copy)));
            describe(error)
        })
    }

    /// The error from the first failed fsync of the directory.
    pub(crate) fn sync_error(&self) -> Option<StoreError> {
        self.sync_error.get().cloned()
    }
}

/// Makes the bytes of a file durable.
#[track_caller]
pub(crate) fn sync_file(file: &impl File, path: &Path) -> Result<(), FsError> {
    let synced = file.sync_data();
    synced.map_err(fs_error("sync the file", path))
}

/// Drops the cached pages of a file, so that the next read comes from the disk.
pub(crate) fn drop_cache(file: &impl File, path: &Path) -> Result<(), FsError> {
    file.drop_cache().map_err(fs_error("drop the cached pages of the file", path))
}

/// Adds the operation and path to an I/O error.
pub(crate) fn fs_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FsError {
    move |source| FsError { doing, path: path.to_owned(), source }
}
