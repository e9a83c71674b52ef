//! Defines blocks. A block stores contiguous log entries in two buffers: a *table* with one row for each
//! entry, and a *payload* with the bytes of all entries. This layout avoids a memory allocation per entry.
//!
//! A leader collects the commands of a batch in a [`BlockBuilder`], which copies each command once. Log files
//! and messages contain the block's table and payload unchanged, so entries are never re-encoded.
//! [`Block::slice`] returns a part of a block without copying its bytes.
//!
//! ```text
//! header  first u64 | entries u32 | payload bytes u32 | runs u32 | runs × (first u64, term u64)
//! table   entries × (payload length u32 | payload CRC-32 u32 | kind u8 | zero u8 × 3)
//! payload the entries' bytes, one after the other
//! ```
//! All numbers are little-endian. This layout is part of the disk format and of the wire format.
//!
//! Invariant (block): a block has at least one entry. The first *run* (consecutive entries of one term)
//! starts at `first`. Each further run starts at a later index within the block, and has a later term. The
//! sum of the lengths in the table is the length of the payload. [`Block::from_parts`] checks these rules,
//! but not the checksums of the payload. Call [`Block::verify`] to check the checksums of a block from a disk
//! or a peer.

mod builder;
mod header;
#[cfg(test)]
mod tests;

pub use builder::BlockBuilder;
pub use header::BlockHeader;

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::types::{EntryId, LogIndex, Term};

/// The size of a table row in bytes.
pub const ROW_BYTES: usize = 12;

/// The kind of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum EntryKind {
    /// An application command.
    Normal = 0,
    /// The empty entry that a leader appends at the start of its term. Committing this entry also commits the
    /// entries of earlier terms before it. `[Raft §8]`
    NoOp = 1,
    /// A [`Configuration`](crate::Configuration). A configuration is in effect as soon as it is appended.
    /// `[Raft §6]`
    Configuration = 2,
    /// An empty entry at which every member takes a snapshot. A leader appends it when a peer needs a snapshot and the
    /// newest snapshot is outdated. It does not change the application state.
    SnapshotRequest = 3,
}

impl EntryKind {
    const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Normal),
            1 => Some(Self::NoOp),
            2 => Some(Self::Configuration),
            3 => Some(Self::SnapshotRequest),
            _ => None,
        }
    }
}

/// Consecutive entries of the same term. A run ends before the next run, or at the end of the block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct TermRun {
    /// The index of the first entry.
    pub first: LogIndex,
    /// The term of the entries.
    pub term: Term,
}

/// The term runs of a block. Nearly every block has only one run.
pub type TermRuns = SmallVec<TermRun, 1>;

/// A list of contiguous blocks, nearly always of length 1.
pub type Blocks = SmallVec<Block, 2>;

/// A contiguous range of log entries. The module documentation describes the layout and the invariant. Clones
/// are cheap, because they share the data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block(Arc<Parts>);

#[derive(Debug, PartialEq, Eq)]
struct Parts {
    /// `first` and `last` are cached for speed. Both could be calculated from `runs` and `table`.
    first: LogIndex,
    last: EntryId,
    runs: TermRuns,
    table: Bytes,
    payload: Bytes,
}

/// An entry in a [`Block`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryRef<'a> {
    /// The term and index of the entry.
    pub id: EntryId,
    /// The kind of the entry.
    pub kind: EntryKind,
    /// The CRC-32 (IEEE) of the payload, which was calculated when the entry was created.
    pub crc: u32,
    /// The bytes of the entry.
    pub payload: &'a [u8],
}

