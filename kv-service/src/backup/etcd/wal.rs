//! Reads etcd's write-ahead log (WAL), to find the entries that its database has not applied.
//!
//! ```text
//! SEQUENCE-INDEX.wal   frames, and then zeros
//! frame                header (u64, little-endian) | Record | padding
//! ```
//! The low 56 bits of the header hold the length of the record. If the top bit is set, bits 56 to 58 hold the number of
//! padding bytes.
//!
//! Each record's checksum is a running CRC-32C of all record data so far, including earlier files. An entry overwrites
//! any existing entries at or after its index.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use super::v2_store::V2Request;

// WAL record types.
const IDS: i64 = 1;
const ENTRY: i64 = 2;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

const HEADER_BYTES: u64 = 8;

/// Granularity of torn writes: a crash leaves whole sectors unwritten.
const SECTOR_BYTES: u64 = 512;

/// Protobuf request fields that cannot affect the imported state: the ID and header, v2 API requests (which publish
/// member attributes), reads, alarms, lease checkpoints, authentication requests, and versions.
const HARMLESS_FIELDS: [u32; 15] =
    [1, 100, V2, 3, 10, 11, 1012, 1013, 1102, 1106, 1107, 1202, 1300, 1301, 1302];

/// The protobuf field that identifies a v2 request. In an `InternalRaftRequest` it holds the wrapped request, and in a
/// bare v2 request it holds the method.
const V2: u32 = 2;

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct Ids {
    #[prost(uint64, tag = "1")]
    member: u64,
    #[prost(uint64, tag = "2")]
    cluster: u64,
}

#[derive(Message)]
struct Entry {
    /// 0 for a request. Any other value is a membership change.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

#[derive(PartialEq, Eq, Message)]
pub(super) struct MemberChange {
    #[prost(int32, tag = "2")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "3")]
    pub(super) member: u64,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) description: Vec<u8>,
}

#[derive(Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
}

/// An entry that the database has not applied.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Unapplied {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// An `InternalRaftRequest`, or `None` for a membership change.
    pub(crate) request: Option<Bytes>,
}

impl Unapplied {
    /// Whether the entry can affect the imported state.
    pub(crate) fn is_change(&self) -> bool {
        !self.request.as_deref().is_some_and(is_harmless)
    }
}

/// A summary of a WAL, including the entries that etcd's database has not applied.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Log {
    pub(crate) member_id: u64,
    pub(crate) cluster_id: u64,
    pub(crate) last_term: u64,
    pub(crate) last_index: u64,
    /// All membership changes, with the indexes of their entries.
    pub(super) member_changes: Vec<(u64, MemberChange)>,
    /// The requests that change v2 keys, with the indexes of their entries.
    pub(super) v2_requests: Vec<(u64, V2Request)>,
    /// The WAL has no gaps from this index onward.
    pub(super) contiguous_from: u64,
    snapshot_index: u64,
    /// The last entry that the database has applied.
    pub(crate) applied: u64,
    /// The term of entry `applied`, if the WAL records it.
    pub(crate) applied_term: Option<u64>,
    pub(crate) unapplied: Vec<Unapplied>,
}

