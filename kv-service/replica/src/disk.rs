//! The typed interface for applications that keep their state in a database.

#[cfg(any(test, feature = "testing"))]
pub mod conformance;
mod replica;
mod snapshot;
mod state_machine;

use raft_core::state_machine::ApplyError;
use raft_core::types::EntryId;

pub use replica::DiskReplica;
pub use snapshot::{SnapshotReader, SnapshotWriter};
pub use state_machine::OnDisk;

use super::commands::OldCommands;
use super::encodable::Encodable;

/// An application whose state is in a database. Run it with [`start_on_disk`](super::ReplicaBuilder::start_on_disk), and
/// test it with `conformance::check` (feature `testing`). The guide `kv_service::replica::guide::database` replicates SQLite.
///
/// Alongside your data, the database stores the id of the last applied log entry. Both are updated in the same
/// transaction, so after a crash the replica resumes from exactly that entry. A new database must have the same contents
/// on every replica, and only `apply` and `restore` may change them.
///
/// Every method and every [`DatabaseView`] runs on a blocking thread within the replica's tokio runtime, so it does not
/// delay heartbeats. Call an async driver through `Handle::current().block_on`.
pub trait DiskApplication: Send + 'static {
    /// A change to the state.
    type Command: Encodable;

    /// The result of a command.
    type Reply: Send + 'static;

    /// The application version. Increment it whenever the commands, their effects, the snapshot records or the output of
    /// `freeze_canonical` change, and implement [`old_version`](Self::old_version). The cluster switches to a version
    /// once all members support it.
    const VERSION: u32 = 1;

    /// Returns the stored entry id, which is [`EntryId::ZERO`] in a new database.
    ///
    /// # Errors
    /// An error stops the replica, or prevents it from starting.
    fn applied(&self) -> Result<EntryId, ApplyError>;

    /// Applies a batch, and returns one reply for each command. In a single transaction:
    ///
    /// 1. fail unless the stored entry id is [`Batch::previous`],
    /// 2. apply the commands deterministically, and
    /// 3. store [`Batch::last`].
    ///
    /// The commit needs no fsync, because the replica replays lost transactions from its log. A power failure must
    /// still leave the database intact.
    ///
    /// # Errors
    /// An error stops the replica, which retries the commands after a restart. To reject a command, for example
    /// because it violates a constraint, return a reply that says so.
    fn apply(&mut self, batch: Batch<Self::Command>) -> Result<Vec<Self::Reply>, ApplyError>;

    /// Begins a read transaction, and returns a function that streams it to a snapshot while later batches are applied.
    /// Databases such as SQLite pin a transaction's view only at its first read, so read something before returning.
    ///
    /// # Errors
    /// An error fails only the snapshot or backup. The replica keeps running and retries later.
    fn freeze(&self) -> Result<DatabaseView, ApplyError>;

    /// Replaces all data with a snapshot, and stores the entry id that [`SnapshotReader::finish`] returns. Do both in one
    /// transaction, and make it durable. A restore that needs several transactions must first store [`EntryId::ZERO`].
    ///
    /// # Errors
    /// An error stops the replica, which retries after a restart.
    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), ApplyError>;

    /// Enables state comparison. Like [`freeze`](Self::freeze), but equal states must produce the same bytes on every
    /// replica. If snapshots list the rows in key order, return `self.freeze().map(Some)`. The view may also write just
    /// a digest that you maintain. Database files are unsuitable, because equal databases can have different files.
    ///
    /// # Errors
    /// The replica logs the error, and skips this comparison.
    fn freeze_canonical(&self) -> Result<Option<DatabaseView>, ApplyError> {
        Ok(None)
    }

    /// Returns the command conversions for a version below [`VERSION`](Self::VERSION), or `None` if that version is no
    /// longer supported. A replica stops at a command or snapshot of an unsupported version.
    #[must_use]
    fn old_version(version: u32) -> Option<OldCommands<Self::Command>> {
        _ = version;
        None
    }
}

/// Streams the data from a read transaction, then returns the entry id read in that same transaction. The replica
/// discards the snapshot if the id shows that later writes leaked into the view.
pub type DatabaseView = Box<dyn FnOnce(&mut SnapshotWriter<'_>) -> Result<EntryId, ApplyError> + Send>;

/// Consecutive log entries for one transaction. See [`DiskApplication::apply`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Batch<C> {
    /// The entry id that must currently be stored in the database. Checking it prevents a double apply if a dropped
    /// replica is still finishing its last batch.
    pub previous: EntryId,
    /// The entry id to store.
    pub last: EntryId,
    /// The commands, each paired with a [version](DiskApplication::VERSION). Apply each command with the semantics of
    /// its version. The list is empty if the batch contains only Raft-internal entries.
    pub commands: Vec<(u32, C)>,
}
