//! Reads and writes backup files.
//!
//! ```text
//! MAGIC [8] | format u32 = 1 | length of the head u32 | head (postcard) | state | CRC-32 of all before it, u32
//! ```
//! Integers are little-endian. The state is in the state machine's snapshot format.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::Path;

use kv_service_node::atomic_file;
use raft_core::snapshot::SnapshotView;
use raft_core::types::EntryId;
use serde::{Deserialize, Serialize};

use crate::schemas::ByVersion;

const MAGIC: &[u8; 8] = b"kv-appbk";
const FORMAT: u32 = 1;
const PREFIX_BYTES: u64 = 16;
const CHECKSUM_BYTES: u64 = 4;

/// The metadata that precedes the state in the file. The field order is part of the file format.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) last: EntryId,
    pub(super) version: u32,
    pub(super) shapes: ByVersion,
}

/// The state section of a file whose checksum was verified.
pub(super) struct State {
    file: File,
    offset: u64,
    length: u64,
}

impl State {
    fn reader(&self) -> io::Result<impl Read> {
        (&self.file).seek(SeekFrom::Start(self.offset))?;
        Ok(BufReader::new(&self.file).take(self.length))
    }
}

impl SnapshotView for State {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let copied = io::copy(&mut self.reader()?, out)?;
        (copied == self.length).then_some(()).ok_or_else(|| ErrorKind::UnexpectedEof.into())
    }
}

struct Checksummed<W> {
    out: W,
    hasher: crc32fast::Hasher,
}

impl<W: Write> Write for Checksummed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.out.write(bytes)?;
        self.hasher.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Replaces the file at `path` atomically and durably, unless `confirm` fails once the new file is written.
pub(super) fn write(
    path: &Path,
    head: &Head,
    view: Box<dyn SnapshotView>,
    confirm: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let temp_path = path.with_added_extension(format!("{:08x}.part", rand::random::<u32>()));
    atomic_file::replace(path, &temp_path, |file| {
        write_checked(file, &temp_path, head, view).and_then(|()| confirm())
    })
}

fn write_checked(file: &File, path: &Path, head: &Head, view: Box<dyn SnapshotView>) -> io::Result<()> {
    let head = postcard::to_vec(head).map_err(io::Error::other)?;
    let length = u32::try_from(head.len()).map_err(io::Error::other)?;
    let mut out = Checksummed { out: BufWriter::new(file), hasher: crc32fast::Hasher::new() };
    out.write_all(&[MAGIC, &FORMAT.to_le_bytes()[..], &length.to_le_bytes(), &head].concat())?;
    let check = view.write_unchecked(&mut out)?;
    // Free this copy of the state before the check decodes another.
    drop(view);
    let checksum = out.hasher.clone().finalize();
    out.write_all(&checksum.to_le_bytes())?;
    out.flush()?;
    let (_, state) = read(path)?;
    check.map_or(Ok(()), |check| check(&mut state.reader()?))
}

pub(super) fn read(path: &Path) -> io::Result<(Head, State)> {
    let invalid = |reason: &str| io::Error::new(ErrorKind::InvalidData, reason);
    let corrupt = || invalid("is incomplete or corrupt; copy the whole file, or use another backup");
    let mut file = File::open(path)?;
    let content_len =
        file.metadata()?.len().checked_sub(CHECKSUM_BYTES).filter(|bytes| *bytes >= PREFIX_BYTES);
    let content_len = content_len.ok_or_else(corrupt)?;
    if read_array(&mut file)? != *MAGIC {
        return Err(invalid("was not written by `save_backup`"));
    }
    let format = u32::from_le_bytes(read_array(&mut file)?);
    if format != FORMAT {
        return Err(invalid(&format!(
            "has format {format} (expected {FORMAT}); restore it with the binary that saved it"
        )));
    }
    let head_bytes = u32::from_le_bytes(read_array(&mut file)?);
    file.rewind()?;
    let mut summed = Checksummed { out: io::sink(), hasher: crc32fast::Hasher::new() };
    io::copy(&mut BufReader::new((&file).take(content_len)), &mut summed)?;
    let offset = PREFIX_BYTES + u64::from(head_bytes);
    if summed.hasher.finalize() != u32::from_le_bytes(read_array(&mut file)?) || offset > content_len {
        return Err(corrupt());
    }
    let mut head = vec![0; head_bytes as usize];
    file.seek(SeekFrom::Start(PREFIX_BYTES))?;
    file.read_exact(&mut head)?;
    let head = postcard::from_bytes(&head).map_err(|_| corrupt())?;
    Ok((head, State { file, offset, length: content_len - offset }))
}

fn read_array<const N: usize>(file: &mut File) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact(&mut bytes).map(|()| bytes)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use raft_core::types::{LogIndex, Term};

    use super::*;

    const FORMAT_1: &[u8] = b"kv-appbk\x01\0\0\0\x04\0\0\0\x02\x07\x01\0state\xc7\xae\x3d\x62";

    #[test]
    fn format_1_round_trips_and_corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let (path, copy) = (dir.path().join("backup"), dir.path().join("copy"));
        fs::write(&path, FORMAT_1).unwrap();
        let (head, state) = read(&path).unwrap();
        assert_eq!(
            head,
            Head { last: EntryId::new(Term(2), LogIndex(7)), version: 1, shapes: ByVersion::new() }
        );
        write(&copy, &head, Box::new(state), || Ok(())).unwrap();
        assert_eq!(fs::read(&copy).unwrap(), FORMAT_1);
        for at in 0..FORMAT_1.len() {
            let mut flipped = FORMAT_1.to_vec();
            flipped[at] ^= 1;
            for bytes in [&flipped[..], &FORMAT_1[..at]] {
                fs::write(&path, bytes).unwrap();
                assert_eq!(read(&path).err().map(|error| error.kind()), Some(ErrorKind::InvalidData));
            }
        }
    }
}
