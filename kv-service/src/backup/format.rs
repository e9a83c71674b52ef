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
use ring::digest::{Context, SHA256};
use xxhash_rust::xxh3::Xxh3;

use super::compression::{Decompressor, compress};
use crate::memory::Allowance;
use crate::store::{Keep, Loaded, RestoreError, SNAPSHOT_FORMAT};

/// The state is padded with zeros to a multiple of this length.
pub(crate) const BLOCK_BYTES: u64 = 512;

pub(crate) const HASH_BYTES: u64 = 32;

/// The format of a compressed backup. The other numbers are snapshot formats.
pub(super) const COMPRESSED_FORMAT: u8 = 4;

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
        let mut counter = Hashing::new(io::sink(), ());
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

/// The length and XXH3-128 of a file that this process wrote. It is far cheaper to check than the file's SHA-256 hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    pub(super) bytes: u64,
    hash: u128,
}

/// Writes a backup, flushing `out` both before and after the hash.
///
/// # Errors
/// Any I/O error from `out`.
pub(crate) fn write(contents: &Contents, out: impl Write) -> io::Result<()> {
    write_file(out, |out| contents.state.write_to(out))
}

/// Like [`write()`], for a backup that will be [read back](check_read_back).
pub(super) fn write_fingerprinted(contents: &Contents, out: impl Write) -> io::Result<Fingerprint> {
    let mut file = Hashing::new(out, Xxh3::new());
    write(contents, &mut file)?;
    Ok(file.fingerprint())
}

