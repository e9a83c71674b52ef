//! Queues a node's pending reads, and serves a bounded number in each *turn* (iteration) of the event loop.
//!
//! Deferring a read to a later turn preserves its consistency, because the applied state only advances.

use std::collections::VecDeque;
use std::time::Duration;

use foldhash::HashMap;

use super::Clock;
use super::requests::{ReadAheadDone, ReadDone};
use crate::block::Block;
use crate::driver::Driver;
use crate::error::ReadError;
use crate::raft::input::Ticket;
use crate::state_machine::StateMachine;
use crate::storage::{LogStore, SnapshotStore};
use crate::transport::Transport;

/// Per-turn limits on the time spent and the reads served, for each queue.
const TIME_PER_TURN: Duration = Duration::from_millis(2);
const READS_PER_TURN: usize = 4096;

/// The queue length at which new reads are rejected.
const MAX_READY: usize = 1 << 16;

pub(super) enum ReadCallback<M> {
    /// An ordinary read, which receives the applied state.
    Applied(ReadDone<M>),
    /// A `NodeHandle::read_ahead` request, which also receives the committed entries that are not applied yet.
    Ahead(ReadAheadDone<M>),
}

impl<M> ReadCallback<M> {
    pub(super) fn fail(self, error: ReadError) {
        match self {
            Self::Applied(done) => done(Err(error)),
            Self::Ahead(done) => done(Err(error)),
        }
    }
}

pub(super) struct Reads<M> {
    /// Reads waiting for the driver to confirm them.
    unconfirmed: HashMap<Ticket, ReadCallback<M>>,
    /// Reads that can be served as soon as the state is available.
    ready: VecDeque<ReadDone<M>>,
    ready_ahead: VecDeque<ReadAheadDone<M>>,
    failed: VecDeque<(ReadCallback<M>, ReadError)>,
}

impl<M: StateMachine> Reads<M> {
    pub(super) fn new() -> Self {
        Self {
            unconfirmed: HashMap::default(),
            ready: VecDeque::new(),
            ready_ahead: VecDeque::new(),
            failed: VecDeque::new(),
        }
    }

    /// Rejects a new read if too many are already queued.
    pub(super) fn admit(&self, callback: &ReadCallback<M>) -> Result<(), ReadError> {
        let ready = match callback {
            ReadCallback::Applied(_) => self.ready.len(),
            ReadCallback::Ahead(_) => self.ready_ahead.len(),
        };
        let waiting = ready + self.failed.len();
        if waiting < MAX_READY { Ok(()) } else { Err(ReadError::Busy { waiting }) }
    }

    pub(super) fn push_unconfirmed(&mut self, ticket: Ticket, callback: ReadCallback<M>) {
        self.unconfirmed.insert(ticket, callback);
    }

    pub(super) fn push_ready(&mut self, callback: ReadCallback<M>) {
        match callback {
            ReadCallback::Applied(done) => self.ready.push_back(done),
            ReadCallback::Ahead(done) => self.ready_ahead.push_back(done),
        }
    }

    /// Moves a read to the ready or failed queue, according to the driver's result.
    pub(super) fn resolve(&mut self, ticket: Ticket, result: Result<(), ReadError>) {
        let Some(callback) = self.unconfirmed.remove(&ticket) else { return };
        match result {
            Ok(()) => self.push_ready(callback),
            Err(error) => self.failed.push_back((callback, error)),
        }
    }

    /// Serves reads up to the per-turn limits. Returns whether more are ready.
    pub(super) fn serve(
        &mut self,
        driver: &Driver<impl LogStore, impl Transport, impl SnapshotStore, M>,
        clock: Clock,
    ) -> bool {
        let mut has_more = drain_bounded(&mut self.failed, clock, |(callback, error)| callback.fail(error));
        let Some(state) = driver.state() else { return has_more };
        if !self.ready_ahead.is_empty()
            && let Some(unapplied) = driver.unapplied()
        {
            let unapplied: Vec<Block> = unapplied.cloned().collect();
            has_more |= drain_bounded(&mut self.ready_ahead, clock, |done| done(Ok((state, &unapplied))));
        }
        has_more | drain_bounded(&mut self.ready, clock, |done| done(Ok((state, driver.applied()))))
    }

    /// Fails all reads, because the node has stopped.
    pub(super) fn fail_all(&mut self) {
        self.failed.drain(..).for_each(|(callback, error)| callback.fail(error));
        self.unconfirmed.drain().for_each(|(_, callback)| callback.fail(ReadError::Stopped));
        self.ready.drain(..).for_each(|done| done(Err(ReadError::Stopped)));
        self.ready_ahead.drain(..).for_each(|done| done(Err(ReadError::Stopped)));
    }
}

/// Passes queued items to `serve`, up to the per-turn limits. Returns whether any remain.
fn drain_bounded<T>(queue: &mut VecDeque<T>, clock: Clock, mut serve: impl FnMut(T)) -> bool {
    if queue.is_empty() {
        return false;
    }
    let deadline = clock.now() + TIME_PER_TURN;
    for item in std::iter::from_fn(|| queue.pop_front()).take(READS_PER_TURN) {
        serve(item);
        if clock.now() >= deadline {
            break;
        }
    }
    !queue.is_empty()
}
