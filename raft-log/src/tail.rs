//! Writes batches to the end of the log. The log first encodes several batches into a buffer. Then it writes
//! the buffer with one write and makes it durable with one fsync.
//!
//! Invariant (watermark): the watermark in a batch is the sequence number of the last batch that was durable
//! when this batch was encoded. Only [`Tail::commit`] increases the watermark, after a successful fsync.
//!
//! Invariant (sealed): the last batch of a full segment is its *seal*, an empty batch with the flag `sealed`.
//! The log writes the seal only after the next segment's file and all earlier batches of this segment are
//! durable. So invalid bytes before a seal are always corruption, never an incomplete write. If the last
//! segment in the directory has a seal, a later segment existed and was lost. Only the last segment can end in
//! an incomplete write (a torn tail).

use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_core::EntryId;
use raft_core::fs::Fs;

use crate::aligned::AlignedBuffer;
use crate::background::Background;
use crate::batch::{BatchKind, Draft, Link};
use crate::durable::DurableLog;
use crate::error::IoFailure;
use crate::index::{Change, Position};
use crate::options::LogOptions;
use crate::page::PAGE;
use crate::segment::{FIRST_BATCH, RESERVED_PAGES, Segment, min_capacity};
use crate::stats::LogStats;

/// The log warns about an fsync that takes at least this long.
const SLOW_SYNC_THRESHOLD: Duration = Duration::from_millis(500);

/// The end of the log, as recovery found it.
pub(crate) struct End<F: Fs> {
    pub(crate) segment: Arc<Segment<F>>,
    /// Offset of the next batch.
    pub(crate) offset: u64,
    pub(crate) link: Link,
    pub(crate) last: EntryId,
    /// The last entry with an earlier term than `last`.
    pub(crate) prev_term_end: Option<EntryId>,
    /// Whether the newest batch is a mark (an empty batch) that records all earlier batches as durable.
    pub(crate) marked: bool,
}

/// Encodes, writes and syncs batches.
pub(crate) struct Tail<F: Fs> {
    background: Background<F>,
    options: LogOptions,
    durable: Arc<DurableLog<F>>,
    stats: Arc<LogStats>,
    segment: Arc<Segment<F>>,
    /// The handle of `segment` for direct writes.
    direct: Option<F::File>,
    /// End of the durable batches in the segment. The log writes the buffer to this offset.
    offset: u64,
    /// The sequence number and the checksum that the next batch must contain.
    link: Link,
    /// Sequence number of the last durable batch.
    watermark: u64,
    /// The last entry of the log, including the entries in the buffer.
    last: EntryId,
    /// The last entry with an earlier term than `last`.
    prev_term_end: Option<EntryId>,
    /// Whether the newest batch is a mark that records all earlier batches as durable.
    marked: bool,
    /// The encoded batches that are not durable yet.
    buffer: AlignedBuffer,
    changes: Vec<Change>,
    /// The next segment. Set while the batch that closes the current segment (the seal) is encoded but not
    /// durable yet.
    next_segment: Option<Segment<F>>,
}

impl<F: Fs> Tail<F> {
    pub(crate) fn new(
        background: Background<F>,
        options: LogOptions,
        durable: Arc<DurableLog<F>>,
        stats: Arc<LogStats>,
        end: End<F>,
    ) -> Self {
        let End { segment, offset, link, last, prev_term_end, marked } = end;
        let (watermark, buffer, changes) = (link.sequence - 1, AlignedBuffer::default(), Vec::new());
        Self {
            background,
            options,
            durable,
            stats,
            direct: segment.open_direct(),
            segment,
            offset,
            link,
            watermark,
            last,
            prev_term_end,
            marked,
            buffer,
            changes,
            next_segment: None,
        }
    }

    /// Encodes a batch into the buffer. Writes to the disk only if the segment is full. Returns `false` if
    /// the disk is full and the batch must wait.
    pub(crate) fn buffer_batch(&mut self, draft: &Draft) -> Result<bool, IoFailure> {
        let bytes = draft.disk_bytes();
        // `open` may have to reset the log on a full disk, so an empty reset batch may use the pages reserved at the
        // end of the segment, except one for the seal.
        let is_reset = draft.kind == BatchKind::Reset && draft.blocks.is_empty();
        let reserved = if is_reset { 1 } else { RESERVED_PAGES };
        if !self.fits(bytes, reserved) && !self.rotate(bytes)? {
            return Ok(false);
        }
        self.encode(draft);
        Ok(true)
    }

    /// Buffers a mark, an empty batch that records all earlier batches as durable. Does nothing if the mark does not
    /// fit.
    ///
    /// The last pages of a segment are reserved for empty batches. A required mark (see `needs_mark`) may use any of
    /// them except the last, which is kept for the seal. Any other mark may use only the first reserved page.
    pub(crate) fn buffer_mark(&mut self) {
        let reserved = if self.needs_mark() { 1 } else { RESERVED_PAGES - 1 };
        if self.fits(PAGE as u64, reserved) {
            self.encode(&self.mark_draft(false));
        }
    }