/// Compresses the backup of `length` bytes that `backup` writes.
pub(super) fn write_compressed(
    out: impl Write,
    length: u64,
    backup: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<Fingerprint> {
    let mut file = Hashing::new(out, Xxh3::new());
    write_file(&mut file, |out| {
        out.write_all(&COMPRESSED_MAGIC)?;
        out.write_all(&length.to_le_bytes())?;
        compress(out, length, backup)
    })?;
    Ok(file.fingerprint())
}

/// Adds the padding and the hash to what `state` writes.
fn write_file(out: impl Write, state: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
    let mut out = Hashing::new(out, Context::new(&SHA256));
    state(&mut out)?;
    out.write_all(&vec![0; (out.bytes.next_multiple_of(BLOCK_BYTES) - out.bytes) as usize])?;
    let Hashing { inner: mut file, hash, .. } = out;
    file.flush()?;
    file.write_all(hash.finish().as_ref())?;
    file.flush()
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

impl From<ReadError> for io::Error {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Io(error) => error,
            ReadError::Length => Self::new(ErrorKind::InvalidData, "invalid backup size"),
            ReadError::Corrupt(reason) => Self::new(ErrorKind::InvalidData, reason),
            ReadError::Newer(format) => {
                Self::new(ErrorKind::Unsupported, format!("unsupported format {format}: upgrade kvd"))
            }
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
type State<R> = Hashing<io::Take<R>, Context>;

fn open_state<R: Read>(file: R, length: u64) -> Result<State<R>, ReadError> {
    let data_length = length.checked_sub(HASH_BYTES).filter(|data_length| data_length % BLOCK_BYTES == 0);
    Ok(Hashing::new(file.take(data_length.ok_or(ReadError::Length)?), Context::new(&SHA256)))
}

/// Reads the rest of the state, and checks the hash that follows it.
fn check_hash(mut state: State<impl Read>) -> Result<(), ReadError> {
    io::copy(&mut state, &mut io::sink())?;
    let mut expected = [0; HASH_BYTES as usize];
    state.inner.into_inner().read_exact(&mut expected)?;
    if state.hash.finish().as_ref() != expected {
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

/// Like [`check`], for a file that this process wrote. Verifies that the file is exactly the one that was `stored`, and
/// that it decompresses to exactly the backup that was `written`. Both hashes in the file are then correct too.
pub(super) fn check_read_back(
    file: impl Read,
    stored: Fingerprint,
    written: Fingerprint,
) -> Result<(), ReadError> {
    let mut file = Hashing::new(file.take(stored.bytes), Xxh3::new());
    let backup = decompress(&mut file).and_then(|(backup, _)| {
        let mut backup = Hashing::new(backup, Xxh3::new());
        io::copy(&mut backup, &mut io::sink()).map(|_| backup.fingerprint())
    });
    let backup = match backup {
        Err(error) if error.kind() != ErrorKind::InvalidData => return Err(ReadError::Io(error)),
        backup => backup.ok(),
    };
    io::copy(&mut file, &mut io::sink())?;
    if file.bytes < stored.bytes {
        return Err(ReadError::Io(ErrorKind::UnexpectedEof.into()));
    }
    if file.fingerprint() != stored || backup != Some(written) {
        return Err(ReadError::Corrupt("its contents differ from what was written".to_owned()));
    }
    Ok(())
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

trait Hash {
    fn add(&mut self, bytes: &[u8]);
}

/// Only counts.
impl Hash for () {
    fn add(&mut self, _bytes: &[u8]) {}
}

impl Hash for Context {
    fn add(&mut self, bytes: &[u8]) {
        self.update(bytes);
    }
}

impl Hash for Xxh3 {
    fn add(&mut self, bytes: &[u8]) {
        self.update(bytes);
    }
}

/// Counts and hashes all bytes that pass through it.
struct Hashing<T, H> {
    inner: T,
    hash: H,
    bytes: u64,
}

impl<T, H> Hashing<T, H> {
    const fn new(inner: T, hash: H) -> Self {
        Self { inner, hash, bytes: 0 }
    }
}

impl<T> Hashing<T, Xxh3> {
    fn fingerprint(&self) -> Fingerprint {
        Fingerprint { bytes: self.bytes, hash: self.hash.digest128() }
    }
}

impl<W: Write, H: Hash> Write for Hashing<W, H> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hash.add(&bytes[..written]);
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read, H: Hash> Read for Hashing<R, H> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.hash.add(&buffer[..read]);
        self.bytes += read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use raft_core::state_machine::StateMachine;

    use super::*;
    use crate::store::Store;

    fn backup() -> (Vec<u8>, Fingerprint) {
        let mut file = Vec::new();
        let written = write_fingerprinted(&Contents::measure(Store::new().freeze()).unwrap(), &mut file);
        (file, written.unwrap())
    }

    fn compressed(backup: &[u8]) -> (Vec<u8>, Fingerprint) {
        let mut file = Vec::new();
        let stored = write_compressed(&mut file, backup.len() as u64, |out| out.write_all(backup));
        (file, stored.unwrap())
    }

    #[test]
    fn reading_back_detects_each_corrupt_byte_and_tells_it_from_a_short_download() {
        let (plain, written) = backup();
        for (file, stored) in [compressed(&plain), (plain, written)] {
            check(&file[..], stored.bytes).unwrap();
            check_read_back(&file[..], stored, written).unwrap();
            for at in 0..file.len() {
                let mut corrupt = file.clone();
                corrupt[at] ^= 1;
                let checked = check_read_back(&corrupt[..], stored, written);
                assert_matches!(checked, Err(ReadError::Corrupt(_)), "{at}: {checked:?}");
                let checked = check_read_back(&file[..at], stored, written);
                assert_matches!(checked, Err(ReadError::Io(_)), "{at}: {checked:?}");
            }
        }
    }

    #[test]
    fn reading_back_detects_corruption_before_the_compression() {
        let (mut plain, written) = backup();
        plain[300] ^= 1;
        let (file, stored) = compressed(&plain);
        assert_matches!(check_read_back(&file[..], stored, written), Err(ReadError::Corrupt(_)));
    }

    #[test]
    fn reading_back_computes_no_sha_256() {
        let zeros = [0; (BLOCK_BYTES + HASH_BYTES) as usize];
        let written = Fingerprint { bytes: zeros.len() as u64, hash: xxhash_rust::xxh3::xxh3_128(&zeros) };
        let (file, stored) = compressed(&zeros);
        assert_matches!(check(&file[..], stored.bytes), Err(ReadError::Corrupt(_)));
        check_read_back(&file[..], stored, written).unwrap();
    }
}
