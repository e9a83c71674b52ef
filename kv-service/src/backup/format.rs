//! Reads and writes the backup file format.
//!
//! ```text
//! file   state | zeros up to a multiple of 512 bytes | SHA-256 of all preceding bytes (32 bytes)
//! ```
//! The state is encoded as a snapshot, whose second byte is the format version. The padding and hash are the same as in
//! etcd backups, so `etcdctl snapshot save` accepts the file.
//!
//! A backup in etcd's format has the same layout, but encodes the state as a bbolt database. See [`etcd`](super::etcd).

use std::io::{self, Read, Write};

use raft_core::snapshot::SnapshotView;
use sha2::{Digest, Sha256};

use crate::memory::Allowance;
use crate::store::{Keep, Loaded, RestoreError, SNAPSHOT_FORMAT};

/// The state is padded with zeros to a multiple of this length.
pub(crate) const BLOCK_BYTES: u64 = 512;

pub(crate) const HASH_BYTES: u64 = 32;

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
    pub(crate) fn measure(state: Box<dyn SnapshotView>) -> io::Result<Self> {
        let mut length = ByteCounter(0);
        state.write_to(&mut length)?;
        Ok(Self { state, state_bytes: length.0 })
    }

    /// Like `measure`, for a state whose encoded length is known.
    pub(super) fn with_length(state: Box<dyn SnapshotView>, state_bytes: u64) -> Self {
        Self { state, state_bytes }
    }

    /// The length of the file in bytes.
    pub(crate) const fn length(&self) -> u64 {
        self.state_bytes.next_multiple_of(BLOCK_BYTES) + HASH_BYTES
    }
}

/// Writes a backup, flushing `out` both before and after the hash.
///
/// # Errors
/// Any I/O error from `out`.
pub(crate) fn write(contents: &Contents, out: impl Write) -> io::Result<()> {
    let mut out = Hashing { inner: out, hash: Sha256::new() };
    contents.state.write_to(&mut out)?;
    let padding = contents.length() - HASH_BYTES - contents.state_bytes;
    out.write_all(&vec![0; padding as usize])?;
    let Hashing { mut inner, hash } = out;
    inner.flush()?;
    inner.write_all(&hash.finalize())?;
    inner.flush()
}

#[derive(Debug)]
pub(crate) enum ReadError {
    Io(io::Error),
    /// The file length is not valid for a backup.
    Length,
    Corrupt(String),
    /// The backup is intact, but uses this newer format version.
    Newer(u8),
}

impl From<RestoreError> for ReadError {
    fn from(error: RestoreError) -> Self {
        match error {
            RestoreError::Newer { number: 0, version, .. } if version > SNAPSHOT_FORMAT => {
                Self::Newer(version)
            }
            error => Self::Corrupt(error.to_string()),
        }
    }
}

/// Passes the state in a backup of `length` bytes to `consume`, and then checks the hash of the file.
fn read_verified<T>(
    mut file: impl Read,
    length: u64,
    consume: impl FnOnce(&mut dyn Read) -> T,
) -> Result<T, ReadError> {
    let data_length = length.checked_sub(HASH_BYTES).filter(|data_length| data_length % BLOCK_BYTES == 0);
    let mut state =
        Hashing { inner: (&mut file).take(data_length.ok_or(ReadError::Length)?), hash: Sha256::new() };
    let consumed = consume(&mut state);
    // `consume` can leave bytes unread. The hash covers all bytes, so the rest is read here.
    io::copy(&mut state, &mut io::sink()).map_err(ReadError::Io)?;
    let actual = state.hash.finalize();
    let mut expected = [0; HASH_BYTES as usize];
    file.read_exact(&mut expected).map_err(ReadError::Io)?;
    if *actual != expected {
        return Err(ReadError::Corrupt("its contents do not match its SHA-256 hash".to_owned()));
    }
    Ok(consumed)
}

/// Verifies the hash of a backup of `length` bytes without loading it into memory.
pub(crate) fn check(file: impl Read, length: u64) -> Result<(), ReadError> {
    read_verified(file, length, |_| ())
}

/// Reads a backup of `length` bytes, and verifies all of it.
pub(crate) fn read(
    file: impl Read,
    length: u64,
    keep: Keep,
    allowance: &Allowance,
) -> Result<Loaded, ReadError> {
    let loaded = read_verified(allowance.meter(file), length, |state| Loaded::read(state, keep));
    allowance.check().map_err(ReadError::Io)?;
    Ok(loaded??)
}

struct ByteCounter(u64);

impl Write for ByteCounter {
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
