//! The replicated state machine: an in-memory key-value store with multi-version concurrency control (MVCC).
//!
//! # MVCC by example
//!
//! A write never changes a value in place. It creates a new *version* of the key, whose `mod_revision` is the store's next
//! *revision*. An empty store is at revision 1, and each command that changes keys adds 1, however many keys it changes.
//! A delete creates a *tombstone*, a version without a value.
//!
//! ```text
//! revision   command     key a   key b       a read at this revision sees
//!    2       put a=x     x                   a=x
//!    3       put b=y             y           a=x b=y
//!    4       put a=z     z                   a=z b=y
//!    5       delete b            tombstone   a=z
//! ```
//! One B+ tree holds the current versions (`a=z`), and another the tombstones (`b`). The *history* lists the four changes
//! in order, each with the version that it replaced.
//!
//! * A **read** of the current state needs only the first tree. A read of `b` at revision 3 finds the tombstone, follows the
//!   key's history back to its first change after 3, which is the delete, and returns the version that it replaced: `y`.
//! * A **watch** reads the history forwards. From revision 4, it reports `put a=z` and then `delete b`.
//! * A **compaction** at revision 4 discards changes 2 and 3, so reads and watches at those revisions fail as "compacted".
//!   A read at 4 still sees `b=y`, which change 5 holds. That value and the tombstone are freed after a compaction beyond 5.
//!   (`keys/compaction.rs` explains how watches differ after automatic compactions and in cluster version 1.)
//!
//! Commands apply one at a time, so writes never conflict. The trees and the history are copy-on-write: a snapshot or a
//! large read clones the store in constant time and runs on another thread.
//!
//! # Replication
//!
//! * **Sessions.** A command with a session tag is applied once. Duplicates in the log get the first reply. `[Ongaro §6.3]`
//! * **Cluster time** is the greatest timestamp of all applied entries, so it never decreases.
//! * **State hash.** Each change updates the hash in constant time, and the store saves it at every multiple of
//!   [`CHECKPOINT_INTERVAL`]. Two nodes with different hashes at the same log index have diverged.
//!
//! Invariant (deterministic): the state, the replies and the snapshots depend only on the entries, not on how they were
//! batched. The one exception is that a reply may omit large results if no client is waiting for it.
//!
//! Invariant (memory of its own): the store copies all data that it keeps, so the node can always free a log block.
//!
//! An entry without a valid command changes nothing and gets the reply [`Outcome::Malformed`]. An unknown version, kind or
//! flag stops the node instead, because skipping an entry that newer binaries apply would make the nodes diverge.

#![expect(
    missing_docs,
    clippy::missing_errors_doc,
    reason = "most items are public only for the server, and have comments only where a name says too little"
)]

mod access;
mod activity;
mod alarm_command;
mod alarms;
mod any_format;
mod backlog;
pub mod bcrypt;
mod browsing;
mod builder;
mod content;
mod cost;
mod deferral;
mod entry;
pub mod export;
mod forecast;
pub mod format_0;
#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod fuzz;
mod hash;
mod housekeeping;
pub mod journal;
mod keys;
mod lease_owners;
mod loaded;
mod memory;
mod new_cluster;
mod pinned_memory;
mod query;
mod record;
pub mod revision_clock;
mod role_gauges;
mod sessions;
mod snapshot;
mod stamp_records;
mod stamps;
mod state;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod token;
mod transaction;
pub mod wall_clock;
mod watch;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kv_client::command::{Command, CommandError, KeyValue, Outcome, Transaction};
use raft_core::block::{Block, EntryRef};
use raft_core::configuration::Configuration;
use raft_core::snapshot::SnapshotView;
use raft_core::state_machine::{ApplyError, StateMachine};
use raft_core::types::{EntryId, LogIndex};

