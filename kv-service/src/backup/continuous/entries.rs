//! Reads and writes `.entries` objects, each of which holds a batch of consecutive log entries in a continuous backup.
//!
//! ```text
//! object  "kvd log" | format u8 | bounds | journal records | resulting state hash [16] | XXH3-128 of the rest [16]
//! bounds  earliest u64 | latest u64 | time of the mark u64, or 0 | its cluster time u64
//! ```
//! In format 3, the records are compressed: `their length u64 | savings u64 | zstd frame`. The *savings* are the bytes
//! that compression saved in all earlier objects of the chain. So the listing and two headers give the uncompressed
//! size of any range of objects. Formats 4 and 5 have the same layout, and hold entries of cluster versions 7 and 8, which
//! older releases would replay to another state and so report as corrupt.
//!
//! Format 1 has no `bounds`, which encodes a `TimeBounds`. Its first two fields are the range of plausible entry
//! timestamps. The last two are the *mark*: the wall-clock time and cluster time at which the log was seen to have no
//! newer entries, or zeros if there is no mark. Numbers are little-endian, and times are in milliseconds.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::ops::{Range, RangeInclusive};

use bytes::{Buf, Bytes};
use raft_core::block::{EntryKind, EntryRef};
use raft_core::types::Term;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::names::{Kind, Object};
use super::target::Target;
use crate::backup::compression::{Decompressor, compress};
use crate::config::RequestLimits;
use crate::store::journal::{self, HistoryPoint, Record, Segment};
use crate::store::{VERSION_6, VERSION_7, VERSION_8, timestamps_of};

const MAGIC: &[u8] = b"kvd log";
const HASH_BYTES: usize = 16;
const TIME_BOUNDS_BYTES: usize = 32;
const NEWEST_FORMAT: u8 = 5;
const COMPRESSED_FORMATS: RangeInclusive<u8> = 3..=NEWEST_FORMAT;
const COMPRESSED_HEAD_BYTES: usize = MAGIC.len() + 1 + TIME_BOUNDS_BYTES + 16;

/// The most that an object may expand to. This is part of the format, because readers refuse more.
const MAX_EXPANDED_BYTES: u64 = 32 << 20;

// A segment can exceed its limit by one batch, or by one entry with its record header.
const _: () = assert!(journal::MAX_SEGMENT_BYTES + journal::MAX_BATCH_BYTES < MAX_EXPANDED_BYTES as usize);
const _: () = assert!(
    journal::MAX_SEGMENT_BYTES + RequestLimits::MAX_ENTRY_BYTES + (1 << 20) < MAX_EXPANDED_BYTES as usize
);

/// The maximum number of objects that [`log_contains`] reads while looking for a command.
const MAX_COMPARED_OBJECTS: usize = 8;

/// Records that the log of an idle cluster still ended at `at.index` at the time `at.time_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mark {
    pub(super) at: HistoryPoint,
    pub(super) cluster_ms: u64,
}

/// What the uploading leader knew about the entries' timestamps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TimeBounds {
    /// The range of plausible timestamps. Any other timestamp comes from a wrong clock and is ignored.
    pub(super) plausible: RangeInclusive<u64>,
    /// A mark after the last entry.
    pub(super) mark: Option<Mark>,
}

/// What is known about the time of an entry, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EntryTime {
    /// The leader's timestamp in the entry.
    Proposed(u64),
    /// When a node applied the entry. Used before cluster version 5.
    Applied(u64),
    /// Only an upper bound.
    NotAfter(u64),
    Unknown,
}

impl EntryTime {
    pub(super) const fn time_ms(self) -> Option<u64> {
        match self {
            Self::Proposed(time) | Self::Applied(time) | Self::NotAfter(time) => Some(time),
            Self::Unknown => None,
        }
    }

    pub(super) const fn is_exact(self) -> bool {
        matches!(self, Self::Proposed(_) | Self::Applied(_))
    }
}

