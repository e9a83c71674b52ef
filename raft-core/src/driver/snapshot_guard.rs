//! Lets the application keep a snapshot from peers, because only it can know that the state inside is wrong.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::Driver;
use crate::snapshot::{ChunkSource, SnapshotInfo};
use crate::state_machine::StateMachine;
use crate::storage::SnapshotStore;
use crate::types::LogIndex;

/// Returns whether peers may receive the snapshot that ends at the given index. It must be fast.
pub type SnapshotGuard = Arc<dyn Fn(LogIndex) -> bool + Send + Sync>;

struct GuardedSource {
    source: Box<dyn ChunkSource>,
    last: LogIndex,
    guard: SnapshotGuard,
}

impl ChunkSource for GuardedSource {
    fn read_chunk(&mut self, number: u64) -> io::Result<Bytes> {
        if !(self.guard)(self.last) {
            return Err(io::Error::other("the application withholds this snapshot"));
        }
        self.source.read_chunk(number)
    }
}

impl<L, T, S: SnapshotStore, M: StateMachine> Driver<L, T, S, M> {
    /// Asks `guard` before each offer of a snapshot, and before each chunk. A refusal counts as a failed transfer, so the
    /// peer waits for a later attempt or for another leader.
    pub fn guard_snapshots(&mut self, guard: SnapshotGuard) {
        self.observers.snapshot_guard = Some(guard);
    }

    /// The newest snapshot, if a peer may receive it.
    pub(super) fn snapshot_for_peer(&self) -> Option<(SnapshotInfo, Box<dyn ChunkSource>)> {
        let (info, source) = self.snapshots.source()?;
        let source = self.snapshot_unreadable.observe(source);
        let Some(guard) = self.observers.snapshot_guard.clone() else { return Some((info, source)) };
        let last = info.meta.last.index;
        guard(last).then(|| (info, Box::new(GuardedSource { source, last, guard }) as _))
    }
}
