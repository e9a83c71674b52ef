//! Streams a database to and from a snapshot.
//!
//! ```text
//! snapshot   frame(term) | frame(index, version) | frame(1, payload)… | frame(0)
//! frame      length u64, little-endian | that many bytes of postcard
//! ```
//! A payload is one record or one chunk of a byte stream. The version defaults to 1 if absent, for compatibility with
//! snapshots written by the `on_disk` example in releases up to 0.1.5.

use std::fmt;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};

use raft_core::types::{EntryId, LogIndex, Term};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::DatabaseView;
use crate::digest::skipped_field;
use crate::encodable::{Encodable, Stored};
use crate::encoding::{self, PostcardError, UNSUPPORTED, Unencodable};

const BUFFER_BYTES: usize = 64 << 10;
const MAX_HEADER_FRAME_BYTES: u64 = 16;
const END: u8 = 0;
const PAYLOAD: u8 = 1;

#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub(super) last: EntryId,
    pub(super) version: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Snapshot,
    /// The records are only hashed, so they need not decode.
    Digest,
}

/// Receives a database's contents, as [records](Self::checked_record) or as a byte stream through [`Write`].
#[non_exhaustive]
pub struct SnapshotWriter<'a> {
    emit: &'a mut dyn FnMut(&[u8]) -> io::Result<()>,
    version: u32,
    purpose: Purpose,
    /// The first error fails the snapshot, even if the application ignores or wraps it.
    error: Option<io::Error>,
}

impl SnapshotWriter<'_> {
    /// The application version whose record format must be written. During an upgrade, this is still the old version, so
    /// that every member can read the snapshot.
    #[must_use]
    pub const fn version(&self) -> u32 {
        self.version
    }

    /// Writes one value, such as a row, after checking that it decodes as `T` again. For several tables, use
    /// an enum.
    ///
    /// # Errors
    /// The disk has failed, the replica is stopping, or the value cannot be encoded or decoded.
    pub fn checked_record<T: Encodable>(&mut self, record: &T) -> io::Result<()> {
        let skipped = T::IS_SERDE.then(|| self.skipped_field(&Stored::Serde(record))).flatten();
        self.emit_record(skipped, encoding::encode(record).map_err(unencodable))
    }

    /// Like [`checked_record`](Self::checked_record), but for a serde value that borrows its data. The value is not
    /// decoded, so a type that postcard cannot read, such as an untagged enum, fails only in `restore`.
    ///
    /// # Errors
    /// The disk has failed, the replica is stopping, postcard cannot encode the value, or
    /// `skip_serializing_if` omits a named field.
    pub fn record(&mut self, record: &impl Serialize) -> io::Result<()> {
        self.emit_record(self.skipped_field(record), encode(record))
    }

    fn skipped_field(&self, record: &impl Serialize) -> Option<&'static str> {
        (self.purpose == Purpose::Snapshot).then(|| skipped_field(record))?
    }

    fn emit_record(&mut self, skipped: Option<&str>, encoded: io::Result<Vec<u8>>) -> io::Result<()> {
        let written = match skipped {
            Some(field) => Err(unencodable(format!("the field `{field}` is skipped. {UNSUPPORTED}"))),
            None => encoded.and_then(|bytes| (self.emit)(&bytes)),
        };
        written.map_err(|error| latch_error(&mut self.error, error))
    }
}

impl Write for SnapshotWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(BUFFER_BYTES)];
        if !chunk.is_empty() {
            (self.emit)(chunk).map_err(|error| latch_error(&mut self.error, error))?;
        }
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Keeps the first error, and returns a copy of it.
fn latch_error(first: &mut Option<io::Error>, error: io::Error) -> io::Error {
    let first = first.get_or_insert(error);
    io::Error::new(first.kind(), first.to_string())
}

fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    postcard::to_vec(value).map_err(|error| unencodable(Unencodable::Postcard(error.into())))
}

fn unencodable(reason: impl fmt::Display) -> io::Error {
    io::Error::other(format!("cannot encode a snapshot record: {reason}"))
}

