//! The byte layout of a batch: one header, and the blocks of entries that share it. A *mark* is a batch without blocks,
//! and a *fill* is a batch that repairs corrupt entries. The *base* of a batch is normally the entry before its first
//! entry.
//!
//! ```text
//!  0 magic "RLB1"          4 header CRC-32 u32 (over the location and bytes 8..72, XOR the salt)
//!  8 sequence u64          counts the batches of a log from 1, across segments
//! 16 durable u64           the watermark: the last batch that was durable when this one was encoded
//! 24 base term u64        32 base index u64      the entry before the first one of the batch. A fill or a
//!                                                mark stores the last entry of the log, because recovery
//!                                                may start at such a batch and needs that entry
//! 40 table bytes u64      48 payload bytes u64
//! 56 table CRC-32 u32     60 header CRC-32 of the previous batch u32 (0 for the first batch)
//! 64 kind u8              65 flags u8 (bit 0: sealed)
//! 66 terms u16            68 entries u32         distance from the end of the previous term to the
//!                                                base; both are 0 if the distance is unknown or too large
//! 72 table section        for each block its header and table, as raft_core::block lays them out
//!    payload section      for each block its payload; covered by the checksums in the tables
//!    zeros to a whole page
//! ```
//!
//! The *location* of a batch consists of the node id, the segment number and the offset. These values are inputs
//! to the header checksum, but are not stored in the batch. So the log never accepts a batch that was written
//! for another node, file or offset. Such a batch can come from a misdirected write or a copied file.
//!
//! Recovery searches every page for headers, including payload pages. To stop a client that guesses the location from
//! forging a header, the checksum includes the *salt*, a random per-segment number that never leaves the node.
//!
//! Invariant (chain): a batch contains the header checksum of the batch before it. When recovery discards an
//! incomplete write (a torn tail), its batches can stay in the file. If the log later writes a different
//! batch directly before such a stale batch, the stale batch holds the wrong checksum for its predecessor. So
//! the next recovery rejects the stale batch.
//!
//! Invariant (identity): header and table have their own checksums, so that the index and term of an entry
//! stay readable when its payload is corrupt.

#[cfg(test)]
mod tests;

use std::ops::Range;

use raft_core::block::{Block, BlockError, BlockHeader, ROW_BYTES};
use raft_core::fs::{bytes_at, put_u32, put_u64, u32_at, u64_at};
use raft_core::{EntryId, EntryKind, LogIndex, NodeId, Term};

use crate::page::page_multiple;

/// Length of a batch header in bytes. The table section follows the header.
pub(crate) const HEADER_BYTES: usize = 72;

const MAGIC: u32 = u32::from_le_bytes(*b"RLB1");
const SEALED: u8 = 1;
/// Offset of the entry's kind in a table row.
const ROW_KIND_OFFSET: usize = 8;

/// How a batch changes the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum BatchKind {
    /// Appends the entries of the batch to the log. The *base* of the batch (the entry before its first
    /// entry) is the last entry of the log.
    Append = 1,
    /// Removes all entries after the base of the batch, then appends the entries of the batch.
    Truncate = 2,
    /// Replaces corrupt entries by entries with the same index and term. Does not truncate the log. Each
    /// contiguous range of entries needs its own batch.
    Fill = 3,
    /// Removes all entries of the log, which then starts after the base of the batch.
    Reset = 4,
    /// Has no entries, and only records which earlier batches are durable. If its `sealed` flag is set, it is the last
    /// batch of its segment.
    Mark = 5,
}

impl BatchKind {
    const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Append),
            2 => Some(Self::Truncate),
            3 => Some(Self::Fill),
            4 => Some(Self::Reset),
            5 => Some(Self::Mark),
            _ => None,
        }
    }
}

