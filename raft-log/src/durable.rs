//! The durable part of the log. The writer adds batches after syncing them, and readers look up entries.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use raft_core::LogIndex;
use raft_core::fs::Fs;

use crate::index::{Change, Index, Position};
use crate::segment::{FIRST_BATCH, Segment};

/// The segments and the [`Index`] of their batches, which the writer and the readers share. The writer
/// updates the index after each fsync. A reader holds the lock only for a lookup.
pub(crate) struct DurableLog<F: Fs>(RwLock<State<F>>);

struct State<F: Fs> {
    index: Index,
    /// The segments in ascending order. Their sequence numbers have no gap. The log writes to the last
    /// segment.
    segments: VecDeque<Arc<Segment<F>>>,
}

/// The result of a search for an entry.
pub(crate) enum Lookup<F: Fs> {
    /// The entry is in this segment, in the batch at this position.
    InBatch(Arc<Segment<F>>, Position),
    /// The entry is before the start of the log.
    Compacted { first: LogIndex },
    /// The entry is after the last durable entry.
    PastEnd,
}

impl<F: Fs> DurableLog<F> {
    pub(crate) const fn new(index: Index, segments: VecDeque<Arc<Segment<F>>>) -> Self {
        Self(RwLock::new(State { index, segments }))
    }

    pub(crate) fn find(&self, index: LogIndex) -> Lookup<F> {
        let state = self.state();
        if index <= state.index.base() {
            return Lookup::Compacted { first: state.index.base().next() };
        }
        let Some(position) = state.index.find(index) else { return Lookup::PastEnd };
        let oldest = state.segments.front().expect("a log has a segment").sequence;
        let segment = &state.segments[(position.segment - oldest) as usize];
        Lookup::InBatch(segment.clone(), position)
    }

    /// The total size in bytes of the batch that contains entry `index` and of all later batches. If the entry has been
    /// repaired, the count starts at its original batch.
    pub(crate) fn bytes_from(&self, index: LogIndex) -> u64 {
        let state = self.state();
        let Some(first) = state.index.original_position(index) else { return 0 };
        let segments = state.segments.iter().filter(|segment| segment.sequence >= first.segment);
        let bytes: u64 = segments.map(|segment| segment.durable_end() - FIRST_BATCH).sum();
        bytes - (first.offset - FIRST_BATCH)
    }

    pub(crate) fn publish(&self, changes: impl Iterator<Item = Change>) {
        let mut state = self.state_mut();
        changes.for_each(|change| state.index.apply(change));
    }

    pub(crate) fn add_segment(&self, segment: Arc<Segment<F>>) {
        self.state_mut().segments.push_back(segment);
    }

    /// The oldest segment, if it has no entry after `through`.
    ///
    /// Returns `None` if the next segment has no batch yet. The oldest segment must stay in that case,
    /// because recovery needs at least one batch to determine where the log starts.
    pub(crate) fn oldest_without_entries_after(&self, through: LogIndex) -> Option<Arc<Segment<F>>> {
        let state = self.state();
        let (oldest, next) = (state.segments.front()?, state.segments.get(1)?);
        let unneeded = state.index.last_in_oldest(oldest.sequence).is_none_or(|last| last <= through);
        (unneeded && next.durable_end() > FIRST_BATCH).then(|| oldest.clone())
    }

    /// Removes the oldest segment from the list. Returns the index before the first entry that is left in the
    /// log.
    pub(crate) fn remove_oldest(&self) -> LogIndex {
        let state = &mut *self.state_mut();
        let oldest = state.segments.pop_front().expect("a log has a segment");
        state.index.remove_oldest(oldest.sequence)
    }

    fn state(&self) -> RwLockReadGuard<'_, State<F>> {
        self.0.read()
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State<F>> {
        self.0.write()
    }
}
