//! Combines all changes of a batch into one write, and records which writes are durable.
//!
//! The *open* write collects the changes of the current batch. [`Writes::take`] *closes* this write, and
//! returns it for the log store. The write is then *pending* until the log store reports that it is durable.
//!
//! Invariant (durable-prefix): all entries through [`Writes::durable_last`] are on the disk exactly as they
//! are in memory. A truncation lowers this index at once, and only a completed write raises it.
//! Invariant (term-before-entries): no entry on the disk has a later term than the hard state on the disk.
//! The log store makes the hard state of a write durable before the entries of this write.

#[cfg(feature = "testing")]
mod fingerprint;

use std::collections::VecDeque;
use std::time::Duration;

use crate::block::Block;
use crate::storage::Write;
use crate::time::Time;
use crate::types::{EntryId, HardState, LogIndex, WriteId};

/// Tracks the write that is still collecting changes (`open`), the submitted writes (`pending`), and the
/// state that is already durable.
#[derive(Clone, Debug)]
pub(crate) struct Writes {
    open: Option<Write>,
    /// If the open write truncates the log, the last index that it keeps. 0 if the write resets the log.
    open_truncated_to: Option<LogIndex>,
    /// The id of the last write that `take` has returned.
    last_closed: WriteId,
    pending: VecDeque<Pending>,
    /// The last write that is durable, and when the log store reported it.
    completed: WriteId,
    completed_at: Time,
    /// How long the last completed write took.
    last_duration: Duration,
    /// The durable hard state.
    hard_state: HardState,
    hard_state_write: WriteId,
    durable_last: LogIndex,
}

/// The changes that a submitted write will make to the durable state.
#[derive(Clone, Debug)]
struct Pending {
    id: WriteId,
    submitted_at: Time,
    hard_state: Option<HardState>,
    /// If this write truncates the log, the last index that it keeps. 0 if the write resets the log.
    truncated_to: Option<LogIndex>,
    /// The index at which the log on the disk ends after this write. `None` if the end does not change.
    last: Option<LogIndex>,
}

impl Writes {
    /// The state at startup: `hard_state` and the log through `last` are durable, and no write is pending.
    pub(crate) const fn new(hard_state: HardState, last: LogIndex) -> Self {
        Self {
            open: None,
            open_truncated_to: None,
            last_closed: WriteId(0),
            pending: VecDeque::new(),
            completed: WriteId(0),
            completed_at: Time::ZERO,
            last_duration: Duration::ZERO,
            hard_state,
            hard_state_write: WriteId(0),
            durable_last: last,
        }
    }

    fn open(&mut self) -> &mut Write {
        let id = self.last_closed.next();
        self.open.get_or_insert_with(|| Write { id, ..Write::default() })
    }

    /// Adds a new term, vote or cluster id to the next disk write.
    pub(crate) fn set_hard_state(&mut self, hard_state: HardState) {
        let open = self.open();
        open.hard_state = Some(hard_state);
        self.hard_state_write = open.id;
    }

    /// Adds new entries, which follow the last entry of the log, to the next disk write.
    pub(crate) fn append(&mut self, block: Block) {
        self.open().append.push(block);
    }

    /// Adds intact replacements for corrupt entries to the next disk write. The log already contains entries
    /// with the same index and term.
    pub(crate) fn fill(&mut self, block: Block) {
        self.open().fill.push(block);
    }

    /// The id of the write that the next change belongs to.
    pub(crate) const fn open_id(&self) -> WriteId {
        self.last_closed.next()
    }

    /// Removes the entry at `from` and all entries after it.
    pub(crate) fn truncate(&mut self, from: LogIndex) {
        let open = self.open();
        // Drops the queued repairs (`fill`) of truncated entries. A repair must not rewrite a removed entry.
        open.fill = open
            .fill
            .drain(..)
            .filter_map(|block| slice_within(&block, block.first_index(), from.prev()))
            .collect();
        while let Some(block) = open.append.pop() {
            if block.last_index() < from {
                open.append.push(block);
                return;
            }
            if block.first_index() < from {
                open.append.push(block.slice(block.first_index(), from.prev()));
                return;
            }
        }
        // If this write also resets the log, the reset already removes all entries from the disk.
        if open.reset.is_none() {
            open.truncate_from = Some(open.truncate_from.map_or(from, |earlier| earlier.min(from)));
        }
        self.record_truncation(from.prev());
    }

