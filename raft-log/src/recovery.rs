//! Reads the files of a log and decides which contents are valid. This module writes nothing.
//!
//! Recovery follows the chain of batches from the first segment to the end of the log. If a batch cannot be
//! read, the *watermark* decides whether the batch is corrupt (changed after it was durable) or torn
//! (incompletely written before a crash). The watermark is the sequence number of the last batch that is
//! known to be durable. Each batch header contains a watermark, and recovery uses the highest one that it
//! finds in the whole log.
//!
//! | batch that cannot be read | meaning | reason |
//! |---|---|---|
//! | at or below the watermark | corruption: continue after it | the batch was durable, so no crash caused this |
//! | in an earlier segment | corruption: continue after it | all batches of an earlier segment were durable |
//! | above the watermark, in the last segment | torn tail: remove it | nothing records that it was durable |
//! | invalid contents with a valid checksum | refuse the log | neither a crash nor corruption causes this |
//!
//! Corrupt entries keep their indexes and terms, and the node fetches them again from other nodes. If the
//! header or table of a batch is corrupt, the next intact header shows which entries the batch had, see
//! [`Recovery::infer_lost_entries`]. If that header does not determine the terms of these entries, recovery refuses the
//! log, unless a snapshot covers them.
//!
//! A page that returns an I/O error is treated as corrupt. If the page lies after the last valid batch, recovery fails
//! instead, because the error may be transient and the page may hold acknowledged entries.
//!
//! Recovery checks all payloads in the last segment that has batches. In older segments, it checks only the
//! blocks that contain a configuration, unless the option `Verify::All` is set.
//!
//! Two kinds of corruption look exactly like a torn tail:
//!
//! * Corruption in the newest batches. Nothing on disk records these batches as durable until another batch or a
//!   mark (a batch without entries) follows. The log writes a mark when it is opened, closed, idle or out of
//!   space. So recovery can mistake such corruption for a torn tail only after a crash within
//!   [`LogOptions::idle_mark`](crate::LogOptions::idle_mark) of a write.
//! * Corruption of a batch and all later batches. Only later batches record that a batch was durable, so this corruption
//!   also destroys the evidence.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_core::block::{BlockError, TermRun};
use raft_core::configuration::Configuration;
use raft_core::fs::Fs;
use raft_core::{EntryId, EntryKind, LogIndex, NodeId};

use crate::batch::{BatchFault, BatchHeader, BatchKind, Link};
use crate::directory::Directory;
use crate::error::{Damage, IoFailure, OpenError};
use crate::index::{Change, Index, Position};
use crate::options::Verify;
use crate::page::PAGE;
use crate::reader::assemble;
use crate::report::{RecoveryReport, TornTail};
use crate::scan::{ScannedBatch, Window, scan_headers};
use crate::segment::{FIRST_BATCH, Segment};
use crate::span::Span;

/// How often a long recovery logs its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The contents of the log, as recovery found them. The files are still unchanged.
pub(crate) struct Recovery<F: Fs> {
    verify: Verify,
    /// The last entry that a verified snapshot covers.
    snapshot_last: EntryId,
    pub(crate) segments: VecDeque<Arc<Segment<F>>>,
    pub(crate) span: Span,
    pub(crate) index: Index,
    /// The indexes of the entries that are in the log but cannot be read.
    pub(crate) corrupt: BTreeSet<LogIndex>,
    /// All readable configuration entries in the log.
    configurations: BTreeMap<LogIndex, ConfigurationEntry>,
    watermark: u64,
    /// The sequence number and the checksum that the next batch must contain. `None` if the first segments
    /// were compacted and recovery has found no batch yet.
    pub(crate) link: Option<Link>,
    /// The first corrupt batch whose entries are still unknown. [`Recovery::infer_lost_entries`] infers their indexes and
    /// terms from the next intact header.
    unresolved_corruption: Option<Damage>,
    /// Set if the oldest batch is corrupt and recovery had to start the log after it.
    ///
    /// Invariant (lost-is-not-compacted): if this is set, recovery fails unless the snapshot covers every entry before
    /// the start of the log. A node treats all those entries as committed, but the lost entries may not have been. The
    /// check runs at the end of recovery, because a later truncation can move the start of the log back.
    lost_start: Option<Damage>,
    pub(crate) last_header: Option<BatchHeader>,
    /// Offset of the next batch in the segment that recovery is reading. After recovery, the offset is in the
    /// last segment.
    pub(crate) offset: u64,
    /// Offsets of the intact batch headers in the incomplete write at the end of the log. `open` overwrites
    /// these headers, so that no later recovery accepts them.
    pub(crate) torn_headers: Vec<u64>,
    /// The last segment file, if the log has created it but has never written a batch to it.
    pub(crate) unused_segment: Option<Arc<Segment<F>>>,
    pub(crate) report: RecoveryReport,
}