/// Why the bytes at an offset are not the expected batch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BatchFault {
    /// There are only zeros, so no batch was written here.
    #[error("found zeros instead of a batch header")]
    Blank,
    /// The bytes neither start with the magic number of a batch nor are all zeros.
    #[error("batch magic is {found:#010x} (expected {expected:#010x})")]
    Magic {
        /// The first four bytes at the offset of the batch.
        found: u32,
        /// The first four bytes of every batch.
        expected: u32,
    },
    /// The header is torn or corrupt, or it was written for another node, segment or offset.
    #[error("batch header checksum is {found:#010x} (expected {expected:#010x})")]
    HeaderChecksum {
        /// CRC-32 computed from node id, segment number, offset and the header bytes.
        found: u32,
        /// CRC-32 stored in the header.
        expected: u32,
    },
    /// The block headers and tables are torn or corrupt.
    #[error("batch table checksum is {found:#010x} (expected {expected:#010x})")]
    TableChecksum {
        /// CRC-32 of the table section.
        found: u32,
        /// CRC-32 stored in the header.
        expected: u32,
    },
    /// The batch is intact but has the wrong sequence number. Either an earlier recovery discarded the batch
    /// as part of an incomplete write, or a batch before it is missing.
    #[error("batch sequence number is {found} (expected {expected})")]
    Sequence {
        /// Sequence number of the batch.
        found: u64,
        /// The sequence number that this batch must have.
        expected: u64,
    },
    /// The batch is stale: an earlier recovery discarded it as part of an incomplete write, but its bytes are
    /// still in the file. The log has since overwritten the preceding batch.
    #[error("checksum of the previous batch header is {found:#010x} (expected {expected:#010x})")]
    Previous {
        /// The checksum that this batch stores for the previous header.
        found: u32,
        /// Header checksum of the batch that now precedes this one.
        expected: u32,
    },
    /// The batch would reach past the end of its segment.
    #[error("batch is {found} bytes long, but only {room} bytes remain in the segment")]
    Length {
        /// Length of the batch in bytes, according to its header.
        found: u64,
        /// Bytes from the start of the batch to the end of the segment.
        room: u64,
    },
    /// This version does not support the batch's kind or one of its flags.
    #[error("this version does not support batch kind {kind} with flags {flags:#04x}")]
    Kind {
        /// The kind byte.
        kind: u8,
        /// The flags byte.
        flags: u8,
    },
    /// A block is invalid, or a payload does not match its checksum.
    #[error(transparent)]
    Block(#[from] BlockError),
    /// The payload lengths of the blocks do not add up to the length in the header.
    #[error("batch holds {found} payload bytes (expected {expected})")]
    PayloadLength {
        /// Payload bytes of all blocks.
        found: u64,
        /// Payload bytes, according to the header.
        expected: u64,
    },
    /// An index or term in the batch contradicts the entries of the earlier batches.
    #[error("batch refers to entry {found}, which is inconsistent with entry {expected} in the log")]
    Base {
        /// The entry that does not match the log: the entry that the batch claims to follow, or one of the
        /// batch's own entries.
        found: EntryId,
        /// The entry that `found` was compared with. For an append check, this is the log's last entry. Otherwise it is
        /// the entry at `found`'s index, or the last entry if that index is not in the log.
        expected: EntryId,
    },
}

impl BatchFault {
    /// Whether the checksums match but the contents are invalid. A torn write cannot cause such a fault.
    pub(crate) const fn has_valid_checksums(&self) -> bool {
        match self {
            Self::Block(error) => !matches!(error, BlockError::PayloadChecksum { .. }),
            Self::Kind { .. } | Self::PayloadLength { .. } | Self::Base { .. } | Self::Length { .. } => true,
            Self::Blank
            | Self::Magic { .. }
            | Self::HeaderChecksum { .. }
            | Self::TableChecksum { .. }
            | Self::Sequence { .. }
            | Self::Previous { .. } => false,
        }
    }
}

/// The node, segment and offset at which a batch is stored. The header checksum covers these values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) node_id: NodeId,
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    /// The random number in the header of the segment.
    pub(crate) salt: u32,
}

impl Location {
    fn header_crc(self, header: &[u8]) -> u32 {
        let mut crc = crc32fast::Hasher::new();
        for part in [self.node_id.get(), self.segment, self.offset] {
            crc.update(&part.to_le_bytes());
        }
        crc.update(&header[8..HEADER_BYTES]);
        crc.finalize() ^ self.salt
    }
}

/// Chains a batch to its predecessor. The next batch of the log must have these values in its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    /// Sequence number of the next batch.
    pub(crate) sequence: u64,
    /// Header checksum of the last batch.
    pub(crate) previous_crc: u32,
}

impl Link {
    /// The values that the first batch of a log contains.
    pub(crate) const FIRST: Self = Self { sequence: 1, previous_crc: 0 };
}

/// A batch that is being built: contiguous blocks that share one header.
#[derive(Debug)]
pub(crate) struct Draft {
    pub(crate) kind: BatchKind,
    pub(crate) sealed: bool,
    pub(crate) base: EntryId,
    /// The last entry whose term is lower than the term of `base`, or `None` if that entry was compacted.
    pub(crate) prev_term_end: Option<EntryId>,
    pub(crate) blocks: Vec<Block>,
}

impl Draft {
    fn table_bytes(&self) -> usize {
        self.blocks.iter().map(|block| block.header().encoded_len() + block.table().len()).sum()
    }

    fn payload_bytes(&self) -> usize {
        self.blocks.iter().map(|block| block.payload().len()).sum()
    }

    /// The last entry of the log after this batch.
    pub(crate) fn last(&self) -> EntryId {
        let appended = self.blocks.last().filter(|_| self.kind != BatchKind::Fill);
        appended.map_or(self.base, Block::last_id)
    }

