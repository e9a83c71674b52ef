//! Applies committed entries to the state machine, in order. While a background thread loads a snapshot, or
//! applies an entry that takes long, the state machine is not available. During a long entry, reads can use a
//! copy of the state from before that entry.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::schedule::Schedule;
use crate::block::{Block, Blocks, EntryKind};
use crate::error::Halt;
use crate::snapshot::{SnapshotMeta, SnapshotView};
use crate::state_machine::{LONG_COST, StateMachine};
use crate::types::{EntryId, LogIndex};

/// The maximum [cost](StateMachine::cost) and bytes of the entries that one flush applies. Heartbeats wait
/// until the flush ends, so a flush may take only a few milliseconds.
const COST_PER_FLUSH: u64 = 1024;
const BYTES_PER_FLUSH: usize = 1 << 20;

/// The maximum cost that the entries of a batch can add to the estimates of later entries in that batch.
const HIDDEN_COST: u64 = 4096;

/// Reading this many bytes that an earlier entry has written costs 1.
const BYTES_PER_COST: usize = 1024;

/// The state machine, and the entries and snapshots that wait to be applied to it.
pub(super) struct Applier<M: StateMachine> {
    /// The state machine. `None` while a [`StateJob`] owns it.
    state: Option<M>,
    /// While a [`StateJob`] applies an entry: the state before that entry, and the entry.
    copy: Option<(M, Blocks)>,
    queue: VecDeque<Job>,
    applied: EntryId,
    replies: Vec<M::Reply>,
    /// The last entry of the newest stored snapshot. A new snapshot is useful only once a later entry is
    /// applied.
    covered: LogIndex,
    pub(super) schedule: Schedule,
    /// The bytes of entries that the current call of `Driver::flush` may still apply.
    budget: usize,
    /// The total cost of entries that the current call of `Driver::flush` may still apply.
    cost_left: u64,
    /// Whether a snapshot was requested, so that it is due regardless of `schedule`.
    wanted: bool,
    /// Whether the last applied entry is a [`EntryKind::SnapshotRequest`] that has no snapshot yet.
    is_at_request: bool,
}

enum Job {
    Apply(Blocks),
    Restore(EntryId, Option<Box<dyn io::Read + Send>>),
}

/// A slow operation on the state machine: loading a snapshot, or applying one expensive entry. The job runs
/// on a background thread.
pub struct StateJob<M> {
    state: M,
    /// The entry that will be the last applied one when the job is done.
    at: EntryId,
    work: Work,
}

enum Work {
    Restore(Option<Box<dyn io::Read + Send>>),
    Apply(Blocks),
}

/// Applied entries and their replies.
type Replied<M> = (Blocks, Vec<<M as StateMachine>::Reply>);

/// The result of a [`StateJob`].
pub struct StateJobDone<M: StateMachine> {
    state: M,
    at: EntryId,
    applied: Option<Replied<M>>,
    result: Result<(), Arc<dyn std::error::Error + Send + Sync>>,
}

impl<M: StateMachine> StateJob<M> {
    /// Loads the snapshot or applies the entry. The call may block for a long time.
    #[must_use]
    pub fn run(self) -> StateJobDone<M> {
        let Self { mut state, at, work } = self;
        let mut applied = None;
        let run = AssertUnwindSafe(|| match work {
            Work::Restore(Some(mut reader)) => state.restore(&mut *reader),
            Work::Restore(None) => {
                Err(io::Error::new(io::ErrorKind::NotFound, "the published snapshot is not the newest one")
                    .into())
            }
            Work::Apply(blocks) => {
                let (blocks, replies) = applied.insert((blocks, Vec::new()));
                state.apply(blocks, replies)
            }
        });
        // A panic must stop the node. Otherwise the node would wait for its state machine indefinitely.
        let result = catch_unwind(run).unwrap_or_else(|_| Err("the state machine has panicked".into()));
        StateJobDone { state, at, applied, result: result.map_err(Arc::from) }
    }
}