pub use access::{Access, Rights, SavedAccess, SharedAccess};
pub use activity::Activity;
pub use alarm_command::AlarmCommand;
pub use alarms::{Alarm, AlarmKind, SharedAlarms};
pub use backlog::{Backlog, Removed};
pub use browsing::View;
pub use builder::Builder;
use content::{Content, changes_to_release, compacts, key_of_put, parse};
pub use entry::{
    Entry, MAX_HEADER_BYTES, VERSION_2, VERSION_3, VERSION_5, VERSION_6, VERSION_7, VERSION_8, encode_header,
    non_transaction_command, set_stamped, set_tag, tag_of, timestamps_of, trigger_of,
};
pub use forecast::{HistoryGrowth, Purpose, RoleGrowth};
pub use housekeeping::{Claim, Offer, Preloaded};
pub use keys::prefetch::prefetch_values;
pub use keys::{ChangeFilter, Changes, KEY_OVERHEAD_BYTES, Keep, Level, LevelEntry, Relocation, Revision};
pub use keys::{Footprint, Lease, LeaseList};
use keys::{Version, prefetch};
pub use loaded::{Loaded, Summary};
pub use memory::AwaitedResult;
pub use pinned_memory::{Copies, CopyGuard};
pub use query::{Found, Page};
pub use query::{QUICK_KEYS, Sorted};
pub use record::SNAPSHOT_FORMAT;
pub use role_gauges::RoleGauge;
pub use sessions::MAX_SESSIONS;
pub use snapshot::RestoreError;
pub use stamps::Stamps;
use state::State;
pub use transaction::MAX_UNPAGED_BYTES;
use transaction::{LongResults, Rules};
pub use watch::{Changed, Position};
pub use watch::{Encoded, Events, Feed};

/// The store saves its state hash at every log index that is a multiple of this interval.
pub const CHECKPOINT_INTERVAL: u64 = 256;

/// The maximum number of saved state hashes. The oldest is discarded first.
pub const CHECKPOINTS_KEPT: usize = 64;

/// The minimum jump in revision and log index when a new cluster starts from existing data.
pub const MIN_BUMP: u64 = 1_000_000_000;

/// The highest revision or log index that a restore or a recovery accepts. Clients store these numbers as `i64`.
pub const MAX_REVISION_OR_INDEX: u64 = 1 << 62;

/// The result of applying one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The outcome of the command. Entries without a command have the outcome [`Outcome::Done`].
    pub outcome: Outcome,
    /// The encoded results of a transaction, which
    /// [`TransactionResult`](kv_client::command::TransactionResult) decodes.
    pub results: Bytes,
    /// The revision of the store after the entry. If the entry duplicates an earlier request, this
    /// is the revision after the original request.
    pub revision: u64,
}

/// The state hash after one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The index of the entry.
    pub index: LogIndex,
    /// The hash, which is displayed as 32 hex digits.
    pub hash: u128,
}

/// Statistics of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stats {
    /// The index of the last applied entry.
    pub applied_index: LogIndex,
    /// The current revision of the store.
    pub revision: u64,
    /// The oldest revision that can be read.
    pub oldest_revision: u64,
    /// The number of keys that exist now.
    pub keys: u64,
    /// The size of all keys and values in bytes.
    pub bytes: u64,
    /// The estimated memory that the readable history uses, in bytes.
    pub history_bytes: u64,
    /// The estimated memory that compacted revisions still use, in bytes. The store frees a part of
    /// this memory after each batch of entries.
    pub compacted_bytes: u64,
    /// The number of leases.
    pub leases: u64,
    /// The number of open sessions.
    pub sessions: u64,
    /// The cluster time in microseconds.
    pub cluster_time_micros: u64,
}

/// Why the store cannot apply an entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The index of the entry does not follow the index of the last applied entry.
    #[error(
        "cannot apply entry {found} after entry {applied} (expected entry {}): this is a bug in the caller of \
         the store",
        applied.next()
    )]
    OutOfOrder {
        /// The index of the last applied entry.
        applied: LogIndex,
        /// The index of the entry that the caller passed.
        found: LogIndex,
    },
    /// The entry contains a version, kind or flag that this binary does not know.
    #[error("cannot apply entry {index}: {source}; this node cannot continue without applying the entry")]
    NewerCommand {
        /// The index of the entry.
        index: LogIndex,
        /// The part of the entry that this binary does not know.
        source: CommandError,
    },
}

/// The state machine of the key-value store. See the module documentation. A clone takes constant time.
#[derive(Clone, Debug, Default)]
pub struct Store {
    state: State,
    checkpoints: Arc<VecDeque<Checkpoint>>,
    /// The store publishes its users and roles here, so that the service can check permissions
    /// without reading the store.
    shared_access: SharedAccess,
    backlog: Backlog,
    alarms: SharedAlarms,
    journal: Option<journal::Journal>,
    preloaded: Option<Preloaded>,
}