impl Log {
    /// Reads all WAL files in `dir`, given the database's `applied` index. Ignores entries after index `through`.
    pub(super) fn read(dir: &Path, applied: u64, through: u64) -> io::Result<Self> {
        let mut paths = Vec::new();
        for file in dir.read_dir()? {
            paths.push(file?.path());
        }
        // Skip directories: an in-place migration creates a `*.wal` directory to fence off etcd.
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "wal") && !path.is_dir());
        paths.sort();
        let mut log = Self { applied, ..Self::default() };
        let mut checksum = None;
        for (at, path) in paths.iter().enumerate() {
            let file = File::open(path)?;
            let length = file.metadata()?.len();
            let is_last = at + 1 == paths.len();
            let mut frames = Frames { input: BufReader::new(file), position: 0, length, is_last };
            let read = log.read_file(&mut frames, &mut checksum, through);
            let location = || format!("{} at byte {}", path.display(), frames.position);
            read.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", location())))?;
        }
        if log.member_id == 0 {
            return Err(io::Error::new(ErrorKind::NotFound, "no *.wal file contains a member ID"));
        }
        Ok(log)
    }

    fn read_file(
        &mut self,
        frames: &mut Frames<impl Read>,
        checksum: &mut Option<u32>,
        through: u64,
    ) -> io::Result<()> {
        while let Some(Record { kind, data, .. }) = frames.next(checksum)? {
            match kind {
                IDS => Ids { member: self.member_id, cluster: self.cluster_id } = Ids::decode(data)?,
                ENTRY => {
                    let entry = Entry::decode(data)?;
                    if entry.index <= through {
                        self.add(&entry)?;
                    }
                }
                SNAPSHOT => {
                    let Snapshot { index, term } = Snapshot::decode(data)?;
                    if index <= through {
                        self.snapshot_index = self.snapshot_index.max(index);
                    }
                    if index == self.applied {
                        self.applied_term = Some(term);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn add(&mut self, entry: &Entry) -> io::Result<()> {
        if entry.index > self.last_index + 1 {
            self.contiguous_from = entry.index;
        }
        self.member_changes.truncate(self.member_changes.partition_point(|(index, _)| *index < entry.index));
        self.v2_requests.truncate(self.v2_requests.partition_point(|(index, _)| *index < entry.index));
        if entry.kind == 0 {
            self.v2_requests.extend(V2Request::from_entry(&entry.data).map(|request| (entry.index, request)));
        } else {
            self.member_changes.push((entry.index, MemberChange::decode(&entry.data[..])?));
        }
        if entry.index == self.applied {
            self.applied_term = Some(entry.term);
        }
        self.last_term = entry.term;
        self.last_index = entry.index;
        self.unapplied.truncate(self.unapplied.partition_point(|earlier| earlier.index < entry.index));
        if entry.index > self.applied {
            let request = (entry.kind == 0).then(|| entry.data.clone());
            self.unapplied.push(Unapplied { index: entry.index, term: entry.term, request });
        }
        Ok(())
    }

    /// Whether the log was created by `etcdutl snapshot restore` and no leader has appended to it since.
    pub(crate) fn is_restored(&self) -> bool {
        // Term 1 never has a leader, so its entries only add the initial members.
        let initial_members = self.member_changes.len() as u64;
        self.last_term == 1 && [self.last_index, self.snapshot_index, self.applied] == [initial_members; 3]
    }

    /// Describes the gap between the database and the log, if there is one.
    pub(crate) fn gap(&self) -> Option<String> {
        let applied = self.applied;
        let has_gap = (applied + 1..).zip(&self.unapplied).any(|(expected, entry)| entry.index != expected);
        if self.snapshot_index > applied || has_gap {
            return Some(format!(
                "its database ends at entry {applied}, but the entries that follow are missing from its WAL"
            ));
        }
        if self.last_index.max(self.snapshot_index) < applied {
            return Some(format!(
                "its database has applied entry {applied}, but its log ends at entry {}",
                self.last_index
            ));
        }
        None
    }

    /// Explains why the database may be missing acknowledged writes, or returns `None` if it has them all. Entries that
    /// appear uncommitted count too, because the commit index in the WAL can be out of date.
    pub(crate) fn missing_writes_reason(&self) -> Option<String> {
        let applied = self.applied;
        match self.unapplied.iter().filter(|entry| entry.is_change()).count() {
            _ if let Some(gap) = self.gap() => Some(gap),
            0 => None,
            count => Some(format!(
                "its database ends at entry {applied} and has not applied {count} later changes that are in its \
                 WAL"
            )),
        }
    }
}

fn is_harmless(mut request: &[u8]) -> bool {
    while !request.is_empty() {
        let Ok((field, wire_type)) = decode_key(&mut request) else { return false };
        if field == V2 {
            return true;
        }
        let skipped = skip_field(wire_type, field, &mut request, DecodeContext::default());
        if skipped.is_err() || !HARMLESS_FIELDS.contains(&field) {
            return false;
        }
    }
    true
}

/// The frames of one file.
struct Frames<R> {
    input: R,
    /// The start of the next frame.
    position: u64,
    length: u64,
    /// Whether this is the last WAL file. Only that file can end with a torn write, which is safe to ignore because
    /// etcd never acknowledged it.
    is_last: bool,
}

impl<R: Read> Frames<R> {
    /// Reads the next record, verifying and updating the running `checksum`.
    fn next(&mut self, checksum: &mut Option<u32>) -> io::Result<Option<Record>> {
        let left = self.length - self.position;
        if left == 0 {
            return Ok(None);
        }
        let Some(left) = left.checked_sub(HEADER_BYTES) else { return self.handle_bad_frame(true) };
        let mut header = [0; HEADER_BYTES as usize];
        self.input.read_exact(&mut header)?;
        let header = u64::from_le_bytes(header);
        if header == 0 {
            return Ok(None);
        }
        let length = header & ((1 << 56) - 1);
        let padding = if header >> 63 == 1 { header >> 56 & 7 } else { 0 };
        if length + padding > left {
            return self.handle_bad_frame(true);
        }
        let mut bytes = vec![0; (length + padding) as usize];
        self.input.read_exact(&mut bytes)?;
        let bytes = Bytes::from(bytes);
        let is_intact = |record: &Record| match (record.kind, *checksum) {
            (CHECKSUM, earlier) => earlier.is_none_or(|earlier| earlier == record.checksum),
            (_, earlier) => crc32c::crc32c_append(earlier.unwrap_or(0), &record.data) == record.checksum,
        };
        let Some(record) = Record::decode(bytes.slice(..length as usize)).ok().filter(is_intact) else {
            return self.handle_bad_frame(has_empty_sector(&bytes, self.position + HEADER_BYTES));
        };
        *checksum = Some(record.checksum);
        self.position += HEADER_BYTES + length + padding;
        Ok(Some(record))
    }

    fn handle_bad_frame(&self, is_torn: bool) -> io::Result<Option<Record>> {
        if is_torn && self.is_last {
            return Ok(None);
        }
        Err(io::Error::new(ErrorKind::InvalidData, "the record is truncated or does not match its checksum"))
    }
}

/// Whether any disk sector in `bytes`, which start at file offset `position`, is all zeros.
fn has_empty_sector(bytes: &[u8], position: u64) -> bool {
    let (first, rest) = bytes.split_at(bytes.len().min((SECTOR_BYTES - position % SECTOR_BYTES) as usize));
    let mut sectors = [first].into_iter().chain(rest.chunks(SECTOR_BYTES as usize));
    sectors.any(|sector| sector.iter().all(|byte| *byte == 0))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const PUT: &[u8] = b"\x08\x01\x22\x03\x0a\x01k";
    const LOGIN: &[u8] = b"\x08\x01\xa2\x3f\x00";

    /// Encodes a file whose entries have these indexes and requests.
    fn file(checksum: &mut u32, entries: &[(u64, &'static [u8])]) -> Vec<u8> {
        let entry = |&(index, data): &(u64, &'static [u8])| {
            (ENTRY, Entry { kind: 0, term: 2, index, data: data.into() }.encode_to_vec())
        };
        let header = [(CHECKSUM, Vec::new()), (IDS, Ids { member: 7, cluster: 8 }.encode_to_vec())];
        let mut bytes = Vec::new();
        for (kind, data) in header.into_iter().chain(entries.iter().map(entry)) {
            *checksum = crc32c::crc32c_append(*checksum, &data);
            let mut record = Record { kind, checksum: *checksum, data: data.into() }.encode_to_vec();
            let (length, padding) = (record.len() as u64, record.len().next_multiple_of(8) - record.len());
            record.resize(record.len() + padding, 0);
            bytes.extend((length | (0x80 | padding as u64) << 56).to_le_bytes());
            bytes.extend(record);
        }
        bytes
    }

    fn read(files: &[&[u8]], applied: u64) -> io::Result<Log> {
        let dir = tempfile::tempdir().unwrap();
        for (number, bytes) in files.iter().enumerate() {
            fs::write(dir.path().join(format!("{number}.wal")), bytes).unwrap();
        }
        Log::read(dir.path(), applied, u64::MAX)
    }

    #[test]
    fn only_harmless_entries_may_be_unapplied() {
        let reason = |entries: &[_], applied| {
            read(&[&file(&mut 0, entries)], applied).unwrap().missing_writes_reason()
        };
        assert_eq!(reason(&[(1, PUT), (2, b""), (3, LOGIN)], 1), None);
        assert_eq!(
            reason(&[(1, PUT), (2, PUT), (3, PUT), (2, b"")], 1),
            None,
            "a leader has replaced the puts"
        );
        assert!(reason(&[(1, PUT), (2, LOGIN), (3, PUT)], 1).unwrap().contains("has not applied 1 later"));
        assert!(reason(&[(3, b"")], 1).unwrap().contains("the entries that follow are missing"));
        assert!(reason(&[(1, PUT)], 2).unwrap().contains("its log ends"));
        assert!(reason(&[(1, PUT), (2, b"\x08")], 1).is_some(), "an unknown request can be a change");
    }

    #[test]
    fn only_the_last_file_can_have_a_torn_end() {
        let mut checksum = 0;
        let first = file(&mut checksum, &[(1, PUT)]);
        let second = file(&mut checksum, &[(2, PUT), (3, PUT)]);
        assert_eq!(read(&[&first, &[&second[..], &[0; 64]].concat()], 0).unwrap().last_index, 3);
        assert_eq!(read(&[&second], 0).unwrap().last_index, 3, "etcd removes old files");
        assert_eq!(read(&[&first, &second[..second.len() - 9]], 0).unwrap().last_index, 2);
        read(&[&first[..first.len() - 9], &second], 0).unwrap_err();
        read(&[&first, &first], 0).unwrap_err();
        let mut corrupt = second;
        *corrupt.iter_mut().find(|byte| **byte == b'k').unwrap() = b'x';
        let error = read(&[&first, &corrupt], 0).unwrap_err().to_string();
        assert!(error.contains("1.wal at byte"), "{error}");
    }

    #[test]
    fn corrupt_bytes_do_not_panic() {
        let bytes = file(&mut 0, &[(1, PUT), (2, LOGIN)]);
        let refused = (0..bytes.len()).filter(|at| {
            let mut changed = bytes.clone();
            changed[*at] ^= 0xff;
            read(&[&changed], 0).is_err()
        });
        assert!(refused.count() > bytes.len() / 3);
    }
}