impl<M> fmt::Debug for StateJob<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateJob").field("at", &self.at).finish_non_exhaustive()
    }
}

impl<M: StateMachine> fmt::Debug for StateJobDone<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateJobDone")
            .field("at", &self.at)
            .field("result", &self.result)
            .finish_non_exhaustive()
    }
}

impl<M: StateMachine> fmt::Debug for Applier<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Applier").field("applied", &self.applied).finish_non_exhaustive()
    }
}

impl<M: StateMachine> Applier<M> {
    pub(super) const fn new(state: M, applied: EntryId, schedule: Schedule) -> Self {
        Self {
            state: Some(state),
            copy: None,
            queue: VecDeque::new(),
            applied,
            replies: Vec::new(),
            covered: applied.index,
            schedule,
            budget: 0,
            cost_left: 0,
            wanted: false,
            is_at_request: false,
        }
    }

    pub(super) fn push(&mut self, blocks: Blocks) {
        self.queue.push_back(Job::Apply(blocks));
    }

    /// Queues the loading of a snapshot, which replaces the state. The snapshot covers all entries that are
    /// still queued, so this method discards them.
    pub(super) fn push_restore(&mut self, at: EntryId, reader: Option<Box<dyn io::Read + Send>>) {
        self.queue.clear();
        self.queue.push_back(Job::Restore(at, reader));
    }

    /// Sets the last entry of the newest stored snapshot.
    pub(super) const fn covered_through(&mut self, index: LogIndex) {
        self.covered = index;
    }

    /// Resets the *budget*: the bytes and the cost of the entries that one flush may apply.
    pub(super) const fn grant_budget(&mut self) {
        self.budget = BYTES_PER_FLUSH;
        self.cost_left = COST_PER_FLUSH;
    }

    /// Applies entries until the budget of this flush is exhausted. Passes each batch and its replies to
    /// `on_replies`. Returns the last applied index if it has changed.
    pub(super) fn run(
        &mut self,
        mut on_replies: impl FnMut(&[Block], &mut Vec<M::Reply>),
    ) -> Result<Option<LogIndex>, Halt> {
        let before = self.applied;
        while self.has_work() && self.has_budget() && !self.is_snapshot_due() {
            let boundary = self.boundary();
            let Some(state) = &mut self.state else { break };
            let Some(Job::Apply(blocks)) = self.queue.pop_front_if(|job| matches!(job, Job::Apply(_))) else {
                break;
            };
            let excluded = first_excluded(state, &blocks, boundary, &mut self.cost_left);
            let boundary = excluded.map_or(boundary, LogIndex::prev);
            let (now, later) = match blocks.last() {
                Some(block) if block.last_index() > boundary => split(blocks, boundary),
                _ => (blocks, Blocks::new()),
            };
            if !later.is_empty() {
                self.queue.push_front(Job::Apply(later));
            }
            if now.is_empty() && excluded.is_some() {
                break;
            }
            let Some(last) = now.last().map(Block::last_id) else { continue };
            let bytes = now.iter().map(Block::encoded_bytes).sum();
            state
                .apply(&now, &mut self.replies)
                .map_err(|reason| Halt::StateMachineFailed { id: last, reason: Arc::from(reason) })?;
            let expected: usize = now.iter().map(Block::entry_count).sum();
            check_count(last, expected, self.replies.len())?;
            on_replies(&now, &mut self.replies);
            self.applied = last;
            self.record(&now);
            self.budget = self.budget.saturating_sub(bytes);
        }
        Ok((self.applied != before).then_some(self.applied.index))
    }

    /// Records how the applied `blocks` affect the next snapshot.
    fn record(&mut self, blocks: &[Block]) {
        self.schedule.applied(payload_bytes(blocks));
        self.is_at_request = blocks.last().is_some_and(Block::ends_with_snapshot_request);
    }

    fn has_budget(&self) -> bool {
        self.budget > 0 && self.cost_left > 0
    }