    /// Writes and syncs a mark, unless the newest batch is already a mark or buffered batches are waiting for disk space.
    /// If the disk is full, the mark stays in the buffer.
    pub(crate) fn commit_mark(&mut self) -> Result<(), IoFailure> {
        if self.needs_mark() {
            self.buffer_mark();
            self.commit()?;
        }
        Ok(())
    }

    /// Writes the batches in the buffer with one write, and makes them durable with one fsync. Returns `false`
    /// if the disk is full. The next call then writes all of these batches again.
    pub(crate) fn commit(&mut self) -> Result<bool, IoFailure> {
        if self.buffer.is_empty() {
            return Ok(true);
        }
        let Some(latency) = self.background.check_disk_full(self.write())? else { return Ok(false) };
        self.record_stats(latency);
        self.offset += self.buffer.len() as u64;
        self.watermark = self.link.sequence - 1;
        self.segment.publish(self.offset);
        self.durable.publish(self.changes.drain(..));
        // Free the buffer if an unusually large write has enlarged it.
        self.buffer.clear(2 * self.options.group_bytes);
        Ok(true)
    }

    /// Writes the whole buffer and syncs it. Returns the total time of the write and the fsync, because a direct write
    /// also waits for the disk.
    fn write(&self) -> Result<Duration, IoFailure> {
        if self.options.page_cache {
            self.segment.use_page_cache();
        }
        let started = Instant::now();
        self.segment.write(self.direct.as_ref(), &self.buffer, self.offset)?;
        self.segment.sync()?;
        Ok(started.elapsed())
    }

    /// Whether all encoded batches are durable.
    pub(crate) fn is_durable(&self) -> bool {
        self.buffer.is_empty()
    }

    pub(crate) const fn options(&self) -> &LogOptions {
        &self.options
    }

    pub(crate) const fn background(&self) -> &Background<F> {
        &self.background
    }

    fn record_stats(&self, latency: Duration) {
        if latency >= SLOW_SYNC_THRESHOLD {
            let segment = self.segment.path.display();
            tracing::warn!("{segment}: an fsync took {latency:.0?} and delayed writes; check the disk");
        }
        self.stats.syncs.record(latency);
        self.stats.bytes_written.add(self.buffer.len() as u64);
        self.stats.batches.add(self.link.sequence - 1 - self.watermark);
        self.stats.entries.add(self.changes.iter().filter_map(Change::entries).sum());
    }

    /// Whether the newest batch is a mark (an empty batch) that records all earlier batches as durable.
    pub(crate) const fn is_marked(&self) -> bool {
        self.marked
    }

    /// Whether the newest batch is durable, but nothing on the disk records that.
    fn needs_mark(&self) -> bool {
        !self.marked && self.is_durable()
    }

    /// Whether a batch of `bytes` leaves `reserved` pages of the segment free.
    fn fits(&self, bytes: u64, reserved: u64) -> bool {
        self.end() + bytes + reserved * PAGE as u64 <= self.segment.capacity
    }

    /// Offset of the next batch to encode.
    fn end(&self) -> u64 {
        self.offset + self.buffer.len() as u64
    }

    /// Ends the current segment with a closing batch (the seal), and switches to a new segment that has space
    /// for a batch of `bytes`. Returns `false` if the disk is full.
    fn rotate(&mut self, bytes: u64) -> Result<bool, IoFailure> {
        if self.next_segment.is_none() {
            if !self.commit()? {
                return Ok(false);
            }
            let (sequence, capacity) = (self.segment.sequence + 1, min_capacity(bytes));
            let Some(next) = self.background.next_segment(sequence, capacity)? else {
                // The disk may stay full for a long time, so mark the last batch as durable now.
                self.commit_mark()?;
                return Ok(false);
            };
            self.next_segment = Some(next);
            self.encode(&self.mark_draft(true));
        }
        if !self.commit()? {
            return Ok(false);
        }
        if let Some(next) = self.next_segment.take() {
            self.stats.segments_created.add(1);
            (self.direct, self.segment) = (next.open_direct(), Arc::new(next));
            self.offset = FIRST_BATCH;
            self.durable.add_segment(self.segment.clone());
        }
        Ok(true)
    }

    const fn mark_draft(&self, sealed: bool) -> Draft {
        let (base, prev_term_end) = (self.last, self.prev_term_end);
        Draft { kind: BatchKind::Mark, sealed, base, prev_term_end, blocks: Vec::new() }
    }

    fn encode(&mut self, draft: &Draft) {
        let offset = self.end();
        let location = self.segment.location(offset);
        let length = draft.disk_bytes() as usize;
        let header = self.buffer.append(length, |out| draft.encode(location, self.link, self.watermark, out));
        let position = draft.blocks.first().zip(draft.blocks.last()).map(|(first, last)| Position {
            first: first.first_index(),
            last: last.last_index(),
            segment: self.segment.sequence,
            offset,
            table_bytes: header.table_bytes,
        });
        self.changes.push(Change { kind: draft.kind, base: draft.base.index, position });
        self.link = header.next_link();
        self.marked = header.marks_all_durable();
        (self.last, self.prev_term_end) = (draft.last(), draft.prev_term_end_after_batch());
    }
}
