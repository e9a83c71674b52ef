//! The log and the state machine for openraft, both in memory.

use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, RwLock};

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{EntryPayload, LogState, RaftLogReader, RaftSnapshotBuilder};

use super::Types;
use crate::workload::{LOG_CAPACITY, Tally};

struct Contents {
    vote: Option<VoteOf<Types>>,
    /// Indexed by log index.
    entries: Vec<EntryOf<Types>>,
}

/// An in-memory log that reports writes as durable immediately. It needs a lock because several tasks read it.
#[derive(Clone)]
pub(super) struct MemoryLog(Arc<RwLock<Contents>>);

impl MemoryLog {
    pub(super) fn new() -> Self {
        Self(Arc::new(RwLock::new(Contents { vote: None, entries: Vec::with_capacity(LOG_CAPACITY) })))
    }
}

impl RaftLogReader<Types> for MemoryLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        let log = self.0.read().expect("no task panics");
        let length = log.entries.len();
        let end = match range.end_bound() {
            Bound::Included(&index) => length.min(index as usize + 1),
            Bound::Excluded(&index) => length.min(index as usize),
            Bound::Unbounded => length,
        };
        let from = match range.start_bound() {
            Bound::Included(&index) => end.min(index as usize),
            Bound::Excluded(&index) => end.min(index as usize + 1),
            Bound::Unbounded => 0,
        };
        Ok(log.entries[from..end].to_vec())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.0.read().expect("no task panics").vote)
    }
}

impl RaftLogStorage<Types> for MemoryLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let last_log_id = self.0.read().expect("no task panics").entries.last().map(|entry| entry.log_id);
        Ok(LogState { last_purged_log_id: None, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.0.write().expect("no task panics").vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
    {
        self.0.write().expect("no task panics").entries.extend(entries);
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, _last: Option<LogIdOf<Types>>) -> io::Result<()> {
        unreachable!("the benchmark has no failures")
    }

    async fn purge(&mut self, _through: LogIdOf<Types>) -> io::Result<()> {
        unreachable!("snapshots are off")
    }
}

pub(super) struct Machine {
    tally: Tally,
    /// A copy of `tally`, updated after each batch, for the final verification.
    published: Arc<Mutex<Tally>>,
    applied: Option<LogIdOf<Types>>,
    membership: StoredMembershipOf<Types>,
}

impl Machine {
    pub(super) fn new(published: Arc<Mutex<Tally>>) -> Self {
        Self { tally: Tally::default(), published, applied: None, membership: Default::default() }
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = ();
    type SnapshotBuilder = NoSnapshots;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, caller)) = entries.try_next().await? {
            self.applied = Some(entry.log_id);
            let reply = match entry.payload {
                EntryPayload::Normal(command) => self.tally.apply(&command.0),
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembershipOf::<Types>::new(self.applied, membership);
                    0
                }
                EntryPayload::Blank => 0,
            };
            if let Some(caller) = caller {
                caller.send(reply);
            }
        }
        *self.published.lock().expect("no task panics") = self.tally;
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> NoSnapshots {
        NoSnapshots
    }

    async fn install_snapshot(&mut self, _meta: &SnapshotMetaOf<Types>, _snapshot: ()) -> io::Result<()> {
        unreachable!("snapshots are off")
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, ()>>> {
        Ok(None)
    }
}

pub(super) struct NoSnapshots;

impl RaftSnapshotBuilder<Types> for NoSnapshots {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, ()>> {
        unreachable!("snapshots are off")
    }
}