    /// The last index that the next batch may apply. If a snapshot is about to become due, the batch stops at
    /// the next aligned index, where the snapshot can be taken.
    fn boundary(&self) -> LogIndex {
        let next = match self.queue.front() {
            Some(Job::Apply(blocks)) => payload_bytes(blocks),
            _ => 0,
        };
        self.schedule.next_stop(self.applied.index, next).unwrap_or(LogIndex(u64::MAX))
    }

    fn is_snapshot_due(&self) -> bool {
        let is_scheduled =
            self.schedule.creating().is_none() && (self.wanted || self.schedule.is_due(self.applied.index));
        // A leader's request does not wait for an earlier snapshot, because all members must take the
        // requested snapshot at the same entry.
        (is_scheduled || self.is_at_request) && self.could_snapshot()
    }

    /// Whether a snapshot is possible and useful now. A new snapshot is not useful if a snapshot from a
    /// leader already covers the applied state.
    const fn could_snapshot(&self) -> bool {
        self.state.is_some() && self.applied.index.0 > self.covered.0
    }

    /// Requests a snapshot at the next opportunity. Does nothing if the newest snapshot already covers the
    /// applied state.
    pub(super) const fn want_snapshot(&mut self) {
        self.wanted |= self.could_cover(self.applied.index);
    }

    /// Whether a snapshot that starts now would be the first one to cover the entry at `index`.
    pub(super) const fn could_cover(&self, index: LogIndex) -> bool {
        let taken = match self.schedule.creating() {
            Some(last) => last,
            None => self.covered,
        };
        self.state.is_some() && taken.0 < index.0 && index.0 <= self.applied.index.0
    }

    /// Whether this node or a leader has requested a snapshot.
    pub(super) const fn wants_snapshot(&self) -> bool {
        self.wanted || self.is_at_request
    }

    /// If a snapshot is due, returns its metadata and an immutable copy of the state. `describe` gets the last applied entry.
    pub(super) fn freeze_if_due(
        &mut self,
        describe: impl FnOnce(EntryId) -> SnapshotMeta,
    ) -> Option<(SnapshotMeta, Box<dyn SnapshotView>)> {
        if !self.is_snapshot_due() {
            return None;
        }
        let (state, meta) = (self.state.as_ref()?, describe(self.applied));
        let view =
            meta.configuration.as_ref().map_or_else(|| state.freeze(), |members| state.freeze_for(members));
        (self.wanted, self.is_at_request) = (false, false);
        self.schedule.frozen(self.applied.index);
        Some((meta, view))
    }

    /// If a snapshot or an expensive entry is next in the queue, returns it as a job for a background thread.
    pub(super) fn take_job(&mut self) -> Option<StateJob<M>> {
        let state = self.state.as_ref()?;
        let takes_long = |job: &mut Job| match job {
            Job::Restore(..) => true,
            Job::Apply(blocks) => {
                let first = blocks.iter().flat_map(Block::entries).next();
                first.is_some_and(|first| state.cost(&first) >= LONG_COST)
            }
        };
        let (at, work) = match self.queue.pop_front_if(takes_long)? {
            Job::Restore(at, reader) => (at, Work::Restore(reader)),
            Job::Apply(blocks) => {
                let (entry, later) = split(blocks, self.applied.index.next());
                if !later.is_empty() {
                    self.queue.push_front(Job::Apply(later));
                }
                let at = entry.last().map(Block::last_id)?;
                self.copy = state.copy_for_reads().map(|copy| (copy, entry.clone()));
                (at, Work::Apply(entry))
            }
        };
        Some(StateJob { state: self.state.take()?, at, work })
    }

