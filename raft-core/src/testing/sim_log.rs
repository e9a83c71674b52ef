//! A simulated log store in memory.
//!
//! Submitted writes and reads are queued until the simulator completes them, singly or in batches. On a crash, the
//! simulator chooses which pending writes survive, and the store is reopened from the resulting [`LogImage`].

mod image;
#[cfg(test)]
mod tests;

pub use image::{LogImage, Part};

use std::collections::vec_deque::{Iter, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::storage::{LogEvent, LogStore, ReadRequest, Recovered, Sink, StoreError, Write};
use crate::testing::dice::{draw, draw_below};
use crate::testing::fuse::Fuse;
use crate::types::{EntryId, LogIndex, WriteId};

/// A handle to a simulated log. Clones share the log.
#[derive(Clone)]
pub struct SimLog {
    state: Arc<Mutex<State>>,
}

struct State {
    durable: LogImage,
    writes: VecDeque<Write>,
    reads: VecDeque<ReadRequest>,
    /// Whether the disk has failed. No write becomes durable after that, and the store ignores new writes.
    poisoned: bool,
    /// Whether the disk is full. A full disk blocks every write that changes more than the hard state.
    full: bool,
    sink: Sink<LogEvent>,
    fuse: Fuse,
}

/// Which pending writes survive a crash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Survivors {
    /// The number of complete writes that survive, oldest first.
    pub writes: usize,
    /// The part of the next write that survives.
    pub part: Part,
}

impl Survivors {
    /// Chooses the survivors of `pending` writes at random. `seed` determines the choice.
    #[must_use]
    pub const fn choose(pending: usize, seed: u64) -> Self {
        let writes = draw_below(seed, 4, 0, pending as u64 + 1) as usize;
        let part = match draw(seed, 4, 1) % 4 {
            0 => Part::Nothing,
            1 => Part::HardState,
            _ => Part::Entries((draw(seed, 4, 2) % 8) as usize),
        };
        Self { writes, part }
    }
}

impl SimLog {
    /// Opens a store on `image`. The store has no thread: its methods call `sink` directly with each event.
    #[must_use]
    pub fn open(image: LogImage, sink: Sink<LogEvent>) -> (Self, Recovered) {
        let recovered = image.recovered();
        let (writes, reads, fuse) = (VecDeque::new(), VecDeque::new(), Fuse::default());
        let state = State { durable: image, writes, reads, poisoned: false, full: false, sink, fuse };
        (Self { state: Arc::new(Mutex::new(state)) }, recovered)
    }

    /// Attaches `fuse`, the node's countdown to a simulated power failure. Once it runs out, the log ignores all
    /// requests.
    pub(super) fn share_fuse(&self, fuse: &Fuse) {
        self.state.lock().fuse = fuse.clone();
    }

    /// The number of writes that are not durable.
    #[must_use]
    pub fn pending_writes(&self) -> usize {
        self.state.lock().writes.len()
    }

    /// The number of pending reads.
    #[must_use]
    pub fn pending_reads(&self) -> usize {
        self.state.lock().reads.len()
    }

    /// Makes up to `count` writes durable, oldest first. Emits a single `Durable` event for the newest of
    /// them, and returns that write's id. On a full disk, stops before the first write that needs space.
    pub fn complete_writes(&self, count: usize) -> Option<WriteId> {
        let state = self.state.lock();
        let needs_space = |write: &Write| {
            Write { id: write.id, hard_state: write.hard_state, ..Write::default() } != *write
        };
        let can_complete = |write: &&Write| !(state.poisoned || (state.full && needs_space(write)));
        let newest = state.writes.iter().take(count).take_while(can_complete).last()?.id;
        drop(state);
        self.report(LogEvent::Durable(newest));
        Some(newest)
    }

    /// Reports an event to the node. For a `Durable` event, first applies the completed writes to the durable
    /// log.
    pub(in crate::testing) fn report(&self, event: LogEvent) {
        let mut guard = self.state.lock();
        let State { writes, durable, sink, .. } = &mut *guard;
        if let LogEvent::Durable(id) = event {
            while let Some(write) = writes.pop_front_if(|write| write.id <= id) {
                durable.apply(&write);
            }
        }
        let sink = sink.clone();
        drop(guard);
        sink(event);
    }

