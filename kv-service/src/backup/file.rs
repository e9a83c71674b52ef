//! Loads a [`Backup`] from a kvd backup file, an etcd snapshot or a stopped node's data directory.

use std::fmt;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use kv_client::internal::escape::printable;

use super::etcd::directory::EtcdDirectory;
use super::etcd::read as etcd;
use super::{BackupError, RestoreOptions, data_dir};
use crate::backup::format::{self, ReadError};
use crate::config::time;
use crate::layout::{self, Contents};
use crate::memory::{self, Allowance, Shortage};
use crate::store::journal::HistoryPoint;
use crate::store::revision_clock::RevisionFloor;
use crate::store::{Keep, Loaded, Store, Summary};
use crate::tasks::retention;

/// A complete backup that was read into memory.
#[derive(Debug)]
pub struct Backup {
    path: PathBuf,
    pub(super) store: Store,
    pub(super) summary: Summary,
    pub(super) is_from_etcd: bool,
    /// Warnings about data that is, or may be, missing from the store.
    pub(super) warnings: Vec<String>,
    pub(super) origin: Option<Origin>,
}

/// The restore point in a continuous backup that a [`Backup`] was rebuilt from.
#[derive(Clone, Debug)]
pub(super) struct Origin {
    pub(super) cluster: String,
    pub(super) restore_point: HistoryPoint,
    /// Lower bounds for the new cluster's first revision.
    pub(super) floor: RevisionFloor,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} of the cluster {}",
            time::display_restore_point(self.restore_point),
            printable(&self.cluster)
        )
    }
}

impl Backup {
    pub(super) fn new(path: &Path, loaded: impl Into<Loaded>, warnings: Vec<String>) -> Self {
        let Loaded { store, summary } = loaded.into();
        Self { path: path.to_owned(), store, summary, is_from_etcd: false, warnings, origin: None }
    }

    pub(crate) fn from_etcd(path: &Path, loaded: Loaded, warnings: Vec<String>) -> Self {
        Self { is_from_etcd: true, ..Self::new(path, loaded, warnings) }
    }

    /// Reads a backup, an etcd snapshot, or the data directory of a stopped node, and verifies all of it. Needs as
    /// much memory as a node that holds the same state.
    ///
    /// # Errors
    /// [`BackupError`]: the file is not a backup, it is corrupt, or it does not fit into the memory that the
    /// container has left.
    pub fn read(path: &Path) -> Result<Self, BackupError> {
        Self::load_or_estimate_memory(path, true, None)
    }

    /// Like [`read`](Self::read), but ignores the hash of an etcd snapshot. Use this for a copy of `member/snap/db`,
    /// which has no hash.
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub fn read_without_hash(path: &Path) -> Result<Self, BackupError> {
        Self::load_or_estimate_memory(path, false, None)
    }

    /// Like [`read`](Self::read), but does not load history that a [restore](super::restore()) with these options
    /// would drop. If `verify_hash` is false, the hash is ignored as in [`read_without_hash`](Self::read_without_hash).
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub fn read_for(path: &Path, options: &RestoreOptions, verify_hash: bool) -> Result<Self, BackupError> {
        Self::load_or_estimate_memory(path, verify_hash, Some(options))
    }

    /// Runs the same checks as [`read`](Self::read) and returns a report. When verifying a file, it keeps only the keys
    /// in memory, without values or history. In a kvd data directory, it also checks the term and the vote,
    /// which a node needs but a restore does not.
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub fn verify(path: &Path, verify_hash: bool) -> Result<impl fmt::Display + use<>, BackupError> {
        if path.is_dir() && Contents::detect(path) != Contents::Etcd {
            let (store, warnings) = data_dir::verify(&layout::storage_dir(path))?;
            return Ok(Self::new(path, store, warnings));
        }
        Self::load(path, verify_hash, &|_| Keep::Summary)
    }

    /// Loads the backup. If memory runs out, rereads it without values to report how much is needed.
    fn load_or_estimate_memory(
        path: &Path,
        verify_hash: bool,
        restore: Option<&RestoreOptions>,
    ) -> Result<Self, BackupError> {
        let keep = |is_from_etcd| match restore {
            Some(options) if !options.keeps_history(is_from_etcd) => Keep::NewestRevision,
            _ => Keep::Everything,
        };
        let mut shortage = match Self::load(path, verify_hash, &keep) {
            Err(BackupError::Read { source, .. })
                if let Some(shortage) = Shortage::from_io_error(&source) =>
            {
                shortage
            }
            result => return result,
        };
        let mut advice = String::new();
        if let Ok(Self { summary, is_from_etcd, .. }) = Self::load(path, verify_hash, &|_| Keep::Summary) {
            let with_history = memory::allocated(summary.footprint.size());
            let without_history = memory::allocated(summary.peak_live);
            shortage.needed =
                if keep(is_from_etcd) == Keep::Everything { with_history } else { without_history };
            if restore.is_some() && without_history < shortage.needed {
                advice = format!(
                    ". With --without-history, the restore needs {} MiB less",
                    (with_history - without_history) >> 20
                );
            }
        }
        let source = io::Error::new(io::ErrorKind::OutOfMemory, format!("{shortage}{advice}"));
        Err(BackupError::Read { path: path.to_owned(), source })
    }

    /// Detects the kind of source and loads it. `keep(is_from_etcd)` decides how much of the data to keep in memory.
    fn load(path: &Path, verify_hash: bool, keep: &dyn Fn(bool) -> Keep) -> Result<Self, BackupError> {
        if Contents::detect(path) == Contents::Etcd {
            let directory = EtcdDirectory::open(path, None)?;
            let mut backup = directory.read(keep(true))?;
            backup.warnings.extend(directory.newest_member_advice());
            return Ok(backup);
        }
        if path.is_dir() {
            let (store, warnings) = data_dir::read(&layout::storage_dir(path))?;
            return Ok(Self::new(path, store, warnings));
        }
        Self::load_file(path, verify_hash, keep)
    }