    /// The last entry whose term is lower than the term of [`last`](Self::last).
    pub(crate) fn prev_term_end_after_batch(&self) -> Option<EntryId> {
        let appended = self.blocks.iter().filter(|_| self.kind != BatchKind::Fill).flat_map(Block::runs);
        let (mut term, mut before) = (self.base.term, self.prev_term_end);
        for run in appended {
            if run.term != term {
                (term, before) = (run.term, Some(EntryId::new(term, run.first.prev())));
            }
        }
        before
    }

    /// Bytes on disk, in whole pages.
    pub(crate) fn disk_bytes(&self) -> u64 {
        page_multiple((HEADER_BYTES + self.table_bytes() + self.payload_bytes()) as u64)
    }

    /// Appends the batch to `out`, in whole pages, and returns its header.
    pub(crate) fn encode(
        &self,
        location: Location,
        link: Link,
        durable: u64,
        out: &mut Vec<u8>,
    ) -> BatchHeader {
        let start = out.len();
        out.resize(start + HEADER_BYTES, 0);
        for block in &self.blocks {
            block.header().encode(out);
            out.extend_from_slice(block.table());
        }
        let mut header = BatchHeader {
            crc: 0,
            sequence: link.sequence,
            durable,
            base: self.base,
            prev_term_distance: self
                .prev_term_end
                .and_then(|before| distance(before, self.base))
                .unwrap_or_default(),
            table_bytes: (out.len() - start - HEADER_BYTES) as u64,
            payload_bytes: self.payload_bytes() as u64,
            table_crc: crc32fast::hash(&out[start + HEADER_BYTES..]),
            previous_crc: link.previous_crc,
            kind: self.kind,
            sealed: self.sealed,
        };
        header.crc = header.write(location, &mut out[start..start + HEADER_BYTES]);
        for block in &self.blocks {
            out.extend_from_slice(block.payload());
        }
        out.resize(start + header.disk_bytes() as usize, 0);
        header
    }
}

/// The first [`HEADER_BYTES`] bytes of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) crc: u32,
    pub(crate) sequence: u64,
    pub(crate) durable: u64,
    pub(crate) base: EntryId,
    /// Identifies the last entry whose term is lower than `base.term`. The value is the [`distance`] from
    /// that entry to `base`: the difference in term, and the difference in index. `(0, 0)` if unknown.
    prev_term_distance: (u16, u32),
    pub(crate) table_bytes: u64,
    pub(crate) payload_bytes: u64,
    pub(crate) table_crc: u32,
    pub(crate) previous_crc: u32,
    pub(crate) kind: BatchKind,
    pub(crate) sealed: bool,
}

/// The differences in term and in index between two entries, or `None` if they do not fit into a header.
fn distance(from: EntryId, to: EntryId) -> Option<(u16, u32)> {
    let (terms, entries) = (to.term.0.checked_sub(from.term.0)?, to.index.0.checked_sub(from.index.0)?);
    Some((terms.try_into().ok()?, entries.try_into().ok()?))
}

impl BatchHeader {
    /// Whether this header proves that `entry` was in the log when the batch was written, and that all later entries
    /// through `self.base` have the term `self.base.term`. Recovery uses this to find the terms of corrupt entries.
    pub(crate) fn has_one_term_after(&self, entry: EntryId) -> bool {
        entry.index < self.base.index
            && (entry.term == self.base.term || distance(entry, self.base) == Some(self.prev_term_distance))
    }

    /// Encodes the header into `out` and returns its checksum.
    fn write(&self, location: Location, out: &mut [u8]) -> u32 {
        put_u32(out, 0, MAGIC);
        put_u64(out, 8, self.sequence);
        put_u64(out, 16, self.durable);
        put_u64(out, 24, self.base.term.0);
        put_u64(out, 32, self.base.index.0);
        put_u64(out, 40, self.table_bytes);
        put_u64(out, 48, self.payload_bytes);
        put_u32(out, 56, self.table_crc);
        put_u32(out, 60, self.previous_crc);
        out[64] = self.kind as u8;
        out[65] = u8::from(self.sealed) * SEALED;
        out[66..68].copy_from_slice(&self.prev_term_distance.0.to_le_bytes());
        put_u32(out, 68, self.prev_term_distance.1);
        let crc = location.header_crc(out);
        put_u32(out, 4, crc);
        crc
    }