/// The contents of an object.
pub(super) struct Entries {
    /// Consecutive, without gaps.
    pub(super) records: Vec<Record>,
    pub(super) bounds: TimeBounds,
    /// The state hash after the last entry.
    pub(super) hash: u128,
}

impl TimeBounds {
    /// Accepts any timestamp, as format 1 does.
    pub(super) const ANY: Self = Self { plausible: 1..=u64::MAX, mark: None };

    pub(super) fn entry_time(&self, record: &Record, entry: &EntryRef<'_>) -> EntryTime {
        let entry_time = match timestamps_of(entry).wall_ms {
            Some(time) => EntryTime::Proposed(time),
            None if record.is_late => EntryTime::NotAfter(record.time_ms),
            None => EntryTime::Applied(record.time_ms),
        };
        if entry_time.time_ms().is_some_and(|time| self.plausible.contains(&time)) {
            entry_time
        } else {
            EntryTime::Unknown
        }
    }
}

impl Entries {
    pub(super) fn with_times(&self) -> impl Iterator<Item = (EntryRef<'_>, EntryTime)> {
        self.records.iter().flat_map(move |record| {
            record.block.entries().map(move |entry| {
                let entry_time = self.bounds.entry_time(record, &entry);
                (entry, entry_time)
            })
        })
    }
}

/// The format of an object with time bounds. It depends on nothing but the cluster version, so that a release that would
/// replay the entries differently refuses them by their number.
const fn format_for(cluster_version: u32) -> u8 {
    match cluster_version {
        ..VERSION_6 => 2,
        VERSION_6 => 3,
        VERSION_7 => 4,
        VERSION_8.. => 5,
    }
}

/// Uploads a journal segment, in format 1 if `bounds` is `None`. `previous_ms` is the previous object's timestamp,
/// and `savings` is the chain's total so far.
pub(super) fn upload(
    target: &dyn Target,
    directory: &str,
    segment: &Segment,
    bounds: Option<TimeBounds>,
    previous_ms: u64,
    savings: u64,
) -> io::Result<Object> {
    let length = segment.records.len() as u64;
    let format = if bounds.is_some() { format_for(segment.cluster_version) } else { 1 };
    let mut head = [MAGIC, &[format]].concat();
    if let Some(TimeBounds { plausible, mark }) = &bounds {
        let mark = mark.map_or([0, 0], |mark| [mark.at.time_ms, mark.cluster_ms]);
        for number in [*plausible.start(), *plausible.end(), mark[0], mark[1]] {
            head.extend(number.to_le_bytes());
        }
    }
    let records = journal::decode(segment.records.clone()).map_err(io::Error::other)?;
    let entries = Entries { records, bounds: bounds.unwrap_or(TimeBounds::ANY), hash: segment.hash() };
    // Skip a term's first entry: it has no timestamp of its own, so it must not extend the restorable time range.
    let has_usable_time = |(entry, entry_time): &(EntryRef<'_>, EntryTime)| {
        format == 1 || entry_time.is_exact() || entry.kind == EntryKind::Normal
    };
    let time_ms = match entries.bounds.mark {
        Some(mark) => mark.at.time_ms,
        None => entries
            .with_times()
            .filter(has_usable_time)
            .filter_map(|(_, entry_time)| entry_time.time_ms())
            .last()
            .unwrap_or(previous_ms),
    };
    let end = HistoryPoint { index: segment.last, revision: segment.revision, time_ms };
    let object = Object::new(directory, Kind::Entries { first: segment.first }, end, 0);
    let bytes = Cell::new(0);
    target.create(&object.key, 0, &|out| {
        let mut out = ChecksumWriter { inner: out, checksum: Xxh3::new(), bytes: 0 };
        out.write_all(&head)?;
        if COMPRESSED_FORMATS.contains(&format) {
            out.write_all([length, savings].map(u64::to_le_bytes).as_flattened())?;
            compress(&mut out, length, |frame| frame.write_all(&segment.records))?;
        } else {
            out.write_all(&segment.records)?;
        }
        out.write_all(&entries.hash.to_le_bytes())?;
        out.write_all(&out.checksum.digest128().to_le_bytes())?;
        bytes.set(out.bytes);
        Ok(())
    })?;
    Ok(Object { bytes: bytes.get(), ..object })
}

