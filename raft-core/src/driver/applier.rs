//! Applies committed entries to the state machine, in order. Slow work runs on a background thread as a [`StateJob`],
//! which owns the state machine until it finishes. While a job applies entries, reads can use a copy of the state from
//! before those entries.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::Arc;

use super::schedule::Schedule;
use super::state_job::{Done, Look, StateJob, StateJobDone, Work, freeze};
use crate::block::{Block, Blocks, EntryKind, EntryRef};
use crate::error::Halt;
use crate::snapshot::{SnapshotMeta, SnapshotView};
use crate::state_machine::{LONG_COST, StateMachine};
use crate::types::{EntryId, LogIndex};

/// The maximum [cost](StateMachine::cost) and bytes of the entries that one flush applies. Heartbeats wait
/// until the flush ends, so a flush may take only a few milliseconds.
const COST_PER_FLUSH: u64 = 1024;
const BYTES_PER_FLUSH: usize = 1 << 20;

/// The maximum *hidden cost* of a batch. An entry may read data written earlier in the same batch, and its estimated
/// cost does not include that work.
const MAX_HIDDEN_COST: u64 = 4096;

/// For the hidden cost, reading this many bytes counts as one unit.
const BYTES_PER_COST: usize = 1024;

/// The state machine and its queue of pending entries and snapshots.
pub(super) struct Applier<M: StateMachine> {
    /// The state machine. `None` while a [`StateJob`] owns it.
    state: Option<M>,
    /// The state machine after a failed job. It is kept only to be dropped with the driver, because closing a
    /// database on the event loop could block or panic.
    failed_state: Option<M>,
    /// While a `StateJob` is applying entries: a copy of the state from before the job, and the job's entries.
    copy: Option<(M, Blocks)>,
    queue: VecDeque<QueueItem>,
    applied: EntryId,
    replies: Vec<M::Reply>,
    /// The last entry of the newest stored snapshot. A new snapshot is useful only once a later entry is
    /// applied.
    snapshot_index: LogIndex,
    pub(super) schedule: Schedule,
    /// The bytes of entries that the current call of `Driver::flush` may still apply.
    bytes_left: usize,
    /// The total cost of entries that the current call of `Driver::flush` may still apply.
    cost_left: u64,
    /// Whether a snapshot was requested, so that it is due regardless of `schedule`.
    snapshot_requested: bool,
    /// Whether the last applied entry is a [`EntryKind::SnapshotRequest`] that has no snapshot yet.
    is_at_snapshot_request: bool,
    /// Whether all entries are applied in jobs, see [`StateMachine::durably_applied`].
    pub(super) is_on_disk: bool,
    /// Whether the on-disk state is ahead of the commit index, as after a restart. The membership at its last entry is
    /// then unknown, so no snapshot is possible.
    pub(super) is_ahead_of_log: bool,
    pub(super) freezes_in_background: bool,
    /// The metadata of a due snapshot, waiting for a job to freeze the state.
    to_freeze: Option<SnapshotMeta>,
    /// The view produced by the freeze job, with its last applied entry. The next flush consumes it.
    frozen: Option<(EntryId, Box<dyn SnapshotView>)>,
    /// Pending background reads, each with the entry that it waits for.
    background_reads: Vec<(LogIndex, Look<M>)>,
    /// Whether the last job ran background reads. If so, entries take priority next, so that reads cannot starve them.
    last_job_was_read: bool,
}

enum QueueItem {
    Apply(Blocks),
    Restore(EntryId, Option<Box<dyn io::Read + Send>>),
}

/// Applied entries and their replies.
type AppliedBatch<M> = (Blocks, Vec<<M as StateMachine>::Reply>);

impl<M: StateMachine> fmt::Debug for Applier<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Applier").field("applied", &self.applied).finish_non_exhaustive()
    }
}