    /// Reads the header of the batch at `location`. `remaining` is the number of bytes from the start of the batch to
    /// the end of the segment.
    pub(crate) fn read(
        bytes: &[u8; HEADER_BYTES],
        location: Location,
        remaining: u64,
    ) -> Result<Self, BatchFault> {
        match u32_at(bytes, 0) {
            MAGIC => {}
            0 if bytes.iter().all(|&byte| byte == 0) => return Err(BatchFault::Blank),
            found => return Err(BatchFault::Magic { found, expected: MAGIC }),
        }
        let (found, expected) = (location.header_crc(bytes), u32_at(bytes, 4));
        if found != expected {
            return Err(BatchFault::HeaderChecksum { found, expected });
        }
        let (kind, flags) = (bytes[64], bytes[65]);
        let known_kind = BatchKind::from_byte(kind).filter(|_| flags & !SEALED == 0);
        let header = Self {
            crc: expected,
            sequence: u64_at(bytes, 8),
            durable: u64_at(bytes, 16),
            base: EntryId::new(Term(u64_at(bytes, 24)), LogIndex(u64_at(bytes, 32))),
            prev_term_distance: (u16::from_le_bytes(bytes_at(bytes, 66)), u32_at(bytes, 68)),
            table_bytes: u64_at(bytes, 40),
            payload_bytes: u64_at(bytes, 48),
            table_crc: u32_at(bytes, 56),
            previous_crc: u32_at(bytes, 60),
            kind: known_kind.ok_or(BatchFault::Kind { kind, flags })?,
            sealed: flags & SEALED != 0,
        };
        let found =
            header.table_bytes.saturating_add(header.payload_bytes).saturating_add(HEADER_BYTES as u64);
        if found > remaining {
            return Err(BatchFault::Length { found, room: remaining });
        }
        Ok(header)
    }

    /// Checks that this batch is the next one in the log: its sequence number and its checksum of the
    /// previous header must match `link`.
    pub(crate) const fn check_link(&self, link: Link) -> Result<(), BatchFault> {
        if self.sequence != link.sequence {
            return Err(BatchFault::Sequence { found: self.sequence, expected: link.sequence });
        }
        if self.previous_crc != link.previous_crc {
            return Err(BatchFault::Previous { found: self.previous_crc, expected: link.previous_crc });
        }
        Ok(())
    }

    /// The values that the batch after this one must contain.
    pub(crate) const fn next_link(&self) -> Link {
        Link { sequence: self.sequence + 1, previous_crc: self.crc }
    }

    /// Whether this batch is a mark (an empty batch) that records all earlier batches as durable.
    pub(crate) fn marks_all_durable(&self) -> bool {
        self.kind == BatchKind::Mark && self.durable + 1 == self.sequence
    }

    /// Bytes on disk, in whole pages.
    pub(crate) const fn disk_bytes(&self) -> u64 {
        page_multiple(HEADER_BYTES as u64 + self.table_bytes + self.payload_bytes)
    }

    /// Offset of the payload section from the start of the batch.
    pub(crate) const fn payload_offset(&self) -> u64 {
        HEADER_BYTES as u64 + self.table_bytes
    }

    /// Finds the blocks of this batch in its table section.
    pub(crate) fn blocks(&self, table: &[u8]) -> Result<Vec<BatchBlock>, BatchFault> {
        let (found, expected) = (crc32fast::hash(table), self.table_crc);
        if found != expected {
            return Err(BatchFault::TableChecksum { found, expected });
        }
        let mut blocks = Vec::new();
        let (mut at, mut payload) = (0, 0);
        while at < table.len() {
            let (header, header_len) = BlockHeader::decode(&table[at..])?;
            let rows = at + header_len..at + header_len + header.table_bytes();
            if rows.end > table.len() {
                let (found, expected) = ((table.len() - rows.start) as u64, header.table_bytes() as u64);
                return Err(BlockError::Length { first: header.first, part: "table", found, expected }.into());
            }
            at = rows.end;
            let end = payload + u64::from(header.payload_bytes);
            blocks.push(BatchBlock { header, table: rows, payload: payload..end });
            payload = end;
        }
        if payload != self.payload_bytes {
            return Err(BatchFault::PayloadLength { found: payload, expected: self.payload_bytes });
        }
        Ok(blocks)
    }
}

/// The header of one block in a batch, and the ranges of its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BatchBlock {
    pub(crate) header: BlockHeader,
    /// Range of the block's table in the table section of the batch.
    pub(crate) table: Range<usize>,
    /// Range of the block's payload in the payload section of the batch.
    pub(crate) payload: Range<u64>,
}

impl BatchBlock {
    pub(crate) fn last_index(&self) -> LogIndex {
        self.header.first.plus(u64::from(self.header.entries) - 1)
    }

    pub(crate) fn last_id(&self) -> EntryId {
        EntryId::new(self.header.runs[self.header.runs.len() - 1].term, self.last_index())
    }

    /// Whether the block contains a configuration entry. `table` is the table section.
    pub(crate) fn has_configuration(&self, table: &[u8]) -> bool {
        let (rows, _) = table[self.table.clone()].as_chunks::<ROW_BYTES>();
        rows.iter().any(|row| row[ROW_KIND_OFFSET] == EntryKind::Configuration as u8)
    }
}
