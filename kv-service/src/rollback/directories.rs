//! Locates and locks a member's data directory and WAL directory for a rollback to etcd.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf, absolute};

use anyhow::{Result, anyhow};

use super::swap;
use crate::config::RollbackConfig;
use crate::layout::{self, ETCD_DATABASE, ETCD_WAL, MEMBER};
use crate::node::data_dir::{LOCK, lock_shared};
use crate::takeover::fence::Fence;
use crate::takeover::switch;

/// A member's locked directories. Neither kvd nor etcd can use them until this is dropped.
pub(super) struct Directories {
    pub(super) data: PathBuf,
    /// The WAL directory. The path is relative to the `member` directory if the WAL is inside that directory, and
    /// absolute otherwise.
    wal: PathBuf,
    /// The user and group that run the node.
    owner: (u32, u32),
    locks: Vec<File>,
}

impl Directories {
    /// Locks the directories, and recovers from an interrupted rollback or takeover (the in-place migration from etcd
    /// to kvd). Afterwards the directories belong entirely to kvd or entirely to etcd.
    pub(super) fn lock(settings: &RollbackConfig) -> Result<Self> {
        let mut directories = Self::locate(settings).map_err(|error| {
            anyhow!(
                "cannot access {}: {error}. Check --data-dir or ETCD_DATA_DIR, and run the command as root",
                settings.dir.display()
            )
        })?;
        directories.lock_directory()?;
        directories.lock_files()?;
        swap::complete_or_undo(&directories)?;
        let data = &directories.data;
        if switch::is_committed(data) {
            switch::complete(data)
                .map_err(|error| anyhow!("{}: cannot complete the takeover: {error}", data.display()))?;
        }
        // Recovery may have replaced the files, so read the owner and lock them again.
        directories.owner = owner(data)?;
        directories.lock_files()?;
        Ok(directories)
    }

    fn locate(settings: &RollbackConfig) -> io::Result<Self> {
        let data = settings.dir.canonicalize()?;
        let member = data.join(MEMBER);
        let wal = match &settings.wal_dir {
            Some(path) => resolve(&absolute(path)?),
            None => PathBuf::from(ETCD_WAL),
        };
        let wal = wal.strip_prefix(&member).unwrap_or(&wal).to_owned();
        Ok(Self { owner: owner(&data)?, data, wal, locks: Vec::new() })
    }

    /// Takes the same lock that a node holds during a takeover.
    fn lock_directory(&mut self) -> Result<()> {
        let file =
            File::open(&self.data).map_err(|error| lock_error(&self.data, TryLockError::Error(error)))?;
        file.try_lock().map_err(|error| lock_error(&self.data, error))?;
        self.locks.push(file);
        Ok(())
    }

    fn lock_files(&mut self) -> Result<()> {
        for path in [layout::storage_dir(&self.data).join(LOCK), self.member().join(ETCD_DATABASE)] {
            if path.exists() {
                self.locks.extend(lock_shared(&path).map_err(|error| lock_error(&path, error))?);
            }
        }
        if self.fence().is_in_use() {
            return Err(lock_error(&self.wal(), TryLockError::WouldBlock));
        }
        Ok(())
    }

    pub(super) fn member(&self) -> PathBuf {
        self.data.join(MEMBER)
    }

    /// etcd's original `member` directory, which the takeover moved aside.
    pub(super) fn original_member(&self) -> PathBuf {
        let nested = layout::old_etcd_path(&self.data, true);
        if nested.exists() { nested } else { layout::old_etcd_path(&self.data, false) }
    }

    /// The WAL directory for the given `member` directory.
    pub(super) fn wal_of(&self, member: &Path) -> PathBuf {
        member.join(&self.wal)
    }

    pub(super) fn wal(&self) -> PathBuf {
        self.wal_of(&self.member())
    }

    pub(super) fn fence(&self) -> Fence {
        Fence::new(&self.wal())
    }

    /// Recursively chowns a new file or directory to the node's user, and fsyncs it.
    pub(super) fn chown_and_sync(&self, path: &Path) -> io::Result<()> {
        let (user, group) = self.owner;
        let metadata = path.symlink_metadata()?;
        if metadata.is_dir() {
            for entry in path.read_dir()? {
                self.chown_and_sync(&entry?.path())?;
            }
        }
        if metadata.uid() != user {
            lchown(path, Some(user), Some(group))?;
        }
        File::open(path)?.sync_all()
    }
}

/// Prefers the owner of `member`, because the data directory may be a root-owned mount point.
fn owner(data: &Path) -> io::Result<(u32, u32)> {
    let metadata = data.join(MEMBER).metadata().or_else(|_| data.metadata())?;
    Ok((metadata.uid(), metadata.gid()))
}

/// Follows the symlinks in the part of the path that exists.
fn resolve(path: &Path) -> PathBuf {
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Ok(real), ..) => real,
        (Err(_), Some(parent), Some(name)) => resolve(parent).join(name),
        _ => path.to_owned(),
    }
}

fn lock_error(path: &Path, error: TryLockError) -> anyhow::Error {
    match error {
        TryLockError::WouldBlock => {
            anyhow!("{} is in use by a running kvd or etcd: stop it first", path.display())
        }
        TryLockError::Error(error) => {
            anyhow!("cannot lock {}: {error}; run the command as root", path.display())
        }
    }
}