impl<M: StateMachine> Applier<M> {
    /// `state` must have been applied through `snapshot` or `on_disk`, whichever is later.
    pub(super) fn new(state: M, snapshot: EntryId, on_disk: Option<EntryId>, schedule: Schedule) -> Self {
        let applied = on_disk.filter(|applied| applied.index > snapshot.index).unwrap_or(snapshot);
        Self {
            state: Some(state),
            failed_state: None,
            copy: None,
            queue: VecDeque::new(),
            applied,
            replies: Vec::new(),
            snapshot_index: snapshot.index,
            schedule,
            bytes_left: 0,
            cost_left: 0,
            snapshot_requested: false,
            is_at_snapshot_request: false,
            is_on_disk: on_disk.is_some(),
            is_ahead_of_log: applied != snapshot,
            freezes_in_background: false,
            to_freeze: None,
            frozen: None,
            background_reads: Vec::new(),
            last_job_was_read: false,
        }
    }

    pub(super) fn push(&mut self, blocks: Blocks) {
        self.queue.push_back(QueueItem::Apply(blocks));
    }

    /// Queues the loading of a snapshot, which replaces the state. The snapshot covers all entries that are
    /// still queued, so this method discards them.
    pub(super) fn push_restore(&mut self, at: EntryId, reader: Option<Box<dyn io::Read + Send>>) {
        self.queue.clear();
        self.queue.push_back(QueueItem::Restore(at, reader));
    }

    pub(super) fn push_read(&mut self, at: LogIndex, read: Look<M>) {
        // Applying pauses when it reaches the index of a read. If `at` is already applied, store index 0 instead, which
        // never causes a pause. Otherwise a stream of reads could starve writes.
        self.background_reads.push((if at > self.applied.index { at } else { LogIndex::ZERO }, read));
    }

    pub(super) const fn set_snapshot_index(&mut self, index: LogIndex) {
        self.snapshot_index = index;
    }

    /// Resets the *budget*: the bytes and the cost of the entries that one flush may apply.
    pub(super) const fn reset_budget(&mut self) {
        self.bytes_left = BYTES_PER_FLUSH;
        self.cost_left = COST_PER_FLUSH;
    }

    /// Applies entries until the budget of this flush is exhausted. Passes each batch and its replies to
    /// `on_replies`. Returns the last applied index if it has changed.
    pub(super) fn run(
        &mut self,
        mut on_replies: impl FnMut(&[Block], &mut Vec<M::Reply>),
    ) -> Result<Option<LogIndex>, Halt> {
        let before = self.applied;
        while !self.is_on_disk && self.has_work() && self.has_budget() && !self.must_pause() {
            let boundary = self.boundary();
            let Some(state) = &mut self.state else { break };
            let Some(QueueItem::Apply(blocks)) =
                self.queue.pop_front_if(|job| matches!(job, QueueItem::Apply(_)))
            else {
                break;
            };
            let excluded = first_excluded(state, &blocks, boundary, &mut self.cost_left);
            let boundary = excluded.map_or(boundary, LogIndex::prev);
            let batch = requeue_after(&mut self.queue, blocks, boundary);
            if batch.is_empty() && excluded.is_some() {
                break;
            }
            let Some(last) = batch.last().map(Block::last_id) else { continue };
            let bytes = batch.iter().map(Block::encoded_bytes).sum();
            state
                .apply(&batch, &mut self.replies)
                .map_err(|reason| Halt::StateMachineFailed { id: last, reason: Arc::from(reason) })?;
            let expected: usize = batch.iter().map(Block::entry_count).sum();
            check_reply_count(last, expected, self.replies.len())?;
            on_replies(&batch, &mut self.replies);
            self.advance_to(last);
            self.update_schedule(&batch);
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
        }
        Ok((self.applied != before).then_some(self.applied.index))
    }