/// The data is not a valid block, or its payload is corrupt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BlockError {
    /// The header is incomplete.
    #[error("truncated block header: {found} bytes (expected {expected})")]
    TruncatedHeader {
        /// The number of bytes in the data.
        found: usize,
        /// The number of bytes that the header needs.
        expected: usize,
    },
    /// The block has no entries or no term runs, more runs than entries, or an invalid first index.
    #[error(
        "invalid block at index {first}: {entries} entries in {runs} term runs (expected at least one of each, \
         and no more runs than entries)"
    )]
    Shape {
        /// The index of the first entry of the block.
        first: LogIndex,
        /// The entry count in the header.
        entries: u32,
        /// The term run count in the header.
        runs: u32,
    },
    /// A term run is out of order, or starts outside the block.
    #[error(
        "invalid block at index {first}: the run of entries with term {term}, starting at index {run}, is out of \
         order or outside the block"
    )]
    Runs {
        /// The index of the first entry of the block.
        first: LogIndex,
        /// The first index of the run.
        run: LogIndex,
        /// The term of the run.
        term: Term,
    },
    /// The length of the table or payload does not match the header.
    #[error("block at index {first}: {part} is {found} bytes (expected {expected})")]
    Length {
        /// The index of the first entry of the block.
        first: LogIndex,
        /// The part with the wrong length.
        part: &'static str,
        /// The actual number of bytes.
        found: u64,
        /// The expected number of bytes.
        expected: u64,
    },
    /// A table row has an unknown kind, or padding that is not zero.
    #[error("block entry {index}: unknown kind {kind} or non-zero padding in its table row")]
    Row {
        /// The index of the entry.
        index: LogIndex,
        /// The entry's kind byte.
        kind: u8,
    },
    /// An entry's payload is corrupt.
    #[error("block entry {id}: payload crc is {found:#010x} (expected {expected:#010x})")]
    PayloadChecksum {
        /// The term and index of the corrupt entry.
        id: EntryId,
        /// The checksum computed from the payload.
        found: u32,
        /// The checksum in the table.
        expected: u32,
    },
}

impl Block {
    fn new(runs: TermRuns, table: Bytes, payload: Bytes) -> Self {
        let first = runs[0].first;
        let last_index = first.plus((table.len() / ROW_BYTES) as u64).prev();
        let last = EntryId::new(runs[runs.len() - 1].term, last_index);
        Self(Arc::new(Parts { first, last, runs, table, payload }))
    }

    /// Creates a block from its parts. Checks the invariant of this module, but not the checksums of the
    /// payload.
    ///
    /// # Errors
    /// [`BlockError`] identifies the invalid part. If the block came from a peer, close the connection. If it came from
    /// disk, treat it as corrupt.
    pub fn from_parts(header: BlockHeader, table: Bytes, payload: Bytes) -> Result<Self, BlockError> {
        header.check()?;
        let first = header.first;
        let check_length = |part, found: usize, expected: usize| match found == expected {
            true => Ok(()),
            false => Err(BlockError::Length { first, part, found: found as u64, expected: expected as u64 }),
        };
        check_length("table", table.len(), header.table_bytes())?;
        check_length("payload", payload.len(), header.payload_bytes as usize)?;
        let mut sum = 0u64;
        for (row, index) in table.as_chunks().0.iter().zip(first.0..) {
            let row = Row::read(row);
            if EntryKind::from_byte(row.kind).is_none() || row.padding != [0; 3] {
                return Err(BlockError::Row { index: LogIndex(index), kind: row.kind });
            }
            sum += u64::from(row.length);
        }
        if sum != payload.len() as u64 {
            let (found, expected) = (sum, payload.len() as u64);
            return Err(BlockError::Length { first, part: "sum of the table's lengths", found, expected });
        }
        Ok(Self::new(header.runs, table, payload))
    }

    /// The index of the first entry.
    #[must_use]
    pub fn first_index(&self) -> LogIndex {
        self.0.first
    }

    /// The index of the last entry (inclusive).
    #[must_use]
    pub fn last_index(&self) -> LogIndex {
        self.0.last.index
    }

    /// The term and index of the last entry.
    #[must_use]
    pub fn last_id(&self) -> EntryId {
        self.0.last
    }

