//! Prevents etcd from starting during and after a takeover, without modifying its files.
//!
//! The fence is a directory named like the last possible WAL segment, so etcd tries to read it and fails. `mkdir` is
//! atomic and works wherever the WAL is stored, and `rmdir` lifts the fence.
//!
//! A separate WAL directory (`--wal-dir`) stays in place after the takeover. kvd then *seals* the fence by creating a
//! file inside it. That makes `rmdir` fail, so etcd can never replay the stale WAL over newer data.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rustix::fs::FlockOperation::NonBlockingLockShared;
use rustix::fs::fcntl_lock;
use rustix::io::Errno;

const NAME: &str = "ffffffffffffffff-ffffffffffffffff.wal";
const SEAL: &str = "README";
const NOTICE: &str = "kvd has taken over etcd's data, so this WAL is now outdated. This directory keeps etcd from replaying the \
     WAL.\nTo return to etcd, see \"Go back to etcd\" in the kvd manual.\n";

#[derive(Clone, Debug)]
pub(crate) struct Fence {
    wal_dir: PathBuf,
}

impl Fence {
    pub(crate) fn new(wal_dir: &Path) -> Self {
        Self { wal_dir: wal_dir.to_owned() }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.wal_dir.join(NAME)
    }

    pub(crate) fn is_set(&self) -> bool {
        self.path().is_dir()
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.path().join(SEAL).exists()
    }

    /// Whether the directory has a segment that etcd could read.
    pub(crate) fn has_segments(&self) -> bool {
        self.segments().next().is_some()
    }

    /// Whether a running etcd has locked a segment.
    pub(crate) fn is_in_use(&self) -> bool {
        let mut files = self.segments().filter_map(|path| File::open(path).ok());
        files.any(|file| matches!(fcntl_lock(file, NonBlockingLockShared), Err(Errno::AGAIN | Errno::ACCESS)))
    }

    pub(crate) fn segments(&self) -> impl Iterator<Item = PathBuf> {
        let paths = self.wal_dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "wal") && path.is_file())
    }

    pub(crate) fn set(&self) -> io::Result<()> {
        fs::create_dir_all(self.path())?;
        File::open(&self.wal_dir)?.sync_all()
    }

    pub(crate) fn lift(&self) -> io::Result<()> {
        match fs::remove_dir(self.path()) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(()),
            removed => removed.and_then(|()| File::open(&self.wal_dir)?.sync_all()),
        }
    }

    /// Removes the fence even if it is sealed. Call this only once the WAL matches the database again.
    pub(crate) fn remove(&self) -> io::Result<()> {
        if self.is_sealed() {
            fs::remove_file(self.path().join(SEAL))?;
        }
        self.lift()
    }

    pub(crate) fn seal(&self) -> io::Result<()> {
        self.set()?;
        fs::write(self.path().join(SEAL), NOTICE)?;
        File::open(self.path())?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fence_without_a_seal_can_be_lifted() {
        let dir = tempfile::tempdir().unwrap();
        let fence = Fence::new(dir.path());
        fence.lift().unwrap();
        fence.set().unwrap();
        assert!(fence.is_set() && !fence.is_sealed() && !fence.has_segments());
        fence.lift().unwrap();
        assert!(!fence.is_set());
        fence.seal().unwrap();
        fence.lift().unwrap_err();
        assert!(fence.is_sealed());
    }
}