/// Passes each of the view's payloads to `emit`.
fn stream(
    view: DatabaseView,
    header: Header,
    purpose: Purpose,
    emit: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut writer = SnapshotWriter { emit, version: header.version, purpose, error: None };
    let view_entry = view(&mut writer);
    writer.error.map_or(Ok(()), Err)?;
    let view_entry = view_entry.map_err(io::Error::other)?;
    if view_entry != header.last {
        return Err(io::Error::other(format!(
            "the view was frozen at entry {}, but shows entry {view_entry}: `freeze` must begin a read transaction, and read \
             from it before returning",
            header.last
        )));
    }
    Ok(())
}

pub(super) fn write(view: DatabaseView, header: Header, out: &mut dyn Write) -> io::Result<()> {
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, out);
    let mut frame = |head: &[u8], tail: &[u8]| {
        out.write_all(&((head.len() + tail.len()) as u64).to_le_bytes())?;
        out.write_all(head)?;
        out.write_all(tail)
    };
    frame(&encode(&header.last.term.0)?, &[])?;
    frame(&encode(&header.last.index.0)?, &encode(&header.version)?)?;
    stream(view, header, Purpose::Snapshot, &mut |payload| frame(&[PAYLOAD], payload))?;
    frame(&[END], &[])?;
    out.flush()
}

/// Returns a digest made of the payloads' total length and their CRC-32. Replicas of different releases compare
/// digests, so the algorithm must never change.
pub(super) fn digest(view: DatabaseView, header: Header) -> io::Result<u64> {
    let mut checksum = crc32fast::Hasher::new();
    let mut length = 0;
    stream(view, header, Purpose::Digest, &mut |payload| {
        checksum.update(payload);
        length += payload.len() as u64;
        Ok(())
    })?;
    Ok(length << 32 | u64::from(checksum.finalize()))
}

/// Reads back the output of a [`SnapshotWriter`], as [records](Self::record) or as a byte stream through [`Read`].
#[non_exhaustive]
pub struct SnapshotReader<'a> {
    source: BufReader<&'a mut dyn Read>,
    header: Header,
    frame: Vec<u8>,
    /// The start of the unread bytes in `frame`.
    position: usize,
    /// The first error. Later calls return it too, so `finish` fails even if the application ignored it.
    error: Option<io::Error>,
}

impl<'a> SnapshotReader<'a> {
    pub(super) fn open(source: &'a mut dyn Read) -> io::Result<Self> {
        let mut source = BufReader::with_capacity(BUFFER_BYTES, source);
        let mut frame = Vec::new();
        read_frame(&mut source, &mut frame, MAX_HEADER_FRAME_BYTES)?;
        let term = postcard::from_bytes(&frame).map_err(|_| wrong_format())?;
        read_frame(&mut source, &mut frame, MAX_HEADER_FRAME_BYTES)?;
        let (index, rest) = postcard::take_from_bytes(&frame).map_err(|_| wrong_format())?;
        let version =
            if rest.is_empty() { 1 } else { postcard::from_bytes(rest).map_err(|_| wrong_format())? };
        let header = Header { last: EntryId::new(Term(term), LogIndex(index)), version };
        Ok(Self { source, header, frame: Vec::new(), position: 0, error: None })
    }

    /// The application version in which the snapshot was [written](SnapshotWriter::version).
    #[must_use]
    pub const fn version(&self) -> u32 {
        self.header.version
    }

    /// Reads the next record. Returns `None` after the last one.
    ///
    /// # Errors
    /// If the disk read fails, or the record does not decode as `T`.
    pub fn record<T: DeserializeOwned>(&mut self) -> io::Result<Option<T>> {
        self.next_record(|payload| Ok(postcard::take_from_bytes(payload).map_err(PostcardError::from)?))
    }

    /// Like [`record`](Self::record), but also for a type with [its own encoding](Encodable).
    ///
    /// # Errors
    /// The errors of [`record`](Self::record).
    pub fn checked_record<T: Encodable>(&mut self) -> io::Result<Option<T>> {
        self.next_record(encoding::take)
    }