struct ChecksumWriter<'a> {
    inner: &'a mut dyn Write,
    checksum: Xxh3,
    bytes: u64,
}

impl Write for ChecksumWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.checksum.update(&bytes[..written]);
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// The chain's savings before and after an object, from its unverified header. They serve only as estimates,
/// so an unreadable object counts as uncompressed, and blocks neither a full backup nor an earlier restore.
pub(super) fn savings(target: &dyn Target, object: &Object) -> Range<u64> {
    let mut head = [0; COMPRESSED_HEAD_BYTES];
    let read = target.open(&object.key).and_then(|mut file| file.read_exact(&mut head));
    if read.is_err() || !COMPRESSED_FORMATS.contains(&head[MAGIC.len()]) {
        return 0..0;
    }
    let mut sizes = &head[COMPRESSED_HEAD_BYTES - 16..];
    let saved = sizes.get_u64_le().saturating_sub(object.bytes);
    let before = sizes.get_u64_le();
    before..before.saturating_add(saved)
}

/// Estimates the uncompressed size of consecutive objects.
pub(super) fn uncompressed_bytes<'a>(target: &dyn Target, objects: impl Iterator<Item = &'a Object>) -> u64 {
    let objects: Vec<_> = objects.collect();
    let Some((first, last)) = objects.first().zip(objects.last()) else { return 0 };
    let before = savings(target, first).start;
    let after = savings(target, last).end;
    // The total starts over if a new leader cannot read it.
    let saved = after.checked_sub(before).unwrap_or(after);
    let stored: u64 = objects.iter().map(|object| object.bytes).sum();
    stored + saved.min(objects.len() as u64 * MAX_EXPANDED_BYTES)
}

/// An object with a correct checksum, whose records are not decoded yet.
pub(super) struct Downloaded {
    body: Bytes,
    /// The length of the records, if `body` is compressed.
    pub(super) expanded_bytes: Option<u64>,
    bounds: TimeBounds,
    hash: u128,
}