    /// Answers the oldest read. Returns `false` if no read is waiting.
    pub fn answer_read(&self) -> bool {
        let mut state = self.state.lock();
        let Some(request) = state.reads.pop_front() else { return false };
        let answer = state.durable.read(&request);
        drop(state);
        self.report(LogEvent::Read { id: request.id, answer });
        true
    }

    /// Removes and returns all waiting reads. The caller must answer these reads.
    pub(in crate::testing) fn take_reads(&self) -> VecDeque<ReadRequest> {
        std::mem::take(&mut self.state.lock().reads)
    }

    /// Completes all writes, and then answers all reads.
    pub fn run(&self) {
        self.complete_writes(usize::MAX);
        while self.answer_read() {}
    }

    /// Injects a disk failure. The log reports the failure once and continues to serve reads.
    pub fn fail(&self, reason: StoreError) {
        let was_poisoned = std::mem::replace(&mut self.state.lock().poisoned, true);
        if !was_poisoned {
            self.report(LogEvent::Failed(reason));
        }
    }

    /// Sets whether the disk is full. The log reports each change.
    pub fn set_full(&self, full: bool) {
        let was_full = std::mem::replace(&mut self.state.lock().full, full);
        if was_full != full {
            self.report(LogEvent::Full(full));
        }
    }

    /// Whether the disk is full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.state.lock().full
    }

    /// Crashes the store and returns the surviving log. The store is unusable afterwards.
    #[must_use]
    pub fn crash(&self, survivors: Survivors) -> LogImage {
        let mut state = self.state.lock();
        state.poisoned = true;
        state.reads.clear();
        let mut image = state.durable.clone();
        let mut writes = std::mem::take(&mut state.writes).into_iter();
        writes.by_ref().take(survivors.writes).for_each(|write| image.apply(&write));
        if let Some(next) = writes.next() {
            image.apply_part(&next, survivors.part);
        }
        image
    }

    /// Mirrors a real store's crash: crashes this store so that the same writes survive, and returns the resulting log.
    /// `found` is what the real store recovered, and `snapshot_last` is the newest snapshot's last entry. If `found` violates the
    /// [`LogStore`] contract, only the durable writes survive.
    ///
    /// The store is unusable afterwards.
    pub(in crate::testing) fn crash_to_match(&self, found: &Recovered, snapshot_last: EntryId) -> LogImage {
        let writes = self.state.lock().writes.clone();
        let durable = self.crash(Survivors::default());
        let recovered = durable.crash_outcomes(&writes).find_map(|mut log| {
            log.start_after(snapshot_last);
            log.matches_recovered(found).then_some(log)
        });
        recovered.unwrap_or(durable)
    }

    /// Calls `f` with the pending writes whose id is greater than `after`, oldest first.
    pub(super) fn with_writes_after<T>(&self, after: WriteId, f: impl FnOnce(Iter<'_, Write>) -> T) -> T {
        let writes = &self.state.lock().writes;
        f(writes.range(writes.partition_point(|write| write.id <= after)..))
    }

    /// Calls `f` with the durable log.
    pub fn with_durable<T>(&self, f: impl FnOnce(&LogImage) -> T) -> T {
        f(&self.state.lock().durable)
    }

    /// Corrupts a durable entry. See [`LogImage::damage`].
    pub fn damage(&self, index: LogIndex) -> bool {
        self.state.lock().durable.damage(index)
    }
}

impl LogStore for SimLog {
    fn submit(&mut self, write: Write) {
        let mut state = self.state.lock();
        if state.fuse.try_consume() && !state.poisoned {
            state.writes.push_back(write);
        }
    }

    fn read(&mut self, request: ReadRequest) {
        let mut state = self.state.lock();
        if state.fuse.try_consume() {
            state.reads.push_back(request);
        }
    }

    fn compact(&mut self, through: LogIndex) {
        let mut state = self.state.lock();
        if state.fuse.try_consume() {
            state.durable.compact(through);
        }
    }
}