/// A configuration entry that is not decoded yet.
struct ConfigurationEntry {
    payload: Bytes,
    /// Segment and offset of the batch that contains the entry.
    segment: u64,
    offset: u64,
}

/// The configuration entries and the corrupt entries that recovery found in the payloads of a batch.
#[derive(Default)]
struct Payloads {
    configurations: Vec<(LogIndex, Bytes)>,
    corrupt: Vec<(LogIndex, BlockError)>,
}

/// Where the log ends, and why there is no valid batch at this offset.
struct LogEnd {
    offset: u64,
    fault: BatchFault,
}

/// Opens the segments of a directory. They must be contiguous and belong to this node. Only the last two
/// segments can contain bytes that were never synced. So recovery first syncs these two, and then reads them
/// from the disk instead of the page cache.
pub(crate) fn open_segments<F: Fs>(
    directory: &Directory<F>,
    node_id: NodeId,
    sequences: &[u64],
) -> Result<VecDeque<Arc<Segment<F>>>, OpenError> {
    if sequences.is_empty() {
        return Err(OpenError::NoSegment { dir: directory.path.clone() });
    }
    if let Some(pair) = sequences.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        return Err(OpenError::MissingSegment { path: directory.segment_path(pair[0] + 1) });
    }
    let sync_from = sequences.len().saturating_sub(2);
    let open = |(at, &sequence)| {
        let opened = Segment::open(directory, Some(node_id), sequence, at >= sync_from);
        opened.map(Arc::new)
    };
    sequences.iter().enumerate().map(open).collect()
}

impl<F: Fs> Recovery<F> {
    /// Reads all segments.
    pub(crate) fn run(
        directory: &Directory<F>,
        verify: Verify,
        segments: VecDeque<Arc<Segment<F>>>,
        snapshot_last: EntryId,
    ) -> Result<Self, OpenError> {
        let mut recovery = Self { snapshot_last, ..Self::new(verify, segments, FIRST_BATCH) };
        recovery.walk(directory)?;
        recovery.check_start()?;
        recovery.report.segments = recovery.segments.len();
        recovery.report.damaged = recovery.corrupt.len();
        Ok(recovery)
    }

    /// A recovery that has read nothing yet. [`walk`](Self::walk) starts at `offset` in the first segment.
    pub(crate) fn new(verify: Verify, segments: VecDeque<Arc<Segment<F>>>, offset: u64) -> Self {
        let link = (segments[0].sequence == 1 && offset == FIRST_BATCH).then_some(Link::FIRST);
        Self {
            verify,
            snapshot_last: EntryId::ZERO,
            segments,
            span: Span::new(EntryId::ZERO),
            index: Index::new(LogIndex::ZERO),
            corrupt: BTreeSet::new(),
            configurations: BTreeMap::new(),
            watermark: 0,
            link,
            unresolved_corruption: None,
            lost_start: None,
            last_header: None,
            offset,
            torn_headers: Vec::new(),
            unused_segment: None,
            report: RecoveryReport::default(),
        }
    }

