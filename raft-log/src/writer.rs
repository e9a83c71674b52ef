//! Group commit: decides which writes share an fsync, and in which order their hard states and entries become
//! durable.
//!
//! Invariant (hard state first): if a `Write` has a hard state (term and vote), the log syncs it before storing the
//! entries of that `Write`, or anything queued later. So if an entry survives a crash, the stored current term is at
//! least the term of that entry.
//!
//! Invariant (queue order): the log stores a hard state only after all entries of earlier writes are durable.
//! So after a crash, the durable writes are always a prefix of the queue. If several hard states have no
//! entries between them, the log stores only the last one.
//!
//! If the disk is full, the rest of the current group commit waits for disk space. Later writes wait as well,
//! because writes must become durable in order.

use std::collections::VecDeque;
use std::sync::Arc;

use raft_core::block::Block;
use raft_core::fs::Fs;
use raft_core::storage::Write;
use raft_core::{EntryId, HardState, LogIndex, WriteId};

use crate::batch::{BatchKind, Draft};
use crate::durable::DurableLog;
use crate::error::{IoFailure, WriteError};
use crate::metadata::{Metadata, SYNCS_PER_STORE};
use crate::page::PAGE;
use crate::span::Span;
use crate::stats::LogStats;
use crate::tail::Tail;

/// Stores hard states in the metadata, and turns entries into batches.
pub(crate) struct Writer<F: Fs> {
    pub(crate) durable: Arc<DurableLog<F>>,
    pub(crate) stats: Arc<LogStats>,
    pub(crate) metadata: Metadata<F>,
    pub(crate) tail: Tail<F>,
    /// The index and term of every entry in the log, including the effects of the pending writes in `group`.
    pub(crate) span: Span,
    pub(crate) group_bytes: usize,
    /// The writes that share the next fsync.
    pub(crate) group: Group,
}

/// Writes that share an fsync. The hard state is stored before the batches.
#[derive(Debug, Default)]
pub(crate) struct Group {
    hard_state: Option<HardState>,
    drafts: VecDeque<Draft>,
    /// The group's size, to compare with `group_bytes`: the bytes of all entries, plus one page per batch.
    bytes: usize,
    /// The writes in the group, each with the value that `encoded_batches` reaches when the write's last batch is
    /// encoded. A write is complete once that batch is synced.
    writes: VecDeque<(WriteId, u64)>,
    /// Total number of batches taken from `drafts` and encoded since the log was opened.
    encoded_batches: u64,
}

impl<F: Fs> Writer<F> {
    /// Whether `write` must wait for the next group commit instead of joining the current one.
    pub(crate) fn must_commit_before(&self, write: &Write) -> bool {
        let full = self.group.bytes >= self.group_bytes;
        !self.group.drafts.is_empty()
            && (full || write.hard_state.is_some_and(|state| state != self.hard_state()))
    }

    /// Adds a write to the group.
    pub(crate) fn add(&mut self, write: Write) -> Result<(), WriteError> {
        if let Some(state) = write.hard_state.filter(|&state| state != self.hard_state()) {
            self.group.hard_state = Some(state);
        }
        if let Some(base) = write.reset {
            self.reset(base);
        }
        if let Some(from) = write.truncate_from.filter(|&from| from <= self.span.last().index) {
            let base = self.span.entry(from.prev());
            let base = base.ok_or(WriteError::TruncatesBase { from, base: self.span.base() })?;
            self.begin_batch(BatchKind::Truncate, base);
            self.span.truncate_after(base);
        }
        for block in write.append {
            self.append(block)?;
        }
        for block in write.fill {
            self.fill(block)?;
        }
        let batches = self.group.encoded_batches + self.group.drafts.len() as u64;
        self.group.writes.push_back((write.id, batches));
        Ok(())
    }

    /// Makes the group durable: first the hard state, if there is one, then the entries with one fsync.
    /// Returns the last write that became durable.
    pub(crate) fn commit(&mut self) -> Result<Option<WriteId>, IoFailure> {
        if let Some(state) = self.group.hard_state {
            let stored = self.metadata.store(state);
            if self.tail.background().check_disk_full(stored)?.is_none() {
                return Ok(None);
            }
            self.group.hard_state = None;
            self.stats.metadata_syncs.add(SYNCS_PER_STORE);
        }
        while let Some(draft) = self.group.drafts.front() {
            if !self.tail.buffer_batch(draft)? {
                // The disk is full. Writes whose batches were already synced can still be reported.
                if !self.tail.is_durable() {
                    return Ok(None);
                }
                break;
            }
            self.group.drafts.pop_front();
            self.group.encoded_batches += 1;
        }
        if !self.tail.commit()? {
            return Ok(None);
        }
        if !self.is_waiting_for_space() {
            self.group.bytes = 0;
        }
        let mut last = None;
        while let Some((id, _)) =
            self.group.writes.pop_front_if(|(_, last_batch)| *last_batch <= self.group.encoded_batches)
        {
            last = Some(id);
            self.stats.writes.add(1);
        }
        Ok(last)
    }

    /// Whether the group is waiting for disk space, in which case it accepts no more writes.
    pub(crate) fn is_waiting_for_space(&self) -> bool {
        self.group.hard_state.is_some() || !self.group.drafts.is_empty() || !self.tail.is_durable()
    }

    /// The hard state that the log will have once the current group commit is done.
    fn hard_state(&self) -> HardState {
        self.group.hard_state.unwrap_or(self.metadata.hard_state())
    }

    fn append(&mut self, block: Block) -> Result<(), WriteError> {
        let last = self.span.last();
        let found = EntryId::new(block.runs()[0].term, block.first_index());
        if !self.span.is_followed_by(found) {
            return Err(WriteError::NotContiguous { found, last });
        }
        if self.group.drafts.back().is_none_or(|draft| draft.kind == BatchKind::Fill) {
            self.begin_batch(BatchKind::Append, last);
        }
        self.span.append(block.runs(), block.last_id());
        self.push(block);
        Ok(())
    }

    /// Adds a batch that repairs corrupt entries with the copies in `block`. Ignores entries that were
    /// compacted in the meantime.
    fn fill(&mut self, block: Block) -> Result<(), WriteError> {
        let first = block.first_index().max(self.span.base().index.next());
        if first > block.last_index() {
            return Ok(());
        }
        let block = block.slice(first, block.last_index());
        if let Some(found) = self.span.first_mismatch(block.runs(), block.last_id()) {
            return Err(WriteError::FillsOther { found, expected: self.span.entry(found.index) });
        }
        self.begin_batch(BatchKind::Fill, self.span.last());
        self.push(block);
        Ok(())
    }

    fn push(&mut self, block: Block) {
        self.group.bytes += block.encoded_bytes();
        self.group.drafts.back_mut().expect("the caller has begun a batch").blocks.push(block);
    }

    /// Removes all entries. The log then starts after `base`.
    pub(crate) fn reset(&mut self, base: EntryId) {
        self.span = Span::new(base);
        self.begin_batch(BatchKind::Reset, base);
    }

    fn begin_batch(&mut self, kind: BatchKind, base: EntryId) {
        self.group.bytes += PAGE;
        let prev_term_end = self.span.prev_term_end(base);
        self.group.drafts.push_back(Draft { kind, sealed: false, base, prev_term_end, blocks: Vec::new() });
    }

    /// Removes the entries up to and including `base` from the span.
    pub(crate) fn remove_through(&mut self, base: LogIndex) {
        if let Some(base) = self.span.entry(base) {
            self.span.remove_through(base);
        }
    }
}