    /// Sets the last applied entry, and asserts that its index never decreases (invariant `indexes-advance`).
    fn advance_to(&mut self, applied: EntryId) {
        assert!(
            applied.index >= self.applied.index,
            "the applied index went backwards from {} to {applied}",
            self.applied
        );
        self.applied = applied;
    }

    /// Updates the snapshot schedule after `blocks` were applied.
    fn update_schedule(&mut self, blocks: &[Block]) {
        self.schedule.on_applied(payload_bytes(blocks));
        self.is_at_snapshot_request = blocks.last().is_some_and(Block::ends_with_snapshot_request);
    }

    fn has_budget(&self) -> bool {
        self.bytes_left > 0 && self.cost_left > 0
    }

    /// The last index that the next batch may apply. If a snapshot is about to become due, the batch stops at the next
    /// aligned index, where the snapshot can be taken. It also stops at the entry that a background read waits for.
    fn boundary(&self) -> LogIndex {
        let blocks = if let Some(QueueItem::Apply(blocks)) = self.queue.front() { &blocks[..] } else { &[] };
        // An on-disk state pays one fsync per batch, so extend the batch over all blocks that cannot trigger a snapshot.
        let mut parts = blocks.chunks(if self.is_on_disk { 1 } else { usize::MAX });
        let mut bytes = 0;
        let snapshot = parts.find_map(|part| {
            bytes += payload_bytes(part);
            self.schedule.next_stop(part[0].first_index().prev(), bytes)
        });
        let background_reads =
            self.background_reads.iter().map(|(at, _)| *at).filter(|at| *at > self.applied.index);
        background_reads.fold(snapshot.unwrap_or(LogIndex(u64::MAX)), LogIndex::min)
    }

    /// Whether applying must pause because a snapshot or background read needs the state at the current index.
    fn must_pause(&self) -> bool {
        let is_here = |(at, _): &(LogIndex, _)| *at == self.applied.index && *at > LogIndex::ZERO;
        self.is_snapshot_due() || self.background_reads.iter().any(is_here)
    }

    fn is_snapshot_due(&self) -> bool {
        let is_scheduled = self.schedule.creating().is_none()
            && (self.snapshot_requested || self.schedule.is_due(self.applied.index));
        // Honor a leader's request even while an earlier snapshot is being written, because all members must take the
        // requested snapshot at the same entry.
        (is_scheduled || self.is_at_snapshot_request) && self.could_snapshot()
    }

    /// Whether a snapshot is possible and useful now. A new snapshot is not useful if a snapshot from a
    /// leader already covers the applied state.
    const fn could_snapshot(&self) -> bool {
        self.state.is_some() && !self.is_ahead_of_log && self.applied.index.0 > self.snapshot_index.0
    }

    /// Requests a snapshot at the next opportunity. Does nothing if the newest snapshot already covers the
    /// applied state.
    pub(super) const fn want_snapshot(&mut self) {
        self.snapshot_requested |= self.could_cover(self.applied.index);
    }

    /// Whether a snapshot that starts now would be the first one to cover the entry at `index`.
    pub(super) const fn could_cover(&self, index: LogIndex) -> bool {
        let taken = match self.schedule.creating() {
            Some(last) => last,
            None => self.snapshot_index,
        };
        taken.0 < index.0 && index.0 <= self.applied.index.0
    }

    /// Whether this node or a leader has requested a snapshot.
    pub(super) const fn wants_snapshot(&self) -> bool {
        self.snapshot_requested || self.is_at_snapshot_request
    }