    /// Drops queued repairs of compacted entries, up to and including `through`.
    pub(crate) fn compact(&mut self, through: LogIndex) {
        if let Some(open) = &mut self.open {
            open.fill = open
                .fill
                .drain(..)
                .filter_map(|block| slice_within(&block, through.next(), block.last_index()))
                .collect();
        }
    }

    /// Removes the whole log. The new log starts after `base`.
    pub(crate) fn reset(&mut self, base: EntryId) {
        let open = self.open();
        open.append.clear();
        open.fill.clear();
        open.truncate_from = None;
        open.reset = Some(base);
        self.record_truncation(LogIndex::ZERO);
    }

    /// Records that the next disk write removes the entries after `last_kept`, so they no longer count as
    /// durable.
    fn record_truncation(&mut self, last_kept: LogIndex) {
        self.open_truncated_to = Some(self.open_truncated_to.map_or(last_kept, |cut| cut.min(last_kept)));
        // Enforces invariant `durable-prefix`: `durable_last` decreases at once, before the truncation
        // reaches the disk.
        self.durable_last = self.durable_last.min(last_kept);
    }

    /// Returns the changes collected since the last call as one write, if there are any, and records the
    /// write as pending. `last` is the last entry of the log in memory.
    pub(crate) fn take(&mut self, last: LogIndex, now: Time) -> Option<Write> {
        // Usually there is nothing to write. Checking first is faster, because `Option::take` copies the
        // whole large value even if it is `None`.
        self.open.as_ref()?;
        let write = self.open.take()?;
        let touches_log = write.reset.is_some() || write.truncate_from.is_some() || !write.append.is_empty();
        self.pending.push_back(Pending {
            id: write.id,
            submitted_at: now,
            hard_state: write.hard_state,
            truncated_to: self.open_truncated_to.take(),
            last: touches_log.then_some(last),
        });
        self.last_closed = write.id;
        Some(write)
    }

    /// Records that write `id` and all writes before it are durable. Returns false if this was already known.
    pub(crate) fn complete(&mut self, id: WriteId, now: Time) -> bool {
        if id <= self.completed || id > self.last_closed {
            return false;
        }
        // One fsync can complete several writes, which the log store then reports one by one. All but the first would
        // appear to take no time, so they leave `last_duration` unchanged.
        let began = self.busy_since().filter(|began| *began < now);
        self.last_duration = began.map_or(self.last_duration, |began| now.saturating_since(began));
        (self.completed, self.completed_at) = (id, now);
        while let Some(write) = self.pending.pop_front_if(|write| write.id <= id) {
            self.hard_state = write.hard_state.unwrap_or(self.hard_state);
            self.durable_last = write.last.unwrap_or(self.durable_last);
        }
        // Enforces invariant `durable-prefix`: entries that an unfinished write will remove do not count as
        // durable.
        let cuts = self.pending.iter().filter_map(|write| write.truncated_to).chain(self.open_truncated_to);
        self.durable_last = cuts.fold(self.durable_last, LogIndex::min);
        true
    }

    /// The durable term, vote and cluster id.
    pub(crate) const fn durable_hard_state(&self) -> HardState {
        self.hard_state
    }

    /// The index through which the log on the disk equals the log in memory.
    pub(crate) const fn durable_last(&self) -> LogIndex {
        self.durable_last
    }

    /// The write that contains the newest hard state.
    pub(crate) const fn hard_state_write(&self) -> WriteId {
        self.hard_state_write
    }

    /// When the disk started to work on the oldest pending write. `None` if no write is pending.
    ///
    /// This is when the write was submitted or when the previous write completed, whichever is later. Time
    /// spent queued behind other writes is excluded, because it does not mean that the disk hangs.
    pub(crate) fn busy_since(&self) -> Option<Time> {
        self.pending.front().map(|write| write.submitted_at.max(self.completed_at))
    }

    /// How long the last completed write took.
    pub(crate) const fn last_duration(&self) -> Duration {
        self.last_duration
    }

    /// Whether write `id` and all writes before it are durable.
    pub(crate) fn is_durable(&self, id: WriteId) -> bool {
        id <= self.completed
    }
}

/// The entries of `block` that are in `from..=through`, if there are any.
fn slice_within(block: &Block, from: LogIndex, through: LogIndex) -> Option<Block> {
    let (first, last) = (block.first_index().max(from), block.last_index().min(through));
    (first <= last).then(|| block.slice(first, last))
}

#[cfg(test)]
mod tests;