impl Store {
    /// Creates an empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty store that publishes its users and roles in `shared`.
    #[must_use]
    pub fn sharing(shared: SharedAccess) -> Self {
        Self { shared_access: shared, ..Self::default() }
    }

    fn with_state(state: State) -> Self {
        let store = Self { state, ..Self::default() };
        store.shared_access.set(store.state.applied, &store.state.access);
        store.alarms.set(&store.state.alarms);
        store
    }

    /// Makes the store keep compacted changes in `backlog` until they have been matched against the watches.
    pub fn with_backlog(self, backlog: Backlog) -> Self {
        Self { backlog, ..self }
    }

    /// Makes the store publish its alarms in `alarms`.
    pub fn with_alarms(self, alarms: SharedAlarms) -> Self {
        Self { alarms, ..self }
    }

    /// Makes the store count its operations in `activity`.
    pub fn with_activity(mut self, activity: Arc<Activity>) -> Self {
        self.state.activity = activity;
        self
    }

    /// Returns a copy that can apply entries without affecting the node.
    pub fn detached(&self) -> Self {
        Self::with_state(self.state.clone()).with_activity(Arc::default())
    }

    /// Accounts for the memory that this clone pins, until the guard is dropped.
    pub fn register_copy(&self) -> CopyGuard {
        self.state.activity.copies.register(self.state.keys.revisions_in_memory(), self.state.keys.memory())
    }

    pub const fn cluster_version(&self) -> u32 {
        self.state.cluster_version
    }

    /// The users and roles.
    #[must_use]
    pub fn access(&self) -> &Access {
        &self.state.access
    }

    /// The users and roles that authorize reads. After a restart, they can be newer than the applied state.
    pub fn access_for_reads(&self) -> &Arc<Access> {
        let newest = self.shared_access.newer_than(self.state.applied).unwrap_or(&self.state.access);
        self.shared_access.in_force(newest)
    }

