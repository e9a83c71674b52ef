//! Reads durable entries, from the memory map if there is one. Verifies every entry that it returns.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::LogIndex;
use raft_core::block::{Block, BlockError, ROW_BYTES};
use raft_core::fs::Fs;
use raft_core::storage::{ReadFailure, ReadRequest};

use crate::batch::{BatchBlock, BatchFault, BatchHeader, HEADER_BYTES, Location};
use crate::durable::{DurableLog, Lookup};
use crate::error::{Damage, ReadError};
use crate::index::Position;
use crate::segment::Segment;
use crate::stats::LogStats;

/// Reads entries from the durable part of the log. It is cheap to clone and works on any thread, in parallel with the
/// writer. The one exception is the first read of the newest segment, which waits for any write in progress to finish
/// before it maps the file.
pub struct LogReader<F: Fs> {
    durable: Arc<DurableLog<F>>,
    stats: Arc<LogStats>,
}

impl<F: Fs> Clone for LogReader<F> {
    fn clone(&self) -> Self {
        Self { durable: self.durable.clone(), stats: self.stats.clone() }
    }
}

/// The blocks that a read has collected so far, and its remaining byte budget.
struct Response {
    blocks: Vec<Block>,
    remaining: usize,
}

impl Response {
    /// Adds `block` if it fits. Otherwise, if the response is still empty, adds a prefix of the block. Returns `false`
    /// if the response is full.
    fn push(&mut self, block: Block) -> bool {
        let bytes = block.encoded_bytes();
        if bytes <= self.remaining {
            self.remaining -= bytes;
            self.blocks.push(block);
            return true;
        }
        if self.blocks.is_empty() {
            let last = last_that_fits(&block, self.remaining);
            self.blocks.push(block.slice(block.first_index(), last));
        }
        false
    }
}

/// The last entry of `block` that fits in `remaining` bytes, or the first entry if none fits.
fn last_that_fits(block: &Block, remaining: usize) -> LogIndex {
    let mut bytes = block.encoded_bytes() - block.table().len() - block.payload().len();
    let fits = block.entries().take_while(|entry| {
        bytes += ROW_BYTES + entry.payload.len();
        bytes <= remaining
    });
    block.first_index().plus((fits.count() as u64).saturating_sub(1))
}

impl<F: Fs> LogReader<F> {
    pub(crate) const fn new(durable: Arc<DurableLog<F>>, stats: Arc<LogStats>) -> Self {
        Self { durable, stats }
    }

    /// Reads the requested entries, up to the last durable one. The result is empty if the first entry is not durable
    /// yet.
    ///
    /// A read costs one lookup for each batch, and one checksum for each returned entry. The bytes of mapped
    /// files are not copied.
    ///
    /// # Errors
    /// The first requested entry is compacted or corrupt. If a later entry is corrupt, the result ends before it.
    pub fn read(&self, request: ReadRequest) -> Result<Vec<Block>, ReadFailure> {
        let mut response = Response { blocks: Vec::new(), remaining: request.max_bytes };
        let mut next = request.from;
        let outcome = loop {
            if next > request.through {
                break Ok(());
            }
            match self.durable.find(next) {
                Lookup::PastEnd => break Ok(()),
                Lookup::Compacted { first } => break Err(ReadFailure::Compacted { first }),
                Lookup::InBatch(segment, position) => {
                    let through = position.last.min(request.through);
                    match self.read_batch(&segment, &position, next, through, &mut response) {
                        Ok(true) => next = through.next(),
                        Ok(false) => break Ok(()),
                        Err((index, reason)) => {
                            break Err(ReadFailure::Damaged { index, reason: Arc::new(reason) });
                        }
                    }
                }
            }
        };
        let is_corrupt = matches!(outcome, Err(ReadFailure::Damaged { .. }));
        self.stats.reads.add(1);
        self.stats.damaged_reads.add(u64::from(is_corrupt));
        match outcome {
            Err(failure) if response.blocks.is_empty() => Err(failure),
            _ => Ok(response.blocks),
        }
    }

    /// Adds the entries `from..=through` of one batch. Returns `false` once the response is full. An error
    /// names the first entry that could not be added.
    fn read_batch(
        &self,
        segment: &Segment<F>,
        position: &Position,
        from: LogIndex,
        through: LogIndex,
        response: &mut Response,
    ) -> Result<bool, (LogIndex, ReadError)> {
        let corruption = |index: LogIndex, fault: BatchFault| {
            let (path, offset) = (segment.path.clone(), position.offset);
            (index, Damage { path, offset, index, fault }.into())
        };
        let location = segment.location(position.offset);
        let head = segment.view(position.offset, HEADER_BYTES as u64 + position.table_bytes);
        let head = head.map_err(|error| (from, error.into()))?;
        let table = head.slice(HEADER_BYTES..);
        let blocks = read_header(&head, location, segment.capacity - position.offset)
            .and_then(|header| header.blocks(&table))
            .map_err(|fault| corruption(from, fault))?;
        let payload_offset = position.offset + head.len() as u64;
        for block in blocks.iter().filter(|block| block.last_index() >= from && block.header.first <= through)
        {
            let first = from.max(block.header.first);
            let payload =
                segment.view(payload_offset + block.payload.start, u64::from(block.header.payload_bytes));
            let payload = payload.map_err(|error| (first, error.into()))?;
            let full_block =
                assemble(block, &table, payload).map_err(|error| corruption(first, error.into()))?;
            let requested = full_block.slice(first, through.min(block.last_index()));
            let (intact, error) = intact_prefix(requested);
            if intact.is_some_and(|intact| !response.push(intact)) {
                return Ok(false);
            }
            if let Some((index, error)) = error {
                return Err(corruption(index, error.into()));
            }
        }
        Ok(true)
    }
}

fn read_header(head: &Bytes, location: Location, remaining: u64) -> Result<BatchHeader, BatchFault> {
    BatchHeader::read(head.first_chunk().expect("the view starts with a header"), location, remaining)
}

/// Builds a block from its rows in the table section and its payload.
pub(crate) fn assemble(block: &BatchBlock, table: &Bytes, payload: Bytes) -> Result<Block, BlockError> {
    Block::from_parts(block.header.clone(), table.slice(block.table.clone()), payload)
}

/// Checks the payloads of `block`. Returns the part before the first corrupt entry, and the index and error
/// of that entry.
pub(crate) fn intact_prefix(block: Block) -> (Option<Block>, Option<(LogIndex, BlockError)>) {
    match block.verify() {
        Ok(()) => (Some(block), None),
        Err(BlockError::PayloadChecksum { id, found, expected }) => {
            let intact =
                (id.index > block.first_index()).then(|| block.slice(block.first_index(), id.index.prev()));
            (intact, Some((id.index, BlockError::PayloadChecksum { id, found, expected })))
        }
        Err(error) => (None, Some((block.first_index(), error))),
    }
}
