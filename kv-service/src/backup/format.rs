//! Reads and writes the backup file format.
//!
//! ```text
//! file   state | zeros up to a multiple of 512 bytes | SHA-256 of all preceding bytes (32 bytes)
//! ```
//! The state is encoded as a snapshot, whose second byte is the format version. The padding and hash are the same as in
//! etcd backups, so `etcdctl snapshot save` accepts the file.
//!
//! A backup in etcd's format has the same layout, but encodes the state as a bbolt database. See [`etcd`](super::etcd).
//!
//! So has a *compressed* backup, which only the continuous backup writes. Its state wraps a whole backup file:
//!
//! ```text
//! state  1 | format 4 | "zstd" | length of the wrapped file u64 (little-endian) | zstd frame
//! ```
//! It begins like a snapshot, so that older releases report a newer format instead of corruption.

use std::io::{self, BufReader, ErrorKind, Read, Write};

use raft_core::snapshot::SnapshotView;
use sha2::{Digest, Sha256};

use super::compression::{Decompressor, compress};
use crate::memory::Allowance;
use crate::store::{Keep, Loaded, RestoreError, SNAPSHOT_FORMAT};

/// The state is padded with zeros to a multiple of this length.
pub(crate) const BLOCK_BYTES: u64 = 512;

pub(crate) const HASH_BYTES: u64 = 32;

/// The newest format of a backup file. The lower numbers are snapshot formats.
pub(super) const COMPRESSED_FORMAT: u8 = 4;
const _: () = assert!(SNAPSHOT_FORMAT < COMPRESSED_FORMAT, "the next snapshot format must skip that number");

const COMPRESSED_MAGIC: [u8; 6] = [1, COMPRESSED_FORMAT, b'z', b's', b't', b'd'];

/// No store is this large, because a store fits in memory.
const MAX_UNCOMPRESSED_BYTES: u64 = 1 << 44;

const BUFFER_BYTES: usize = 128 << 10;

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
        let mut counter = Counting { inner: io::sink(), bytes: 0 };
        state.write_to(&mut counter)?;
        Ok(Self { state, state_bytes: counter.bytes })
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
    write_file(out, |out| contents.state.write_to(out)).map(drop)
}

/// Compresses the backup of `length` bytes that `backup` writes. Returns the compressed length.
pub(super) fn write_compressed(
    out: impl Write,
    length: u64,
    backup: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<u64> {
    write_file(out, |out| {
        out.write_all(&COMPRESSED_MAGIC)?;
        out.write_all(&length.to_le_bytes())?;
        compress(out, length, backup)
    })
}

/// Adds the padding and the hash to what `state` writes. Returns the length of the file.
fn write_file(out: impl Write, state: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<u64> {
    let mut out = Counting { inner: Hashing { inner: out, hash: Sha256::new() }, bytes: 0 };
    state(&mut out)?;
    let padded = out.bytes.next_multiple_of(BLOCK_BYTES);
    out.write_all(&vec![0; (padded - out.bytes) as usize])?;
    let Hashing { mut inner, hash } = out.inner;
    inner.flush()?;
    inner.write_all(&hash.finalize())?;
    inner.flush()?;
    Ok(padded + HASH_BYTES)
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

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        if error.kind() == ErrorKind::InvalidData {
            Self::Corrupt(error.to_string())
        } else {
            Self::Io(error)
        }
    }
}

impl From<RestoreError> for ReadError {
    fn from(error: RestoreError) -> Self {
        match error {
            RestoreError::Newer { number: 0, version, .. } if version > SNAPSHOT_FORMAT => {
                Self::Newer(version)
            }
            RestoreError::Read { source, .. } if source.kind() != ErrorKind::UnexpectedEof => source.into(),
            error => Self::Corrupt(error.to_string()),
        }
    }
}

/// Returns the uncompressed bytes of a file and, if it is compressed, their length. Checks no hash.
pub(super) fn decompress<'a>(mut file: impl Read + 'a) -> io::Result<(Box<dyn Read + 'a>, Option<u64>)> {
    let mut head = Vec::new();
    file.by_ref().take(COMPRESSED_MAGIC.len() as u64 + 8).read_to_end(&mut head)?;
    let Some(length) = head.strip_prefix(&COMPRESSED_MAGIC).and_then(<[u8]>::first_chunk) else {
        return Ok((Box::new(io::Cursor::new(head).chain(file)), None));
    };
    let length = u64::from_le_bytes(*length);
    if length > MAX_UNCOMPRESSED_BYTES || length % BLOCK_BYTES != HASH_BYTES {
        return Err(io::Error::new(
            ErrorKind::InvalidData,
            format!("its stated length of {length} bytes is invalid"),
        ));
    }
    let frame = Decompressor::new(BufReader::with_capacity(BUFFER_BYTES, file), length)?;
    Ok((Box::new(frame), Some(length)))
}

/// The padded state of a backup, which is hashed as it is read.
type State<R> = Hashing<io::Take<R>>;

fn open_state<R: Read>(file: R, length: u64) -> Result<State<R>, ReadError> {
    let data_length = length.checked_sub(HASH_BYTES).filter(|data_length| data_length % BLOCK_BYTES == 0);
    Ok(Hashing { inner: file.take(data_length.ok_or(ReadError::Length)?), hash: Sha256::new() })
}

/// Reads the rest of the state, and checks the hash that follows it.
fn check_hash(mut state: State<impl Read>) -> Result<(), ReadError> {
    io::copy(&mut state, &mut io::sink())?;
    let mut expected = [0; HASH_BYTES as usize];
    state.inner.into_inner().read_exact(&mut expected)?;
    if *state.hash.finalize() != expected {
        return Err(ReadError::Corrupt("its contents do not match its SHA-256 hash".to_owned()));
    }
    Ok(())
}

/// Passes the state in a backup of `length` bytes to `consume`, with the uncompressed length, and checks the hashes.
fn read_verified<T>(
    file: impl Read,
    length: u64,
    consume: impl FnOnce(&mut dyn Read, u64) -> Result<T, ReadError>,
) -> Result<T, ReadError> {
    let mut state = open_state(file, length)?;
    let consumed = match decompress(&mut state)? {
        (mut plain, None) => consume(&mut plain, length),
        (wrapped, Some(length)) => {
            let mut wrapped = open_state(wrapped, length)?;
            // Stop at the first error, because the rest of a bad frame can expand thousands of times.
            consume(&mut wrapped, length).and_then(|consumed| check_hash(wrapped).map(|()| consumed))
        }
    };
    // The hash also tells corruption from a newer format.
    if !matches!(consumed, Err(ReadError::Io(_))) {
        check_hash(state)?;
    }
    consumed
}

/// Verifies the hash of a backup of `length` bytes without loading it into memory.
pub(crate) fn check(file: impl Read, length: u64) -> Result<(), ReadError> {
    read_verified(file, length, |_, _| Ok(()))
}

/// Reads a backup of `length` bytes, and verifies all of it.
pub(crate) fn read(
    file: impl Read,
    length: u64,
    keep: Keep,
    allowance: &Allowance,
) -> Result<Loaded, ReadError> {
    read_verified(file, length, |state, uncompressed| {
        allowance.expect_input(uncompressed);
        let loaded = Loaded::read(&mut allowance.meter(state), keep);
        allowance.check()?;
        Ok(loaded?)
    })
}

/// Counts the bytes that pass through it.
struct Counting<W> {
    inner: W,
    bytes: u64,
}

impl<W: Write> Write for Counting<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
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