    /// The statistics of the store, in constant time.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.state.stats()
    }

    /// Returns the lowest revision to which the history can be compacted so that at most
    /// `history_bytes` bytes remain. Takes O(log n) for a history of n revisions.
    ///
    /// Since cluster version 2, compacting at a revision keeps that revision's changes. If the newest revision alone
    /// exceeds the limit, the result is therefore the newest revision plus 1. Only the leader's automatic compaction
    /// may use that target.
    #[must_use]
    pub fn oldest_revision_within(&self, history_bytes: u64) -> u64 {
        self.state.keys.oldest_revision_within(history_bytes)
            + u64::from(self.state.cluster_version >= VERSION_2)
    }

    /// The current state hash, in constant time.
    #[must_use]
    pub fn checkpoint(&self) -> Checkpoint {
        Checkpoint { index: self.state.applied, hash: self.state.hash() }
    }

    /// Returns the hash of all keys at a readable revision, or at the newest revision if `revision`
    /// is 0. The time is constant for the newest revision, and O(n) for a store with n keys
    /// otherwise.
    #[must_use]
    pub fn hash_at(&self, revision: u64) -> u128 {
        self.state.keys.sum_at(revision).get()
    }

    /// Returns the saved state hashes in log index order. Restoring a snapshot clears them.
    pub fn checkpoints(&self) -> impl ExactSizeIterator<Item = Checkpoint> {
        self.checkpoints.iter().copied()
    }

    /// All leases, in ascending order of their ids.
    pub fn leases(&self) -> impl Iterator<Item = Lease> {
        self.state.keys.leases.iter()
    }

    /// The leases whose ids are at least `from`, in ascending order.
    pub fn leases_from(&self, from: u64) -> impl Iterator<Item = Lease> {
        self.state.keys.leases.iter_from(from)
    }

    /// The number of lease changes since the store was created or restored.
    pub const fn lease_change_count(&self) -> u64 {
        self.state.keys.leases.change_count()
    }

    /// Returns the id of the lease affected by change `number`. Only recent changes are retained.
    pub fn changed_lease(&self, number: u64) -> Option<u64> {
        self.state.keys.leases.journal_entry(number)
    }

    /// Returns the list of all leases, in constant time.
    #[must_use]
    pub fn lease_list(&self) -> LeaseList {
        self.state.keys.leases.list()
    }

    /// Returns the lease with this id.
    #[must_use]
    pub fn lease(&self, id: u64) -> Option<Lease> {
        self.state.keys.leases.get(id)
    }

    /// All keys with their current values, in ascending order.
    pub fn keys(&self) -> impl Iterator<Item = KeyValue<'_>> {
        self.state.keys.current().map(Version::pair)
    }

    /// The keys that belong to a lease, in ascending order.
    pub fn keys_of_lease(&self, lease: u64) -> impl Iterator<Item = &[u8]> {
        self.state.keys.leases.keys_of(lease)
    }

    /// The keys of a lease that are greater than `after`, in ascending order.
    pub fn keys_of_lease_after<'a>(&'a self, lease: u64, after: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        self.state.keys.leases.keys_from(lease, after).skip_while(move |key| *key == after)
    }

    /// The number of keys of a lease, in O(log n).
    pub fn count_keys_of_lease(&self, lease: u64) -> u64 {
        self.state.keys.leases.key_count(lease) as u64
    }

    /// Whether any session has been idle since the cluster time `since`, in microseconds.
    #[must_use]
    pub fn has_idle_session(&self, since: u64) -> bool {
        self.state.sessions.has_idle(since)
    }

    /// Like [`read`](Self::read), but returns `None` if the transaction must visit many keys, or copy
    /// large values. The caller then reads a clone of the store on another thread.
    #[must_use]
    pub fn quick_read(&self, transaction: &Transaction<'_>) -> Option<Applied> {
        cost::is_quick(&self.state.keys, transaction).then(|| self.read(transaction))
    }

    /// Like [`quick_read`](Self::quick_read), but with the much lower key and byte limits of
    /// [`tiny_range`](Self::tiny_range).
    pub fn tiny_read(&self, transaction: &Transaction<'_>) -> Option<Applied> {
        cost::is_tiny(&self.state.keys, transaction).then(|| self.read(transaction))
    }

    /// Runs a read-only transaction, which needs no log entry.
    ///
    /// # Panics
    /// In debug builds, if the transaction can change the store.
    #[must_use]
    pub fn read(&self, transaction: &Transaction<'_>) -> Applied {
        self.read_while(transaction, None, &|| true)
    }

    /// Like [`read`](Self::read), but aborts with a meaningless result when `is_wanted` returns false. If
    /// `unpaged_limit` is set, ranges are not paginated and the results may total up to that many bytes.
    pub fn read_while(
        &self,
        transaction: &Transaction<'_>,
        unpaged_limit: Option<usize>,
        is_wanted: &dyn Fn() -> bool,
    ) -> Applied {
        let rules = Rules {
            is_wanted,
            ..Rules::new(unpaged_limit.map_or(LongResults::Dropped, LongResults::Unpaged))
        };
        debug_assert!(transaction.is_read_only(), "a change needs a log entry");
        let (outcome, results) =
            transaction::run(&mut self.state.keys.clone(), transaction, &rules, &self.state.activity);
        Applied { outcome, results: results.into(), revision: self.state.keys.revision() }
    }

    fn apply_entry(&mut self, id: EntryId, content: &Content<'_>) -> Result<Applied, StoreError> {
        let (applied, index) = (self.state.applied, id.index);
        if index != applied.next() {
            return Err(StoreError::OutOfOrder { applied, found: index });
        }
        let access_revision = self.state.access.revision();
        // The name is looked up first, because the change may remove the user or replace its id.
        let access_change = match content {
            Content::Command(Ok(Entry {
                envelope, command: Command::ChangeAccess { change, .. }, ..
            })) => Some((self.state.access.describe(envelope.user), change)),
            _ => None,
        };
        let before = compacts(content).then(|| self.state.keys.clone());
        let reply = match content {
            Content::Command(parsed) => self
                .state
                .apply_command(id, parsed)
                .map_err(|source| StoreError::NewerCommand { index, source })?,
            Content::AlarmChange(envelope, command) => {
                let reply = self.state.apply_alarm_command(envelope, *command);
                self.alarms.set(&self.state.alarms);
                reply
            }
            Content::Format0(entry) => entry.apply(&mut self.state, id),
            Content::ClusterVersion(version) => {
                self.state.cluster_version = self.state.cluster_version.max(*version);
                self.state.reply(Outcome::Done)
            }
            Content::None => self.state.reply(Outcome::Done),
        };
        if let Some(before) = before {
            self.backlog.compacted(before, &self.state.keys);
        }
        self.state.applied = index;
        if let Some((user, change)) = access_change
            && reply.outcome == Outcome::Done
            && self.shared_access.is_news(index)
        {
            tracing::info!(%user, entry = index.0, "access changed: {change}");
        }
        if self.state.access.revision() != access_revision || self.shared_access.was_saved_at(index) {
            self.shared_access.set(index, &self.state.access);
        }
        if index.0 % CHECKPOINT_INTERVAL == 0 {
            let (checkpoint, checkpoints) = (self.checkpoint(), Arc::make_mut(&mut self.checkpoints));
            if checkpoints.len() == CHECKPOINTS_KEPT {
                checkpoints.pop_front();
            }
            checkpoints.push_back(checkpoint);
        }
        Ok(reply)
    }
}