    /// Adds the segments before those that [`run`](Self::run) has read. Their entries cannot be read through this log,
    /// but the next start needs them if the snapshot has become corrupt by then.
    pub(crate) fn prepend_skipped(&mut self, skipped: Vec<Arc<Segment<F>>>) {
        self.report.segments += skipped.len();
        self.report.skipped_segments = skipped.len();
        // If the log was reset to the snapshot, the skipped entries no longer lead up to it.
        if !skipped.is_empty() && self.span.base() != self.snapshot_last {
            self.index.keep_skipped_segments();
        }
        for segment in skipped.into_iter().rev() {
            segment.publish(segment.capacity);
            self.segments.push_front(segment);
        }
    }

    /// Enforces invariant `lost-is-not-compacted`: fails if corruption leaves a gap between the snapshot and the log.
    pub(crate) fn check_start(&mut self) -> Result<(), OpenError> {
        match self.lost_start.take() {
            Some(lost) if self.span.base().index > self.snapshot_last.index => Err(OpenError::Damaged(lost)),
            _ => Ok(()),
        }
    }

    /// Decodes the configuration entries in the log, in ascending order.
    pub(crate) fn configurations(&self) -> Result<Vec<(LogIndex, Configuration)>, OpenError> {
        let decode = |(&index, entry): (&LogIndex, &ConfigurationEntry)| {
            Configuration::decode(&entry.payload).map(|decoded| (index, decoded)).map_err(|source| {
                let segment = (entry.segment - self.segments[0].sequence) as usize;
                let (path, offset) = (self.segments[segment].path.clone(), entry.offset);
                OpenError::Configuration { path, offset, index, source }
            })
        };
        self.configurations.iter().map(decode).collect()
    }

    /// Reads the segments up to the end of the log. After an error, `self` contains the entries before the
    /// corruption.
    pub(crate) fn walk(&mut self, directory: &Directory<F>) -> Result<(), OpenError> {
        self.set_aside_unused()?;
        let last = self.segments.len() - 1;
        let mut progress_logged_at = Instant::now();
        for at in 0..last {
            if progress_logged_at.elapsed() >= PROGRESS_INTERVAL {
                progress_logged_at = Instant::now();
                tracing::info!("checking the log: {at} of {} segments", last + 1);
            }
            let segment = self.segments[at].clone();
            self.read_segment(&segment, u64::MAX, self.verify == Verify::All)?;
            segment.publish(segment.capacity);
            self.offset = FIRST_BATCH;
        }
        let segment = self.segments[last].clone();
        let summary = scan_headers(&segment, FIRST_BATCH)?;
        self.watermark = self.watermark.max(summary.watermark);
        let end = self.read_segment(&segment, self.watermark, true)?;
        if let Some(lost) = self.unresolved_corruption.take() {
            return Err(OpenError::Damaged(lost));
        }
        let Some(end) = end else {
            return Err(OpenError::MissingSegment { path: directory.segment_path(segment.sequence + 1) });
        };
        segment.check_readable_from(end.offset)?;
        segment.publish(end.offset);
        self.offset = end.offset;
        self.report.watermark = self.watermark;
        self.torn_headers = summary.headers;
        self.torn_headers.retain(|&page| page >= end.offset);
        if !self.torn_headers.is_empty() {
            self.report.torn_tail = Some(TornTail {
                path: segment.path.clone(),
                offset: end.offset,
                pages: self.torn_headers.len(),
                after: self.span.last(),
                fault: end.fault,
            });
        }
        Ok(())
    }

    /// Removes the last segment from the list if it was created but never used. The segment counts as used if
    /// it has a batch header, or if the previous segment is sealed (ends with its closing batch). The log
    /// always seals a segment durably before it writes to the next one.
    fn set_aside_unused(&mut self) -> Result<(), IoFailure> {
        let Some(before_last) = self.segments.len().checked_sub(2) else { return Ok(()) };
        let last = &self.segments[before_last + 1];
        let is_used = Window::new(last).header(FIRST_BATCH)?.is_ok()
            || !scan_headers(last, FIRST_BATCH)?.headers.is_empty()
            || scan_headers(&self.segments[before_last], FIRST_BATCH)?.is_sealed;
        if !is_used {
            last.check_readable_from(FIRST_BATCH)?;
            self.unused_segment = self.segments.pop_back();
        }
        Ok(())
    }