    /// If a snapshot is due, returns its metadata and an immutable view of the state. `make_meta` builds the metadata from
    /// the last applied entry. When freezing in the background, returns `None` until the freeze job finishes.
    pub(super) fn freeze_if_due(
        &mut self,
        make_meta: impl FnOnce(EntryId) -> SnapshotMeta,
    ) -> Option<(SnapshotMeta, Box<dyn SnapshotView>)> {
        if !self.is_snapshot_due() {
            return None;
        }
        let (state, meta) = (self.state.as_ref()?, make_meta(self.applied));
        let view = match self.frozen.take_if(|(at, _)| *at == self.applied) {
            Some((_, view)) => view,
            None if self.freezes_in_background => {
                self.to_freeze = Some(meta);
                return None;
            }
            None => freeze(state, &meta),
        };
        (self.snapshot_requested, self.is_at_snapshot_request) = (false, false);
        self.schedule.on_frozen(self.applied.index);
        Some((meta, view))
    }

    /// Takes a frozen view that went unused because a snapshot from the leader superseded it.
    pub(super) fn take_superseded_view(&mut self) -> Option<Box<dyn SnapshotView>> {
        self.frozen.take().map(|(_, view)| view)
    }

    /// Returns the next job for a background thread.
    pub(super) fn take_job(&mut self) -> Option<StateJob<M>> {
        let to_freeze = self.to_freeze.take();
        self.state.as_ref()?;
        let (at, work) = if self.is_snapshot_due() {
            (self.applied, Work::Freeze(to_freeze?))
        } else if self.last_job_was_read && !self.must_pause() {
            self.take_slow_work().or_else(|| self.take_due_reads())?
        } else {
            self.take_due_reads().or_else(|| self.take_slow_work())?
        };
        self.last_job_was_read = matches!(work, Work::Read(_));
        Some(StateJob { state: self.state.take()?, at, work })
    }

    fn take_due_reads(&mut self) -> Option<(EntryId, Work<M>)> {
        if self.background_reads.is_empty() {
            return None;
        }
        let due = self.background_reads.extract_if(.., |(at, _)| *at <= self.applied.index);
        let background_reads: Vec<_> = due.map(|(_, read)| read).collect();
        (!background_reads.is_empty()).then_some((self.applied, Work::Read(background_reads)))
    }

    /// Dequeues the next item if it needs a job: a snapshot, an expensive entry, or any entries for an on-disk state.
    fn take_slow_work(&mut self) -> Option<(EntryId, Work<M>)> {
        if self.queue.is_empty() || self.is_deferred() {
            return None;
        }
        let last = if self.is_on_disk { self.merge_batches() } else { self.applied.index.next() };
        let state = self.state.as_ref()?;
        let needs_job = |job: &mut QueueItem| match job {
            QueueItem::Restore(..) => true,
            QueueItem::Apply(blocks) => {
                self.is_on_disk || first_entry(blocks).is_some_and(|first| state.cost(&first) >= LONG_COST)
            }
        };
        match self.queue.pop_front_if(needs_job)? {
            QueueItem::Restore(at, reader) => Some((at, Work::Restore(reader))),
            QueueItem::Apply(blocks) => {
                let batch = requeue_after(&mut self.queue, blocks, last);
                let at = batch.last().map(Block::last_id)?;
                self.copy = state.copy_for_reads().map(|copy| (copy, batch.clone()));
                Some((at, Work::Apply(batch)))
            }
        }
    }

    /// Merges the batches at the front of the queue into one transaction. Returns the last index that it may include.
    fn merge_batches(&mut self) -> LogIndex {
        let mut all = Blocks::new();
        while let Some(QueueItem::Apply(blocks)) =
            self.queue.pop_front_if(|job| matches!(job, QueueItem::Apply(_)))
        {
            all.extend(blocks);
        }
        let request =
            all.iter().flat_map(Block::entries).find(|entry| entry.kind == EntryKind::SnapshotRequest);
        let request = request.map_or(LogIndex(u64::MAX), |entry| entry.id.index);
        if !all.is_empty() {
            self.queue.push_front(QueueItem::Apply(all));
        }
        self.boundary().min(request)
    }

