//! Reads the batches of a segment from its file. The module `recovery` decides which of them are valid.

use bytes::Bytes;
use raft_core::fs::Fs;

use crate::batch::{BatchBlock, BatchFault, BatchHeader, HEADER_BYTES};
use crate::error::IoFailure;
use crate::page::PAGE;
use crate::segment::Segment;

/// The maximum number of bytes that a [`Window`] reads ahead.
const WINDOW_BYTES: u64 = 256 << 10;

/// From this size, seeking past the payloads of a batch is cheaper than reading them.
const LARGE_BATCH_BYTES: u64 = 64 << 10;

/// A batch that has an intact header and table. Its payloads are not checked.
#[derive(Debug)]
pub(crate) struct ScannedBatch {
    pub(crate) offset: u64,
    pub(crate) header: BatchHeader,
    pub(crate) table: Bytes,
    pub(crate) blocks: Vec<BatchBlock>,
}

/// A summary of all intact batch headers in a segment, including those of an incomplete write at the end of
/// the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HeaderSummary {
    /// The highest batch sequence number that any intact header records as durable.
    pub(crate) watermark: u64,
    /// Whether there is an intact seal, the batch that ends a full segment.
    pub(crate) is_sealed: bool,
    /// Offsets of the intact batch headers.
    pub(crate) headers: Vec<u64>,
}

/// Looks for a batch header at the start of every page from `offset` to the end of the segment.
pub(crate) fn scan_headers<F: Fs>(segment: &Segment<F>, offset: u64) -> Result<HeaderSummary, IoFailure> {
    let mut window = Window::new(segment);
    let mut summary = HeaderSummary::default();
    for offset in (offset..segment.capacity).step_by(PAGE) {
        if let Ok(header) = window.header(offset)? {
            summary.headers.push(offset);
            summary.watermark = summary.watermark.max(header.durable);
            summary.is_sealed |= header.sealed;
        }
    }
    Ok(summary)
}

/// Reads a segment in pieces, and keeps the last piece in memory. The pieces grow from one page to [`WINDOW_BYTES`], and
/// start small again after a large batch. A scan of large batches therefore reads little more than their headers.
pub(crate) struct Window<'a, F: Fs> {
    segment: &'a Segment<F>,
    start: u64,
    bytes: Vec<u8>,
    /// The size of the next piece.
    readahead: u64,
}

impl<'a, F: Fs> Window<'a, F> {
    pub(crate) const fn new(segment: &'a Segment<F>) -> Self {
        Self { segment, start: 0, bytes: Vec::new(), readahead: PAGE as u64 }
    }

    /// Returns bytes of the file. The caller checks that the range is inside the file.
    fn get(&mut self, offset: u64, length: usize) -> Result<&[u8], IoFailure> {
        let end = offset + length as u64;
        if offset < self.start || end > self.start + self.bytes.len() as u64 {
            let readahead = self.readahead.min(self.segment.capacity - offset) as usize;
            self.bytes = self.segment.load_lossy(offset, readahead.max(length))?;
            self.start = offset;
            self.readahead = WINDOW_BYTES.min(2 * self.readahead);
        }
        let at = (offset - self.start) as usize;
        Ok(&self.bytes[at..at + length])
    }

    /// Reads the header of the batch at `offset`.
    pub(crate) fn header(&mut self, offset: u64) -> Result<Result<BatchHeader, BatchFault>, IoFailure> {
        let location = self.segment.location(offset);
        let remaining = self.segment.capacity.saturating_sub(offset);
        if remaining < PAGE as u64 {
            return Ok(Err(BatchFault::Length { found: PAGE as u64, room: remaining }));
        }
        let bytes = self.get(offset, HEADER_BYTES)?;
        Ok(BatchHeader::read(
            bytes.first_chunk().expect("`get` returns the requested length"),
            location,
            remaining,
        ))
    }

    /// The first page at or after `offset` that starts with an intact header.
    pub(crate) fn next_header(&mut self, offset: u64) -> Result<Option<u64>, IoFailure> {
        for offset in (offset..self.segment.capacity).step_by(PAGE) {
            if self.header(offset)?.is_ok() {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }

    /// Reads the table section of the batch at `offset`, given the batch's `header`.
    pub(crate) fn batch(
        &mut self,
        offset: u64,
        header: BatchHeader,
    ) -> Result<Result<ScannedBatch, BatchFault>, IoFailure> {
        let table = self.get(offset + HEADER_BYTES as u64, header.table_bytes as usize)?;
        let table = Bytes::copy_from_slice(table);
        if header.disk_bytes() >= LARGE_BATCH_BYTES {
            self.readahead = PAGE as u64;
        }
        Ok(header.blocks(&table).map(|blocks| ScannedBatch { offset, header, table, blocks }))
    }
}