    /// Reads the batches of a segment from `self.offset` on. Batches with sequence numbers up to `durable`
    /// are known to have been durable. Returns where the log ends, or `None` if the log continues in the next
    /// segment.
    fn read_segment(
        &mut self,
        segment: &Segment<F>,
        durable: u64,
        verify_payloads: bool,
    ) -> Result<Option<LogEnd>, OpenError> {
        let mut window = Window::new(segment);
        let mut offset = self.offset;
        loop {
            let header = window.header(offset)?.and_then(|header| self.check_link(header));
            if let Ok(header) = &header {
                self.infer_lost_entries(header)?;
            }
            let sequence = header.as_ref().ok().map(|header| header.sequence);
            let sequence = sequence.or(self.link.map(|link| link.sequence));
            let was_durable = sequence.is_none_or(|sequence| sequence <= durable);
            let fault = match header.clone() {
                Err(fault) => fault,
                Ok(header) => match window.batch(offset, header)? {
                    Err(fault) => fault,
                    Ok(batch) => {
                        let payloads = self.read_payloads(segment, &batch, verify_payloads)?;
                        if let Some((_, error)) = payloads.corrupt.first().filter(|_| !was_durable) {
                            return Ok(Some(LogEnd { offset, fault: error.clone().into() }));
                        }
                        self.accept(segment, &batch, payloads)?;
                        if header.sealed {
                            return Ok(None);
                        }
                        offset += header.disk_bytes();
                        continue;
                    }
                },
            };
            if fault.has_valid_checksums() {
                return Err(OpenError::Damaged(self.corruption_at(segment, offset, fault)));
            }
            if !was_durable {
                return Ok(Some(LogEnd { offset, fault }));
            }
            self.skip_corrupt_batch(segment, offset, header.ok(), fault)?;
            match window.next_header(offset + PAGE as u64)? {
                Some(next) => offset = next,
                None => return Ok(None),
            }
        }
    }

    /// Checks that a batch follows the last readable one. If there are corrupt batches between them, the
    /// sequence number may skip some values.
    fn check_link(&self, header: BatchHeader) -> Result<BatchHeader, BatchFault> {
        match (self.link, &self.unresolved_corruption) {
            (Some(link), None) => header.check_link(link)?,
            (Some(link), Some(_)) if header.sequence < link.sequence => {
                return Err(BatchFault::Sequence { found: header.sequence, expected: link.sequence });
            }
            _ => {}
        }
        Ok(header)
    }

    /// Skips a durable batch whose table, and perhaps also its header, cannot be read.
    fn skip_corrupt_batch(
        &mut self,
        segment: &Segment<F>,
        offset: u64,
        header: Option<BatchHeader>,
        fault: BatchFault,
    ) -> Result<(), OpenError> {
        if let Some(header) = header {
            self.move_to_base(&header)
                .map_err(|fault| OpenError::Damaged(self.corruption_at(segment, offset, fault)))?;
            (self.link, self.last_header) = (Some(header.next_link()), Some(header));
        } else if let Some(link) = &mut self.link {
            link.sequence += 1;
        }
        if self.unresolved_corruption.is_none() {
            self.unresolved_corruption = Some(self.corruption_at(segment, offset, fault));
        }
        Ok(())
    }