    fn load_file(path: &Path, verify_hash: bool, keep: &dyn Fn(bool) -> Keep) -> Result<Self, BackupError> {
        let failed = |source| BackupError::Read { path: path.to_owned(), source };
        let file = File::open(path).map_err(failed)?;
        let metadata = file.metadata().map_err(failed)?;
        if !metadata.is_file() {
            return Err(failed(io::Error::other("not a regular file; save the backup to a file first")));
        }
        let length = metadata.len();
        let is_database = etcd::is_database(&file);
        let is_from_etcd = is_database && !etcd::is_backup(&file, length);
        let verify_hash = verify_hash || etcd::needs_hash_check(&file, length);
        let keep = keep(is_from_etcd);
        let read = match is_from_etcd {
            true => etcd::read(&file, length, verify_hash, keep),
            false if is_database => etcd::read_backup(&file, length, keep).map(|loaded| (loaded, Vec::new())),
            false => {
                format::read(file, length, keep, &Allowance::new(length)).map(|loaded| (loaded, Vec::new()))
            }
        };
        let (loaded, mut warnings) = read.map_err(|error| read_error(path, length, error))?;
        if is_from_etcd && !verify_hash {
            warnings.push(
                "the hash was not checked, so corrupt values go undetected. If this file is a copy of \
                 member/snap/db, it may also lack the most recent writes"
                    .to_owned(),
            );
        }
        Ok(Self { is_from_etcd, ..Self::new(path, loaded, warnings) })
    }

    /// The file or directory that the backup was read from.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The saved state.
    #[must_use]
    pub const fn store(&self) -> &Store {
        &self.store
    }
}

pub(super) fn read_error(path: &Path, length: u64, error: ReadError) -> BackupError {
    let path = path.to_owned();
    match error {
        ReadError::Io(source) => BackupError::Read { path, source },
        ReadError::Length => BackupError::Length { path, found: length },
        ReadError::Corrupt(reason) => BackupError::Damaged { path, reason },
        ReadError::Newer(format) => {
            BackupError::Newer { path, found: format.into(), newest: crate::store::SNAPSHOT_FORMAT.into() }
        }
    }
}

impl fmt::Display for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary { stats, footprint, users, .. } = self.summary;
        let kind = match self.is_from_etcd {
            true if self.path.is_dir() => "etcd data directory",
            true => "etcd snapshot",
            false if self.path.is_dir() && self.origin.is_none() => "data directory",
            false => "backup",
        };
        writeln!(f, "{}: the {kind} is intact\n", printable(&self.path.to_string_lossy()))?;
        if let Some(origin) = &self.origin {
            writeln!(f, "  moment     {origin}")?;
        }
        writeln!(f, "  keys       {}", stats.keys)?;
        writeln!(f, "  size       {} bytes of keys and values", stats.bytes)?;
        let (used, mebibytes) = (retention::used_bytes(&stats), |bytes: u64| bytes.div_ceil(1 << 20));
        let needed = memory::needed_limit(footprint);
        writeln!(
            f,
            "  memory     {} MiB of the quota; a node needs {} MiB",
            mebibytes(used),
            mebibytes(needed)
        )?;
        writeln!(f, "  revisions  {} to {}", stats.oldest_revision, stats.revision)?;
        writeln!(f, "  leases     {}", stats.leases)?;
        match self.is_from_etcd {
            true => write!(f, "  users      {users}")?,
            false => write!(f, "  sessions   {}", stats.sessions)?,
        }
        self.warnings.iter().try_for_each(|warning| write!(f, "\nwarning: {}", printable(warning)))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::fs;

    use raft_core::state_machine::StateMachine;
    use sha2::{Digest, Sha256};

    use super::*;
    use crate::backup::format::{Contents, HASH_BYTES, write};

    fn backup_bytes() -> Vec<u8> {
        let contents = Contents::measure(Store::new().freeze()).unwrap();
        let mut bytes = Vec::new();
        write(&contents, &mut bytes).unwrap();
        assert_eq!(bytes.len() as u64, contents.length());
        bytes
    }

    fn read(bytes: &[u8]) -> Result<Backup, BackupError> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup");
        fs::write(&path, bytes).unwrap();
        Backup::read(&path)
    }

    #[test]
    fn a_backup_contains_the_state() {
        assert_eq!(read(&backup_bytes()).unwrap().store().checkpoint(), Store::new().checkpoint());
    }

    #[test]
    fn a_newer_format_is_not_reported_as_corrupt() {
        let mut bytes = backup_bytes();
        bytes.truncate(bytes.len() - HASH_BYTES as usize);
        assert_eq!(bytes[1], 1);
        bytes[1] = 9;
        bytes.extend(Sha256::digest(&bytes));
        let error = read(&bytes).unwrap_err();
        assert_matches!(error, BackupError::Newer { found: 9, .. });
        assert!(error.to_string().ends_with("upgrade this binary"), "{error}");
    }

    #[test]
    fn each_changed_byte_is_detected() {
        let bytes = backup_bytes();
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_matches!(read(&changed), Err(BackupError::Damaged { .. }), "byte {at}");
        }
        let truncated = &bytes[..bytes.len() - 1];
        assert_matches!(read(truncated), Err(BackupError::Length { found, .. }) if found == truncated.len() as u64);
        assert_matches!(read(&bytes[512..]), Err(BackupError::Damaged { .. }));
    }
}
