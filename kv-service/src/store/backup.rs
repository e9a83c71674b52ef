//! The format of a backup.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use raft_core::snapshot::SnapshotView;
use raft_core::state_machine::StateMachine;
use sha2::{Digest, Sha256};

use super::BackupError;
use crate::store::{RestoreError, SNAPSHOT_FORMAT, Store};

/// The state is padded with zeros to a multiple of this length.
const BLOCK_BYTES: u64 = 512;

const HASH_BYTES: u64 = 32;

/// The state of a store, and the length of its backup.
pub(crate) struct Contents {
    state: Box<dyn SnapshotView>,
    state_bytes: u64,
}

impl Contents {
    /// Measures the encoded length of `state`, by encoding all of it and discarding the bytes.
    ///
    /// # Errors
    /// Fails only because of a bug, since the measurement performs no I/O.
    pub(crate) fn of(state: Box<dyn SnapshotView>) -> io::Result<Self> {
        let mut length = Length(0);
        state.write_to(&mut length)?;
        Ok(Self { state, state_bytes: length.0 })
    }

    /// The length of the file in bytes.
    pub(crate) const fn length(&self) -> u64 {
        self.state_bytes.next_multiple_of(BLOCK_BYTES) + HASH_BYTES
    }
}

/// Writes a backup.
///
/// # Errors
/// The error of `out`.
pub(crate) fn write(contents: &Contents, out: impl Write) -> io::Result<()> {
    let mut out = Hashing { inner: out, hash: Sha256::new() };
    contents.state.write_to(&mut out)?;
    let padding = contents.length() - HASH_BYTES - contents.state_bytes;
    out.write_all(&vec![0; padding as usize])?;
    let Hashing { mut inner, hash } = out;
    inner.write_all(&hash.finalize())?;
    inner.flush()
}

/// A complete backup that was read into memory.
#[derive(Debug)]
pub struct Backup {
    path: PathBuf,
    pub(super) store: Store,
}

impl Backup {
    /// Reads a backup, and verifies all of it. Needs as much memory as a node that holds the same state.
    ///
    /// # Errors
    /// [`BackupError`]: the file is not a backup, or it is damaged.
    pub fn read(path: &Path) -> Result<Self, BackupError> {
        let failed = |source| BackupError::Read { path: path.to_owned(), source };
        let damaged = |reason| BackupError::Damaged { path: path.to_owned(), reason };
        let mut file = File::open(path).map_err(failed)?;
        let metadata = file.metadata().map_err(failed)?;
        if !metadata.is_file() {
            return Err(failed(io::Error::other("not a regular file; save the backup to a file first")));
        }
        let found = metadata.len();
        let Some(hashed) = found.checked_sub(HASH_BYTES).filter(|hashed| hashed % BLOCK_BYTES == 0) else {
            return Err(BackupError::Length { path: path.to_owned(), found });
        };
        let mut store = Store::new();
        let mut state = Hashing { inner: (&mut file).take(hashed), hash: Sha256::new() };
        let restored = store.restore(&mut state);
        // A failed `restore` can leave bytes unread. The hash covers all bytes, so the rest is read here.
        io::copy(&mut state, &mut io::sink()).map_err(failed)?;
        let found = state.hash.finalize();
        let mut expected = [0; HASH_BYTES as usize];
        file.read_exact(&mut expected).map_err(failed)?;
        if *found != expected {
            return Err(damaged("its contents do not match its SHA-256 hash".to_owned()));
        }
        restored.map_err(|error| match error.downcast_ref() {
            Some(&RestoreError::Newer { number: 0, version, .. }) if version > SNAPSHOT_FORMAT => {
                BackupError::Newer {
                    path: path.to_owned(),
                    found: version.into(),
                    newest: SNAPSHOT_FORMAT.into(),
                }
            }
            _ => damaged(error.to_string()),
        })?;
        Ok(Self { path: path.to_owned(), store })
    }

    /// The file.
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

impl fmt::Display for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stats = self.store.stats();
        writeln!(f, "{}: the backup is intact\n", self.path.display())?;
        writeln!(f, "  keys       {}", stats.keys)?;
        writeln!(f, "  size       {} bytes of keys and values", stats.bytes)?;
        writeln!(f, "  revisions  {} to {}", stats.oldest_revision, stats.revision)?;
        writeln!(f, "  leases     {}", stats.leases)?;
        write!(f, "  sessions   {}", stats.sessions)
    }
}

/// A writer that counts the bytes and discards them.
struct Length(u64);

impl Write for Length {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Calculates the hash of all bytes that pass through it.
struct Hashing<T> {
    inner: T,
    hash: Sha256,
}

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hash.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.hash.update(&buffer[..read]);
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn saved() -> Vec<u8> {
        let contents = Contents::of(Store::new().freeze()).unwrap();
        let mut bytes = Vec::new();
        write(&contents, &mut bytes).unwrap();
        assert_eq!(bytes.len() as u64, contents.length());
        bytes
    }

    fn read(bytes: &[u8]) -> Result<Backup, BackupError> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("backup");
        fs::write(&path, bytes).unwrap();
        Backup::read(&path)
    }

    #[test]
    fn a_backup_contains_the_state() {
        assert_eq!(read(&saved()).unwrap().store().checkpoint(), Store::new().checkpoint());
    }

    #[test]
    fn a_backup_of_a_newer_program_is_not_called_damaged() {
        let mut bytes = saved();
        bytes.truncate(bytes.len() - HASH_BYTES as usize);
        assert_eq!(bytes[1], 1);
        bytes[1] = 9;
        bytes.extend(Sha256::digest(&bytes));
        let error = read(&bytes).unwrap_err();
        assert!(matches!(error, BackupError::Newer { found: 9, .. }), "{error}");
        assert!(error.to_string().ends_with("upgrade this program"), "{error}");
    }

    #[test]
    fn each_changed_byte_is_detected() {
        let bytes = saved();
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(matches!(read(&changed), Err(BackupError::Damaged { .. })), "byte {at}");
        }
        let cut = &bytes[..bytes.len() - 1];
        assert!(matches!(read(cut), Err(BackupError::Length { found, .. }) if found == cut.len() as u64));
        assert!(matches!(read(&bytes[512..]), Err(BackupError::Damaged { .. })));
    }
}