    /// Infers the index and term of each entry in the corrupt batches. `next` is the first readable header after these
    /// batches. Its *base* is the entry that directly precedes the entries of `next`.
    ///
    /// * If the log recovered so far contains the base, no entry is missing. Two logs that share an entry are
    ///   identical up to that entry. `[Raft §5.3, Log Matching]` Recovery drops any entries after the base,
    ///   because a corrupt batch must have truncated them.
    /// * If the base is after the end of the log, the entries up to the base are missing. Recovery continues
    ///   only if it can prove that all missing entries have the term of the base. Either the last recovered
    ///   entry must already have that term, or `next` must record that the term starts directly after that
    ///   entry. Without this proof, a corrupt batch may have replaced the last recovered entry.
    /// * Otherwise, if a snapshot covers the base, the log starts there. The node needs no earlier entry.
    /// * In all remaining cases, recovery fails, because it cannot determine which entries the corrupt
    ///   batches truncated.
    ///
    /// If the oldest batch is corrupt, no entry has been recovered yet, so these rules use the last entry of the
    /// snapshot instead. If `next` does not determine the terms after that entry, the log starts at `next`, and
    /// `lost_start` records the corruption.
    fn infer_lost_entries(&mut self, next: &BatchHeader) -> Result<(), OpenError> {
        let Some(lost) = self.unresolved_corruption.take() else { return Ok(()) };
        if next.kind == BatchKind::Reset {
            return Ok(());
        }
        if self.link.is_none() {
            if !next.has_one_term_after(self.snapshot_last) {
                self.lost_start = Some(lost);
                return Ok(());
            }
            self.start_at(self.snapshot_last);
            self.link = Some(Link { sequence: next.sequence, previous_crc: next.previous_crc });
        }
        let (last, base) = (self.span.last(), next.base);
        if self.span.entry(base.index) == Some(base) {
            self.truncate_after(base);
            return Ok(());
        }
        let first = last.index.next();
        if !next.has_one_term_after(last) {
            if base.index > self.snapshot_last.index {
                return Err(OpenError::Damaged(lost));
            }
            self.start_at(base);
            return Ok(());
        }
        self.span.append(&[TermRun { first, term: base.term }], base);
        self.corrupt.extend((first.0..=base.index.0).map(LogIndex));
        let segment = self.segments.iter().find(|segment| segment.path == lost.path);
        let segment = segment.expect("the corruption is in one of these segments").sequence;
        // Point the index at the corrupt batch, so that a read of these entries reports the corruption.
        let position = Position { first, last: base.index, segment, offset: lost.offset, table_bytes: 0 };
        let change = Change { kind: BatchKind::Append, base: last.index, position: Some(position) };
        self.index.apply(change);
        Ok(())
    }

    /// Reads the payloads of a batch. If `verify_payloads` is false, reads only blocks that contain a configuration.
    fn read_payloads(
        &self,
        segment: &Segment<F>,
        batch: &ScannedBatch,
        verify_payloads: bool,
    ) -> Result<Payloads, OpenError> {
        let mut payloads = Payloads::default();
        for block in &batch.blocks {
            if !verify_payloads && !block.has_configuration(&batch.table) {
                continue;
            }
            let offset = batch.offset + batch.header.payload_offset() + block.payload.start;
            let payload = segment.load_lossy(offset, block.header.payload_bytes as usize)?;
            let block = assemble(block, &batch.table, payload.into()).map_err(|error| {
                OpenError::Damaged(self.corruption_at(segment, batch.offset, error.into()))
            })?;
            for entry in block.entries() {
                let (id, found, expected) = (entry.id, crc32fast::hash(entry.payload), entry.crc);
                if found != expected {
                    payloads.corrupt.push((id.index, BlockError::PayloadChecksum { id, found, expected }));
                } else if entry.kind == EntryKind::Configuration {
                    payloads.configurations.push((id.index, Bytes::copy_from_slice(entry.payload)));
                }
            }
        }
        Ok(payloads)
    }