    /// The number of entries, at least 1.
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.0.table.len() / ROW_BYTES
    }

    /// The size of header, table and payload in bytes.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        BlockHeader::len_for_runs(self.0.runs.len()) + self.0.table.len() + self.0.payload.len()
    }

    /// The term runs in ascending order of their first index. There is at least one run.
    #[must_use]
    pub fn runs(&self) -> &[TermRun] {
        &self.0.runs
    }

    /// The encoded table.
    #[must_use]
    pub fn table(&self) -> &Bytes {
        &self.0.table
    }

    /// The payloads of all entries, one after the other.
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        &self.0.payload
    }

    /// The header. [`from_parts`](Self::from_parts) creates the same block from this header, the table and
    /// the payload.
    #[must_use]
    pub fn header(&self) -> BlockHeader {
        BlockHeader {
            first: self.first_index(),
            entries: u32::try_from(self.entry_count()).expect("a block holds fewer than 2^32 entries"),
            payload_bytes: u32::try_from(self.0.payload.len()).expect("a payload is below 2^32 bytes"),
            runs: self.0.runs.clone(),
        }
    }

    /// Returns the entries in index order.
    #[must_use]
    pub fn entries(&self) -> Entries<'_> {
        Entries { block: self, row: 0, run: 0, offset: 0 }
    }

    pub(crate) fn holds_configuration(&self) -> bool {
        let configuration = EntryKind::Configuration as u8;
        self.0.table.as_chunks().0.iter().any(|row| Row::read(row).kind == configuration)
    }

    /// Whether the last entry is a [`SnapshotRequest`](EntryKind::SnapshotRequest).
    pub(crate) fn ends_with_snapshot_request(&self) -> bool {
        let last = self.0.table.as_chunks().0.last();
        last.is_some_and(|row| Row::read(row).kind == EntryKind::SnapshotRequest as u8)
    }

    /// Returns the entries `from..=through`. The new block shares the bytes of this one. The cost is
    /// proportional to the number of entries before `through`.
    ///
    /// # Panics
    /// Panics if the range is empty, or not inside the block.
    #[must_use]
    #[inline]
    pub fn slice(&self, from: LogIndex, through: LogIndex) -> Self {
        if from == self.first_index() && through == self.last_index() {
            return self.clone();
        }
        self.part(from, through)
    }

    fn part(&self, from: LogIndex, through: LogIndex) -> Self {
        let first = self.first_index();
        assert!(
            first <= from && from <= through && through <= self.last_index(),
            "slice {from}..={through} is out of range for block {first}..={}",
            self.last_index()
        );
        let rows = (from.since(first) as usize)..(through.since(first) as usize + 1);
        let bytes_of =
            |rows: &[u8]| rows.as_chunks().0.iter().map(|row| Row::read(row).length as usize).sum::<usize>();
        let start = bytes_of(&self.0.table[..rows.start * ROW_BYTES]);
        let table = self.0.table.slice(rows.start * ROW_BYTES..rows.end * ROW_BYTES);
        let payload = self.0.payload.slice(start..start + bytes_of(&table));
        let next_run = self.0.runs.iter().take_while(|run| run.first <= from).count();
        let mut runs = TermRuns::new();
        runs.push(TermRun { first: from, term: self.0.runs[next_run - 1].term });
        runs.extend(self.0.runs[next_run..].iter().take_while(|run| run.first <= through).copied());
        Self::new(runs, table, payload)
    }

    /// Returns the entries starting at index `from`, like [`slice`](Self::slice).
    pub(crate) fn into_tail(self, from: LogIndex) -> Self {
        if from == self.first_index() { self } else { self.slice(from, self.last_index()) }
    }

    /// Compares the payload of each entry with its checksum, which was calculated when the entry was created.
    ///
    /// # Errors
    /// [`BlockError::PayloadChecksum`] identifies the first corrupt entry.
    pub fn verify(&self) -> Result<(), BlockError> {
        for entry in self.entries() {
            let found = crc32fast::hash(entry.payload);
            if found != entry.crc {
                return Err(BlockError::PayloadChecksum { id: entry.id, found, expected: entry.crc });
            }
        }
        Ok(())
    }
}

/// An iterator over the entries of a block. [`Block::entries`] creates it.
#[derive(Clone, Debug)]
pub struct Entries<'a> {
    block: &'a Block,
    row: usize,
    run: usize,
    offset: usize,
}

impl<'a> Iterator for Entries<'a> {
    type Item = EntryRef<'a>;

    // Inlining lets a loop skip the fields that it does not use.
    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let block = self.block;
        let row = block.0.table.as_chunks().0.get(self.row)?;
        let row = Row::read(row);
        let index = block.first_index().plus(self.row as u64);
        if block.0.runs.get(self.run + 1).is_some_and(|next| next.first == index) {
            self.run += 1;
        }
        let end = self.offset + row.length as usize;
        let payload = &block.0.payload[self.offset..end];
        self.row += 1;
        self.offset = end;
        Some(EntryRef {
            id: EntryId::new(block.0.runs[self.run].term, index),
            kind: EntryKind::from_byte(row.kind).expect("validated when the block was created"),
            crc: row.crc,
            payload,
        })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = self.block.entry_count() - self.row;
        (left, Some(left))
    }
}

impl ExactSizeIterator for Entries<'_> {}

/// A decoded table row.
struct Row {
    length: u32,
    crc: u32,
    kind: u8,
    padding: [u8; 3],
}

impl Row {
    const fn read(bytes: &[u8; ROW_BYTES]) -> Self {
        let [l0, l1, l2, l3, c0, c1, c2, c3, kind, p0, p1, p2] = *bytes;
        Self {
            length: u32::from_le_bytes([l0, l1, l2, l3]),
            crc: u32::from_le_bytes([c0, c1, c2, c3]),
            kind,
            padding: [p0, p1, p2],
        }
    }
}