fn corrupt(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Reads and verifies an object. Fails with `InvalidData` if it is corrupt.
pub(super) fn load(target: &dyn Target, object: &Object) -> io::Result<Entries> {
    download(target, object)?.decode(object)
}

pub(super) fn download(target: &dyn Target, object: &Object) -> io::Result<Downloaded> {
    let mut bytes = Vec::new();
    // Preallocate, because growing the buffer could double memory use. Ignore failure: the listed size may be wrong.
    _ = bytes.try_reserve_exact(object.bytes as usize);
    let read = target.open(&object.key).and_then(|mut file| file.read_to_end(&mut bytes));
    read.map_err(|error| object.name_in(&error))?;
    let mut bytes = Bytes::from(bytes);
    if bytes.len() < MAGIC.len() + 1 + 2 * HASH_BYTES {
        return Err(corrupt("the object is too short"));
    }
    if bytes.split_off(bytes.len() - HASH_BYTES).get_u128_le() != xxh3_128(&bytes) {
        return Err(corrupt("checksum mismatch"));
    }
    let hash = bytes.split_off(bytes.len() - HASH_BYTES).get_u128_le();
    let has_magic = bytes.split_to(MAGIC.len()) == MAGIC;
    let format = bytes.get_u8();
    if !has_magic || !(1..=NEWEST_FORMAT).contains(&format) {
        let text = format!("unsupported format {format} (expected 1 to {NEWEST_FORMAT}): upgrade kvd");
        return Err(io::Error::new(io::ErrorKind::Unsupported, text));
    }
    let mut number = || bytes.try_get_u64_le().map_err(|_| corrupt("the object is too short"));
    let mut bounds = TimeBounds::ANY;
    if format > 1 {
        let plausible = number()?..=number()?;
        let time_ms = number()?;
        let mark = Mark { at: HistoryPoint { time_ms, ..object.end }, cluster_ms: number()? };
        bounds = TimeBounds { plausible, mark: (time_ms > 0).then_some(mark) };
    }
    let mut expanded_bytes = None;
    if COMPRESSED_FORMATS.contains(&format) {
        let length = number()?;
        let _savings = number()?;
        if length > MAX_EXPANDED_BYTES {
            return Err(corrupt(&format!(
                "its stated length of {length} bytes exceeds {MAX_EXPANDED_BYTES}"
            )));
        }
        expanded_bytes = Some(length);
    }
    Ok(Downloaded { body: bytes, expanded_bytes, bounds, hash })
}

impl Downloaded {
    pub(super) fn decode(self, object: &Object) -> io::Result<Entries> {
        let Self { mut body, expanded_bytes, bounds, hash } = self;
        if let Some(length) = expanded_bytes {
            let mut expanded = Vec::with_capacity(length as usize);
            Decompressor::new(&body[..], length)?.read_to_end(&mut expanded)?;
            body = expanded.into();
        }
        let records = journal::decode(body).map_err(|error| corrupt(&error.to_string()))?;
        let next_if_contiguous = |next, Record { block, .. }: &Record| {
            (block.first_index().0 == next).then(|| block.last_index().0 + 1)
        };
        if object.first_index().and_then(|first| records.iter().try_fold(first, next_if_contiguous))
            != Some(object.end.index + 1)
        {
            return Err(corrupt("the object's log entries do not match its name"));
        }
        Ok(Entries { records, bounds, hash })
    }
}

/// Whether a [`load`] error means that the object is bad or missing, rather than that the target is unavailable.
pub(super) fn is_unusable(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, NotFound, Unsupported};
    matches!(error.kind(), InvalidData | NotFound | Unsupported)
}

/// Maps a log index to the entry's term and checksum.
pub(super) type Fingerprints = BTreeMap<u64, (Term, u32)>;

pub(super) fn fingerprints(records: &[Record]) -> impl Iterator<Item = (u64, (Term, u32))> {
    let entries = records.iter().flat_map(|record| record.block.entries());
    entries.map(|entry| (entry.id.index.0, (entry.id.term, entry.crc)))
}

/// Whether another log contains the entries in `objects`, which are ordered newest first. `log_fingerprints` returns that log's
/// fingerprints for an index range.
///
/// A cluster that was reverted to older disks can write a different entry with the same index and term. Only an entry
/// that holds a command is sure to differ, because its checksum covers a timestamp. The comparison therefore walks back
/// until it finds a command.
pub(super) fn log_contains<'a>(
    target: &dyn Target,
    objects: impl Iterator<Item = &'a Object>,
    mut log_fingerprints: impl FnMut(RangeInclusive<u64>) -> io::Result<Fingerprints>,
) -> io::Result<bool> {
    let mut has_compared = false;
    for object in objects.take(MAX_COMPARED_OBJECTS) {
        let theirs = log_fingerprints(object.first_index().unwrap_or(0)..=object.end.index)?;
        if !theirs.contains_key(&object.end.index) {
            break;
        }
        let stored = match load(target, object) {
            Err(error) if is_unusable(&error) => break,
            stored => stored?,
        };
        let mut has_command = false;
        for entry in stored.records.iter().flat_map(|record| record.block.entries()) {
            match theirs.get(&entry.id.index.0) {
                Some(found) if *found != (entry.id.term, entry.crc) => return Ok(false),
                Some(_) => has_command |= entry.kind == EntryKind::Normal,
                None => {}
            }
        }
        has_compared = true;
        if has_command {
            break;
        }
    }
    Ok(has_compared)
}