    /// Adds a valid batch to the recovered log.
    fn accept(
        &mut self,
        segment: &Segment<F>,
        batch: &ScannedBatch,
        payloads: Payloads,
    ) -> Result<(), OpenError> {
        let (offset, header) = (batch.offset, &batch.header);
        let added = self.move_to_base(header).and_then(|()| self.add_entries(batch));
        added.map_err(|fault| OpenError::Damaged(self.corruption_at(segment, offset, fault)))?;
        let position = batch.blocks.first().zip(batch.blocks.last()).map(|(first, last)| Position {
            first: first.header.first,
            last: last.last_index(),
            segment: segment.sequence,
            offset,
            table_bytes: header.table_bytes,
        });
        self.index.apply(Change { kind: header.kind, base: header.base.index, position });
        if let Some(position) = position.filter(|_| !self.corrupt.is_empty()) {
            self.corrupt.retain(|index| !(position.first..=position.last).contains(index));
        }
        let base = self.span.base().index;
        self.corrupt.extend(payloads.corrupt.iter().map(|(index, _)| *index).filter(|index| *index > base));
        for (index, payload) in payloads.configurations.into_iter().filter(|(index, _)| *index > base) {
            let segment = segment.sequence;
            self.configurations.insert(index, ConfigurationEntry { payload, segment, offset });
        }
        self.watermark = self.watermark.max(header.durable);
        (self.link, self.last_header) = (Some(header.next_link()), Some(*header));
        self.report.batches += 1;
        Ok(())
    }

    /// Appends the entries of a batch. A fill (a batch that repairs entries) appends nothing, because its
    /// entries are in the log already, or were compacted.
    fn add_entries(&mut self, batch: &ScannedBatch) -> Result<(), BatchFault> {
        for block in &batch.blocks {
            if batch.header.kind == BatchKind::Fill {
                let ids = block.header.runs.iter().map(|run| EntryId::new(run.term, run.first));
                let mut in_log = ids.chain([block.last_id()]).filter(|id| id.index > self.span.base().index);
                if let Some(found) = in_log.find(|&id| self.span.entry(id.index) != Some(id)) {
                    let expected = self.span.entry(found.index).unwrap_or(self.span.last());
                    return Err(BatchFault::Base { found, expected });
                }
                continue;
            }
            let found = EntryId::new(block.header.runs[0].term, block.header.first);
            if !self.span.is_followed_by(found) {
                return Err(BatchFault::Base { found, expected: self.span.last() });
            }
            self.span.append(&block.header.runs, block.last_id());
        }
        Ok(())
    }

    /// Truncates or resets the log, as the kind of the batch requires, so that the log ends at `header.base`:
    /// the entry before the batch's first entry.
    fn move_to_base(&mut self, header: &BatchHeader) -> Result<(), BatchFault> {
        let base = header.base;
        if header.kind == BatchKind::Reset {
            // A reset starts the log after a committed entry, so entries that were lost before it no longer matter.
            self.lost_start = None;
        }
        // The recovered log starts empty at `base` in three cases:
        // * This is the first batch left after compaction.
        // * The batch is a reset.
        // * The batch truncates to a point before the start of the log.
        let starts_here = self.link.is_none()
            || header.kind == BatchKind::Reset
            || header.kind == BatchKind::Truncate && base.index < self.span.base().index;
        if starts_here {
            self.start_at(base);
            return Ok(());
        }
        let expected = match header.kind {
            BatchKind::Truncate => self.span.entry(base.index).unwrap_or(self.span.last()),
            _ => self.span.last(),
        };
        if base != expected {
            return Err(BatchFault::Base { found: base, expected });
        }
        self.truncate_after(base);
        Ok(())
    }

    /// Removes all entries. The log then starts after `base`.
    fn start_at(&mut self, base: EntryId) {
        self.span = Span::new(base);
        self.index = Index::new(base.index);
        self.configurations.clear();
        self.corrupt.clear();
    }

    /// Removes the entries after `base`, which is in the log.
    fn truncate_after(&mut self, base: EntryId) {
        self.index.apply(Change { kind: BatchKind::Truncate, base: base.index, position: None });
        self.span.truncate_after(base);
        self.configurations.split_off(&base.index.next());
        self.corrupt.split_off(&base.index.next());
    }

    /// Describes corruption that starts after the last readable batch.
    fn corruption_at(&self, segment: &Segment<F>, offset: u64, fault: BatchFault) -> Damage {
        Damage { path: segment.path.clone(), offset, index: self.span.last().index.next(), fault }
    }
}
