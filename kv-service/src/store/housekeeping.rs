//! Memory housekeeping for the store: preloading a snapshot, freeing compacted history, and defragmenting. None of it
//! changes the replicated state.

use std::io::Read;
use std::sync::Arc;

use raft_core::state_machine::ApplyError;

use super::footprint::ThrottledReader;
use super::keys::{Keep, Relocation};
use super::{Activity, Loaded, State, Store, cost};

/// A snapshot that was decoded at startup, before the store was created.
#[derive(Clone, Debug)]
pub(crate) struct Preloaded(pub(super) Box<State>);

impl Preloaded {
    /// Returns `None` if the snapshot is invalid, leaving the normal restore path to report the error.
    pub(crate) fn read(reader: &mut dyn Read, activity: &Arc<Activity>) -> Option<Self> {
        read_state(reader, activity).ok().map(Box::new).map(Self)
    }
}

/// Reads a snapshot of any format, and pauses while the node is out of memory.
pub(super) fn read_state(reader: &mut dyn Read, activity: &Activity) -> Result<State, ApplyError> {
    let mut reader = ThrottledReader::new(reader, &activity.memory);
    Ok(Loaded::read(&mut reader, Keep::Everything)?.store.state)
}

impl Store {
    /// Makes the next restore use `preloaded` instead of decoding its input. Both must come from the same snapshot.
    pub(crate) fn with_preloaded(self, preloaded: Option<Preloaded>) -> Self {
        Self { preloaded, ..self }
    }

    /// Drops the history. Call this only on a clone of the store, which would otherwise keep old changes in memory
    /// after the original has compacted them.
    pub(crate) fn forget_history(&mut self) {
        self.state.skip_to(self.state.keys.revision());
    }

    /// The part of the history that a compaction at the revision after the oldest would free, in bytes.
    pub(crate) fn oldest_revision_bytes(&self) -> u64 {
        self.state.keys.oldest_revision_bytes()
    }

    /// Frees a batch of compacted changes. Returns whether any remain.
    pub(crate) fn release_compacted(&mut self) -> bool {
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

    pub(crate) fn plan_relocation(&self) -> Relocation {
        self.state.keys.plan_relocation()
    }

    pub(crate) fn relocate(&mut self, plan: &mut Relocation) -> u64 {
        self.backlog.notify_outdated();
        self.state.keys.relocate(plan)
    }
}