    fn next_record<T>(
        &mut self,
        take: impl FnOnce(&[u8]) -> Result<(T, &[u8]), Unencodable>,
    ) -> io::Result<Option<T>> {
        let Some(payload) = self.remaining_payload()? else { return Ok(None) };
        let reason = match take(payload) {
            Ok((record, [])) => {
                self.position = self.frame.len();
                return Ok(Some(record));
            }
            Ok((_, rest)) => format!("{} bytes are left over", rest.len()),
            Err(error) => error.without_advice(),
        };
        let message = format!(
            "a version {} snapshot record does not decode as `{}` ({reason}): `restore` must read the types that `freeze` \
             writes for that version",
            self.header.version,
            std::any::type_name::<T>()
        );
        Err(latch_error(&mut self.error, io::Error::new(ErrorKind::InvalidData, message)))
    }

    /// Checks that the whole snapshot has been read, and returns the entry id to store. Call it before you commit.
    ///
    /// # Errors
    /// If unread data remains, or an earlier read failed.
    pub fn finish(&mut self) -> io::Result<EntryId> {
        match self.remaining_payload()? {
            Some(_) => {
                Err(io::Error::other("`restore` must read the whole snapshot before it calls `finish`"))
            }
            None => Ok(self.header.last),
        }
    }

    /// Returns the unread part of the current payload, moving to the next payload if it is exhausted.
    fn remaining_payload(&mut self) -> io::Result<Option<&[u8]>> {
        let advanced = match self.error.take() {
            Some(error) => Err(error),
            None if self.position == self.frame.len() && self.frame != [END] => self.advance(),
            None => Ok(()),
        };
        advanced.map_err(|error| latch_error(&mut self.error, error))?;
        Ok((self.frame != [END]).then(|| &self.frame[self.position..]))
    }

    fn advance(&mut self) -> io::Result<()> {
        read_frame(&mut self.source, &mut self.frame, u64::MAX)?;
        self.position = 1;
        match self.frame[..] {
            [PAYLOAD, ..] => Ok(()),
            [END] if self.source.read(&mut [0])? == 0 => Ok(()),
            _ => Err(wrong_format()),
        }
    }
}

impl Read for SnapshotReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.remaining_payload()?.unwrap_or_default().read(buffer)?;
        self.position += count;
        Ok(count)
    }
}

fn read_frame(source: &mut impl Read, frame: &mut Vec<u8>, max_bytes: u64) -> io::Result<()> {
    let mut length = [0; 8];
    source.read_exact(&mut length)?;
    let length = u64::from_le_bytes(length);
    frame.clear();
    if length > max_bytes || source.take(length).read_to_end(frame)? as u64 != length {
        return Err(wrong_format());
    }
    Ok(())
}

fn wrong_format() -> io::Error {
    let message = "the snapshot was not written by a `DiskApplication`: use this application's own data directory or backup";
    io::Error::new(ErrorKind::InvalidData, message)
}

impl fmt::Debug for SnapshotWriter<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotWriter").field("version", &self.version).finish_non_exhaustive()
    }
}