    /// Takes the state machine back after a job. If the job has applied entries, returns them and their replies.
    pub(super) fn finish_job(&mut self, done: StateJobDone<M>) -> Result<Option<AppliedBatch<M>>, Halt> {
        let StateJobDone { state, at, result } = done;
        let done = match result {
            Ok(done) => done,
            Err(reason) => {
                self.failed_state = Some(state);
                return Err(Halt::StateMachineFailed { id: at, reason });
            }
        };
        self.state = Some(state);
        self.advance_to(at);
        match done {
            Done::Applied(blocks, replies) => {
                check_reply_count(at, blocks.iter().map(Block::entry_count).sum(), replies.len())?;
                self.update_schedule(&blocks);
                return Ok(Some((blocks, replies)));
            }
            Done::Restored => self.schedule.on_restored(),
            Done::Frozen(view) => self.frozen = view.into_inner().ok().map(|view| (at, view)),
            Done::ReadsServed => {}
        }
        Ok(None)
    }

    /// Whether entries can be applied now.
    pub(super) fn has_work(&self) -> bool {
        self.state.is_some() && matches!(self.queue.front(), Some(QueueItem::Apply(_))) && !self.is_deferred()
    }

    /// Whether the state machine [defers](StateMachine::defers) the next entry.
    fn is_deferred(&self) -> bool {
        let (Some(state), Some(QueueItem::Apply(blocks))) = (&self.state, self.queue.front()) else {
            return false;
        };
        first_entry(blocks).is_some_and(|first| state.defers(&first))
    }

    #[cfg(feature = "node")]
    pub(super) const fn state_mut(&mut self) -> Option<&mut M> {
        self.state.as_mut()
    }

    /// The state after the last applied entry, or a copy of it.
    pub(super) fn state(&self) -> Option<&M> {
        self.state.as_ref().or_else(|| self.copy.as_ref().map(|(copy, _)| copy))
    }

    pub(super) fn take_copy(&mut self) -> Option<M> {
        self.copy.take().map(|(copy, _)| copy)
    }

    /// The entries received but not yet reflected in [`state`](Self::state). `None` if the state is unavailable or a
    /// queued snapshot has replaced some of the entries.
    pub(super) fn unapplied(&self) -> Option<impl DoubleEndedIterator<Item = &Block>> {
        let queued = self.queue.iter().flat_map(|job| match job {
            QueueItem::Apply(blocks) => &blocks[..],
            QueueItem::Restore(..) => &[],
        });
        let is_complete =
            self.state().is_some() && !matches!(self.queue.front(), Some(QueueItem::Restore(..)));
        is_complete.then(|| self.copy.iter().flat_map(|(_, entry)| entry).chain(queued))
    }

    pub(super) const fn applied(&self) -> EntryId {
        self.applied
    }
}

#[inline]
fn first_entry(blocks: &[Block]) -> Option<EntryRef<'_>> {
    blocks.first()?.entries().next()
}

/// Returns the index of the first entry to exclude from the next batch, or `None` if the batch can run through
/// `boundary`. An entry is excluded if it needs a background thread, is deferred or follows a snapshot request, or if
/// the cost budget `left` is used up. Subtracts the cost of each included entry from `left`.
///
/// Costs are estimated against the state before the batch, so they omit the work of reading data written earlier in the
/// same batch. The batch ends before this hidden cost could exceed [`MAX_HIDDEN_COST`].
fn first_excluded(
    state: &impl StateMachine,
    blocks: &[Block],
    boundary: LogIndex,
    left: &mut u64,
) -> Option<LogIndex> {
    let (mut written, mut hidden) = (0, 0_u64);
    for block in blocks {
        for entry in block.entries() {
            if entry.id.index > boundary {
                return None;
            }
            let cost = state.cost(&entry).max(1);
            if cost > 1 {
                hidden = hidden.saturating_add(cost.saturating_mul(written));
            }
            if *left == 0 || cost >= LONG_COST || hidden > MAX_HIDDEN_COST || state.defers(&entry) {
                return Some(entry.id.index);
            }
            written += cost + (entry.payload.len() / BYTES_PER_COST) as u64;
            *left = left.saturating_sub(cost);
            if entry.kind == EntryKind::SnapshotRequest {
                return Some(entry.id.index.next());
            }
        }
    }
    None
}