    /// Takes the state machine back after a job. If the job has applied an entry, returns that entry and its
    /// reply.
    pub(super) fn finished(&mut self, done: StateJobDone<M>) -> Result<Option<Replied<M>>, Halt> {
        let StateJobDone { state, at, applied, result } = done;
        result.map_err(|reason| Halt::StateMachineFailed { id: at, reason })?;
        self.state = Some(state);
        self.applied = at;
        match &applied {
            Some((blocks, replies)) => {
                check_count(at, 1, replies.len())?;
                self.record(blocks);
            }
            None => self.schedule.reset_growth(),
        }
        Ok(applied)
    }

    /// Whether entries can be applied now.
    pub(super) fn has_work(&self) -> bool {
        self.state.is_some() && matches!(self.queue.front(), Some(Job::Apply(_)))
    }

    /// The state after the last applied entry, or a copy of it.
    pub(super) fn state(&self) -> Option<&M> {
        self.state.as_ref().or_else(|| self.copy.as_ref().map(|(copy, _)| copy))
    }

    pub(super) fn take_copy(&mut self) -> Option<M> {
        self.copy.take().map(|(copy, _)| copy)
    }

    /// The received entries that follow [`state`](Self::state). `None` if there is no state, or if a snapshot has
    /// replaced some of them.
    pub(super) fn unapplied(&self) -> Option<impl DoubleEndedIterator<Item = &Block>> {
        let queued = self.queue.iter().flat_map(|job| match job {
            Job::Apply(blocks) => &blocks[..],
            Job::Restore(..) => &[],
        });
        let is_complete = self.state().is_some() && !matches!(self.queue.front(), Some(Job::Restore(..)));
        is_complete.then(|| self.copy.iter().flat_map(|(_, entry)| entry).chain(queued))
    }

    pub(super) const fn applied(&self) -> EntryId {
        self.applied
    }
}

/// Returns the first entry that the next batch must not contain, unless `boundary` ends the batch first. An
/// entry is excluded if it needs a background thread, if it follows a request for a snapshot, or if the
/// remaining cost budget `left` is zero. Subtracts the cost of each included entry from `left`.
///
/// All estimates use the state before the batch. But each read of an entry can also visit all that the earlier
/// entries write. So the batch ends before this work could exceed [`HIDDEN_COST`].
fn first_excluded(
    state: &impl StateMachine,
    blocks: &[Block],
    boundary: LogIndex,
    left: &mut u64,
) -> Option<LogIndex> {
    let (mut written, mut hidden) = (0, 0_u64);
    for entry in blocks.iter().flat_map(Block::entries).take_while(|entry| entry.id.index <= boundary) {
        let cost = state.cost(&entry).max(1);
        if cost > 1 {
            hidden = hidden.saturating_add(cost.saturating_mul(written));
        }
        if *left == 0 || cost >= LONG_COST || hidden > HIDDEN_COST {
            return Some(entry.id.index);
        }
        written += cost + (entry.payload.len() / BYTES_PER_COST) as u64;
        *left = left.saturating_sub(cost);
        if entry.kind == EntryKind::SnapshotRequest {
            return Some(entry.id.index.next());
        }
    }
    None
}

const fn check_count(id: EntryId, expected: usize, found: usize) -> Result<(), Halt> {
    if found == expected { Ok(()) } else { Err(Halt::RepliesMiscounted { id, found, expected }) }
}

/// The size of the entries in bytes. The size decides when a snapshot is due, so it must be equal on all
/// nodes. It therefore excludes block headers: nodes can group the same entries into different blocks.
fn payload_bytes(blocks: &[Block]) -> u64 {
    blocks.iter().map(|block| (block.table().len() + block.payload().len()) as u64).sum()
}

/// Splits blocks into the entries through `boundary` and those after it.
fn split(blocks: Blocks, boundary: LogIndex) -> (Blocks, Blocks) {
    let (mut now, mut later) = (Blocks::new(), Blocks::new());
    for block in blocks {
        if block.last_index() <= boundary {
            now.push(block);
        } else if block.first_index() > boundary {
            later.push(block);
        } else {
            now.push(block.slice(block.first_index(), boundary));
            later.push(block.slice(boundary.next(), block.last_index()));
        }
    }
    (now, later)
}
