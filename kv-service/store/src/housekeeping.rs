//! Memory housekeeping for the store: preloading a snapshot, freeing compacted history, and defragmenting. None of it
//! changes the replicated state.

use std::io::Read;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use raft_core::state_machine::ApplyError;

use super::keys::{Keep, Relocation};
use super::memory::ThrottledReader;
use super::{Activity, Loaded, State, Store, cost};

/// A snapshot that was decoded before the store restores it: at startup, or while it arrived.
#[derive(Clone, Debug)]
pub struct Preloaded(pub(super) Box<State>);

impl Preloaded {
    /// Returns `None` if the snapshot is invalid, leaving the normal restore path to report the error.
    pub fn read(reader: &mut dyn Read, activity: &Arc<Activity>) -> Option<Self> {
        read_state(reader, activity).ok().map(Box::new).map(Self)
    }

    /// Like [`read`](Self::read), but does not pause while the node is out of memory.
    pub fn read_without_waiting(reader: &mut dyn Read) -> Option<Self> {
        Some(Self(Box::new(Loaded::read(reader, Keep::Everything).ok()?.store.state)))
    }
}

/// The right to take a [`Preloaded`] state from the thread that loads it. That thread also frees an unclaimed state.
#[derive(Debug)]
pub struct Claim(Sender<Sender<Preloaded>>);

/// The loading thread's end of a [`Claim`].
pub struct Offer(Receiver<Sender<Preloaded>>);

impl Claim {
    pub fn new() -> (Offer, Self) {
        let (sender, receiver) = channel();
        (Offer(receiver), Self(sender))
    }

    /// Waits for the load to end. Returns `None` if it has failed, or its state is gone.
    pub(super) fn take(self) -> Option<Preloaded> {
        let (sender, receiver) = channel();
        self.0.send(sender).ok()?;
        drop(self);
        receiver.recv().ok()
    }
}

impl Offer {
    /// Keeps `state` until it is claimed, the claim is dropped, or `limit` has passed.
    pub fn hold(self, state: Preloaded, limit: Duration) {
        if let Ok(claimant) = self.0.recv_timeout(limit) {
            drop(claimant.send(state));
        }
    }
}

/// Reads a snapshot of any format, and pauses while the node is out of memory.
pub(super) fn read_state(reader: &mut dyn Read, activity: &Activity) -> Result<State, ApplyError> {
    let mut reader = ThrottledReader::new(reader, &activity.memory);
    Ok(Loaded::read(&mut reader, Keep::Everything)?.store.state)
}

impl Store {
    /// Makes the next restore use `preloaded` instead of decoding its input. Both must come from the same snapshot.
    pub fn with_preloaded(self, preloaded: Option<Preloaded>) -> Self {
        Self { preloaded, ..self }
    }

    /// Drops the history. Call this only on a clone of the store, which would otherwise keep old changes in memory
    /// after the original has compacted them.
    pub fn forget_history(&mut self) {
        self.state.skip_to(self.state.keys.revision());
    }

    /// The part of the history that a compaction at the revision after the oldest would free, in bytes.
    pub fn oldest_revision_bytes(&self) -> u64 {
        self.state.keys.oldest_revision_bytes()
    }

    /// Frees a batch of compacted changes. Returns whether any remain.
    pub fn release_compacted(&mut self) -> bool {
        if self.state.keys.count_compacted() > 0 {
            self.release(cost::INLINE_RELEASE_BATCH);
            self.backlog.notify_outdated();
        }
        self.state.keys.count_compacted() > 0
    }

    pub(super) fn release(&mut self, max: usize) {
        let Activity { copies, memory, .. } = &*self.state.activity;
        let freed = self.state.keys.release(max, copies.revisions());
        copies.add_freed(freed, self.state.keys.footprint().history);
        memory.publish(&self.state.keys);
    }

    pub fn plan_relocation(&self) -> Relocation {
        self.state.keys.plan_relocation()
    }

    pub fn relocate(&mut self, plan: &mut Relocation) -> u64 {
        self.backlog.notify_outdated();
        self.state.keys.relocate(plan)
    }
}