const fn check_reply_count(id: EntryId, expected: usize, found: usize) -> Result<(), Halt> {
    if found == expected { Ok(()) } else { Err(Halt::RepliesMiscounted { id, found, expected }) }
}

/// The size of the entries in bytes. The size decides when a snapshot is due, so it must be equal on all
/// nodes. It therefore excludes block headers: nodes can group the same entries into different blocks.
fn payload_bytes(blocks: &[Block]) -> u64 {
    blocks.iter().map(|block| (block.table().len() + block.payload().len()) as u64).sum()
}

/// Returns the entries through `boundary`, and puts the others back at the front of `queue`.
#[inline]
fn requeue_after(queue: &mut VecDeque<QueueItem>, blocks: Blocks, boundary: LogIndex) -> Blocks {
    if blocks.last().is_none_or(|block| block.last_index() <= boundary) {
        return blocks;
    }
    let (batch, rest) = split(blocks, boundary);
    queue.push_front(QueueItem::Apply(rest));
    batch
}

/// Splits blocks into the entries through `boundary` and those after it.
fn split(blocks: Blocks, boundary: LogIndex) -> (Blocks, Blocks) {
    let (mut batch, mut rest) = (Blocks::new(), Blocks::new());
    for block in blocks {
        if block.last_index() <= boundary {
            batch.push(block);
        } else if block.first_index() > boundary {
            rest.push(block);
        } else {
            batch.push(block.slice(block.first_index(), boundary));
            rest.push(block.slice(boundary.next(), block.last_index()));
        }
    }
    (batch, rest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::BlockBuilder;
    use crate::driver::SnapshotPolicy;
    use crate::state_machine::ApplyError;
    use crate::types::Term;

    struct Count(u8);

    impl SnapshotView for Count {
        fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
            out.write_all(&[self.0])
        }
    }

    impl StateMachine for Count {
        type Reply = ();

        fn apply(&mut self, _: &[Block], replies: &mut Vec<()>) -> Result<(), ApplyError> {
            self.0 += 1;
            replies.push(());
            Ok(())
        }

        fn freeze(&self) -> Box<dyn SnapshotView> {
            Box::new(Self(self.0))
        }

        fn restore(&mut self, _: &mut dyn io::Read) -> Result<(), ApplyError> {
            Err("no snapshot arrives".into())
        }
    }

    #[test]
    fn a_superseded_frozen_view_is_not_reused_for_a_later_snapshot() {
        let schedule = Schedule::new(SnapshotPolicy::default(), Default::default(), LogIndex::ZERO);
        let mut applier = Applier::new(Count(0), EntryId::ZERO, None, schedule);
        applier.freezes_in_background = true;
        let make_meta = |last| SnapshotMeta { last, ..SnapshotMeta::NONE };
        for index in 1..=2 {
            let mut block = BlockBuilder::new();
            block.push(EntryKind::Normal, &[]);
            applier.push(block.finish(LogIndex(index), Term(1)).into_iter().collect());
            applier.set_snapshot_index(LogIndex(index - 1));
            applier.reset_budget();
            applier.run(|_, replies| replies.clear()).unwrap();
            applier.want_snapshot();
            assert!(applier.freeze_if_due(make_meta).is_none());
            let done = applier.take_job().unwrap().run();
            applier.finish_job(done).unwrap();
        }
        let ((meta, view), mut bytes) = (applier.freeze_if_due(make_meta).unwrap(), Vec::new());
        view.write_to(&mut bytes).unwrap();
        assert_eq!((meta.last.index, &bytes[..]), (LogIndex(2), &[2][..]));
    }
}