impl fmt::Debug for SnapshotReader<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotReader").field("header", &self.header).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: EntryId = EntryId::new(Term(2), LogIndex(7));
    const HEADER: Header = Header { last: LAST, version: 3 };
    const ROW_AND_END: &[u8] = b"\x05\0\0\0\0\0\0\0\x01\x01k\x01v\x01\0\0\0\0\0\0\0\0";

    fn one_row() -> DatabaseView {
        Box::new(|out| Ok(out.record(&("k", "v")).map(|()| LAST)?))
    }

    fn snapshot_bytes(view: DatabaseView) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(view, HEADER, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn format_is_stable_and_legacy_snapshots_decode() {
        let current = [b"\x01\0\0\0\0\0\0\0\x02\x02\0\0\0\0\0\0\0\x07\x03", ROW_AND_END].concat();
        let legacy = [b"\x01\0\0\0\0\0\0\0\x02\x01\0\0\0\0\0\0\0\x07", ROW_AND_END].concat();
        assert_eq!(snapshot_bytes(one_row()), current);
        assert_eq!(digest(one_row(), HEADER).unwrap(), 4 << 32 | u64::from(crc32fast::hash(b"\x01k\x01v")));
        for (mut bytes, version) in [(&current[..], 3), (&legacy[..], 1)] {
            let mut snapshot = SnapshotReader::open(&mut bytes).unwrap();
            assert_eq!(snapshot.version(), version);
            assert!(snapshot.finish().is_err(), "a row is left");
            assert_eq!(snapshot.record().unwrap(), Some(("k".to_owned(), "v".to_owned())));
            assert_eq!(snapshot.record::<()>().unwrap(), None);
            assert_eq!(snapshot.finish().unwrap(), LAST);
        }
    }

    #[test]
    fn byte_stream_round_trips_and_digest_ignores_write_sizes() {
        let file = || (0..200_000_u32).map(|number| number as u8).collect::<Vec<_>>();
        let view = |size| -> DatabaseView {
            Box::new(move |out| {
                Ok(file().chunks(size).try_for_each(|chunk| out.write_all(chunk)).map(|()| LAST)?)
            })
        };
        let mut restored = Vec::new();
        SnapshotReader::open(&mut &snapshot_bytes(view(150_000))[..])
            .unwrap()
            .read_to_end(&mut restored)
            .unwrap();
        assert!(restored == file());
        assert_eq!(digest(view(999), HEADER).unwrap(), digest(view(150_000), HEADER).unwrap());
    }

    #[test]
    fn a_restore_that_ignores_errors_gets_no_entry_id() {
        fn restore_ignoring_errors<T: DeserializeOwned>(mut bytes: &[u8]) -> io::Result<EntryId> {
            let mut snapshot = SnapshotReader::open(&mut bytes)?;
            while let Ok(Some(_)) = snapshot.record::<T>() {}
            snapshot.finish()
        }
        let bytes = snapshot_bytes(one_row());
        for length in 0..=bytes.len() {
            assert_eq!(
                restore_ignoring_errors::<(String, String)>(&bytes[..length]).is_ok(),
                length == bytes.len()
            );
        }
        assert!(
            restore_ignoring_errors::<String>(&bytes)
                .unwrap_err()
                .to_string()
                .contains("2 bytes are left over")
        );
    }

    #[test]
    fn full_disk_or_unisolated_view_fails_the_snapshot() {
        let ignores_errors: DatabaseView = Box::new(|out| {
            _ = out.write_all(&vec![0; 200_000]);
            Ok(LAST)
        });
        assert_eq!(
            write(ignores_errors, HEADER, &mut &mut [0; 99][..]).unwrap_err().kind(),
            ErrorKind::WriteZero
        );
        let unisolated: DatabaseView = Box::new(|_| Ok(EntryId::new(Term(2), LogIndex(8))));
        assert!(
            write(unisolated, HEADER, &mut io::sink()).unwrap_err().to_string().contains("read transaction")
        );
    }

    #[test]
    fn a_skipped_field_fails_a_snapshot_but_not_a_digest() {
        #[derive(Serialize)]
        enum Row {
            User {
                #[serde(skip_serializing_if = "Option::is_none")]
                age: Option<u8>,
            },
        }
        let view = |age| -> DatabaseView {
            Box::new(move |out| {
                _ = out.record(&vec![Row::User { age }, Row::User { age: Some(1) }]);
                Ok(LAST)
            })
        };
        write(view(Some(2)), HEADER, &mut io::sink()).unwrap();
        assert!(write(view(None), HEADER, &mut io::sink()).unwrap_err().to_string().contains("`age`"));
        digest(view(None), HEADER).unwrap();
    }

    #[test]
    fn a_checked_record_must_decode() {
        fn view<T: Encodable + Send + 'static>(row: T) -> DatabaseView {
            Box::new(move |out| Ok(out.checked_record(&row).map(|()| LAST)?))
        }
        #[derive(Serialize, serde::Deserialize)]
        #[serde(untagged)]
        enum Untagged {
            Number(u8),
        }
        #[derive(Serialize, serde::Deserialize)]
        struct WriteOnly(u8, #[serde(skip_deserializing)] u8);

        assert_eq!(snapshot_bytes(view(("k".to_owned(), "v".to_owned()))), snapshot_bytes(one_row()));
        for view in [view(Untagged::Number(1)), view(WriteOnly(1, 2)), view(serde_json::json!([1]))] {
            write(view, HEADER, &mut io::sink()).unwrap_err();
        }
    }
}
