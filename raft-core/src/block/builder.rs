//! Builds blocks. The builder copies each command once, and calculates its checksum at the same time.

use bytes::{BufMut, BytesMut};

use super::{Block, EntryKind, ROW_BYTES, TermRun, TermRuns};
use crate::types::{LogIndex, Term};

/// Collects the entries of a block. The leader assigns the first index and the term when it finishes the
/// block.
#[derive(Clone, Debug, Default)]
pub struct BlockBuilder {
    table: BytesMut,
    payload: BytesMut,
    /// Whether any collected entry has a kind other than [`EntryKind::Normal`].
    holds_other_kinds: bool,
}

impl BlockBuilder {
    /// Creates an empty builder.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a builder with capacity for `entries` entries totalling `payload_bytes` bytes.
    #[must_use]
    pub fn with_capacity(entries: usize, payload_bytes: usize) -> Self {
        Self {
            table: BytesMut::with_capacity(entries * ROW_BYTES),
            payload: BytesMut::with_capacity(payload_bytes),
            holds_other_kinds: false,
        }
    }

    /// Appends an entry. Its payload is the concatenation of `parts`.
    ///
    /// # Panics
    /// Panics if the entry is 4 GiB or larger. Callers limit commands to a much smaller size.
    pub fn push(&mut self, kind: EntryKind, parts: &[&[u8]]) {
        let mut crc = crc32fast::Hasher::new();
        let mut length = 0usize;
        self.holds_other_kinds |= kind != EntryKind::Normal;
        for part in parts {
            crc.update(part);
            self.payload.put_slice(part);
            length += part.len();
        }
        self.table.put_u32_le(u32::try_from(length).expect("an entry is below 4 GiB"));
        self.table.put_u32_le(crc.finalize());
        self.table.put_u32_le(u32::from(kind as u8));
    }

    /// Moves the collected entries into a new builder, and returns that builder. `self` keeps the spare
    /// capacity of the buffers, so many small blocks can share one memory allocation. The memory is freed
    /// when the last of these blocks is dropped.
    #[must_use]
    pub fn split(&mut self) -> Self {
        let holds_other_kinds = std::mem::take(&mut self.holds_other_kinds);
        Self { table: self.table.split(), payload: self.payload.split(), holds_other_kinds }
    }

    /// The number of collected entries.
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.table.len() / ROW_BYTES
    }

    /// The size of table and payload in bytes.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        self.table.len() + self.payload.len()
    }

    /// Whether all collected entries are application commands.
    #[must_use]
    pub const fn holds_only_commands(&self) -> bool {
        !self.holds_other_kinds
    }

    /// Whether no entry has been collected.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Creates a block of entries in `term`, starting at index `first`. Returns `None` if there are no entries.
    ///
    /// # Panics
    /// Panics if the payload is 4 GiB or larger.
    #[must_use]
    pub fn finish(self, first: LogIndex, term: Term) -> Option<Block> {
        if self.is_empty() {
            return None;
        }
        assert!(u32::try_from(self.payload.len()).is_ok(), "a block's payload must be smaller than 4 GiB");
        let runs = TermRuns::from([TermRun { first, term }]);
        Some(Block::new(runs, self.table.freeze(), self.payload.freeze()))
    }
}