impl StateMachine for Store {
    type Reply = Applied;

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<Applied>) -> Result<(), ApplyError> {
        if let Some(journal) = &self.journal {
            if let Some(halves) = journal::split_oversized(batch) {
                return halves.iter().try_for_each(|half| self.apply(half, replies));
            }
            journal.prepare(&self.state);
        }
        let (before, compacted) = (self.state.keys.revision(), self.state.keys.count_compacted());
        let mut to_release = 0;
        let entries = batch.iter().flat_map(Block::entries).map(|entry| (entry.id, parse(&entry)));
        prefetch::in_groups(entries, |group| -> Result<(), StoreError> {
            if group.len() > 1 {
                self.state.keys.prefetch(group.iter().filter_map(|(_, content)| key_of_put(content)));
            }
            for (id, content) in group {
                replies.push(self.apply_entry(*id, content)?);
                to_release += changes_to_release(content, compacted);
            }
            Ok(())
        })?;
        // Free two compacted changes for each new change: one for the put itself, and one for the key's eventual
        // deletion. A large deletion frees only a limited number, so compacted changes would otherwise pile up.
        let added = self.state.keys.count_changes_after(before).min(cost::BACKGROUND_RELEASE_BATCH);
        self.release(to_release + 2 * added);
        self.state.activity.roles.update(&self.state);
        if let Some(journal) = &self.journal {
            journal.record(batch, &self.state);
        }
        Ok(())
    }

    fn cost(&self, entry: &EntryRef<'_>) -> u64 {
        cost::entry_cost(&self.state, entry, self.shared_access.is_durable())
    }

    fn defers(&self, entry: &EntryRef<'_>) -> bool {
        self.lacks_memory_for(entry)
    }

    fn state_bytes(&self) -> u64 {
        self.state.keys.footprint().live + self.state.keys.history_bytes()
    }

    fn copy_for_reads(&self) -> Option<Self> {
        Some(self.clone())
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        Box::new(snapshot::View(self.state.clone(), None))
    }

    fn freeze_for(&self, _members: &Configuration) -> Box<dyn SnapshotView> {
        Box::new(snapshot::View(self.state.clone(), Some(self.register_copy())))
    }

    fn restore(&mut self, reader: &mut dyn io::Read) -> Result<(), ApplyError> {
        let activity = Arc::clone(&self.state.activity);
        activity.is_restoring.store(true, Ordering::Relaxed);
        activity.copies.add_freed((self.state.keys.memory(), self.state.keys.memory()), 0);
        let preloaded = self.preloaded.take();
        // The old state is released first, so that memory never contains both states.
        *self = Self::sharing(self.shared_access.clone())
            .with_backlog(self.backlog.clone())
            .with_alarms(self.alarms.clone())
            .with_journal(self.journal.clone())
            .with_activity(Arc::clone(&activity));
        self.backlog.notify_replaced();
        let claim = activity.early_load.lock().take();
        let preloaded = preloaded.or_else(|| {
            claim?.take().inspect(|_| tracing::info!("the snapshot was loaded while it arrived"))
        });
        let restored =
            preloaded.map_or_else(|| housekeeping::read_state(reader, &activity), |state| Ok(*state.0));
        if let Ok(state) = &restored {
            activity.memory.publish(&state.keys);
        }
        activity.is_restoring.store(false, Ordering::Relaxed);
        self.state = State { activity, ..restored? };
        self.state.activity.roles.update(&self.state);
        self.alarms.set(&self.state.alarms);
        self.shared_access.set(self.state.applied, &self.state.access);
        Ok(())
    }
}
