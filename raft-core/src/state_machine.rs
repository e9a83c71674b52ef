//! The replicated state machine trait, implemented by the application.

use std::any::Any;
use std::error::Error;
use std::io;

use crate::block::{Block, EntryRef};
use crate::membership::configuration::Configuration;
use crate::snapshot::SnapshotView;
use crate::types::EntryId;

/// The reason why a state machine cannot continue.
pub type ApplyError = Box<dyn Error + Send + Sync>;

/// Computes the digest of a copy of a state, see [`StateMachine::prepare_digest`].
pub type Digester = Box<dyn FnOnce() -> Option<u64> + Send>;

/// The [`cost`](StateMachine::cost) at or above which the node applies an entry on a background thread.
pub const LONG_COST: u64 = 1000;

/// The replicated state of an application. A state machine is deterministic and synchronous.
///
/// # Contract
/// * **Determinism.** The state and the replies depend only on the entries, and not on clocks, random
///   numbers, the environment or memory addresses.
/// * **Order.** The node applies each entry of the log once, in the order of the index. The state machine
///   also receives the entries that are not commands, so it can track the log index by counting entries.
///   After [`restore`](Self::restore), the node continues with the entry after the snapshot. A restarted node
///   applies the entries after its snapshot again, unless the state is [on disk](Self::durably_applied).
/// * **Errors.** If the application refuses a command, for example because a condition is false, it returns
///   the refusal as a *reply*. If [`apply`](Self::apply) returns `Err`, the node stops, because it must not
///   skip an entry.
pub trait StateMachine: Send + 'static {
    /// The result of one entry. The caller that proposed the entry receives this result.
    type Reply: Send + 'static;

    /// Applies contiguous blocks, and adds exactly one reply for each entry to `replies`.
    ///
    /// # Errors
    /// If this method returns an error, the node stops with
    /// [`Halt::StateMachineFailed`](crate::Halt::StateMachineFailed).
    fn apply(&mut self, batch: &[Block], replies: &mut Vec<Self::Reply>) -> Result<(), ApplyError>;

    /// Estimates how long it takes to apply this entry. A simple entry costs 1, which stands for about a
    /// microsecond. Between two polls of the network, the node applies entries only up to a fixed total cost,
    /// so that heartbeats are not delayed.
    ///
    /// The node may call this method before it has applied the preceding entries, so the estimate can miss data that
    /// they write. A cost above 1 makes the node apply those entries first and ask again, unless they are few and
    /// small. So if earlier writes could make this entry slower, return at least 2, and no less than the number of
    /// values and ranges that the entry reads.
    ///
    /// The node applies an entry that costs at least [`LONG_COST`] on a background thread. During that time
    /// the node still sends heartbeats and replicates entries, but later entries wait. Reads wait too, unless
    /// there is a [`copy_for_reads`](Self::copy_for_reads).
    fn cost(&self, _entry: &EntryRef<'_>) -> u64 {
        1
    }

    /// Whether to postpone this entry and all later ones, for example until memory is available. The node keeps
    /// replicating and voting, and checks again after each input.
    fn defers(&self, _entry: &EntryRef<'_>) -> bool {
        false
    }

    /// The approximate size of the state in bytes, or 0 if unknown. If the state has shrunk since the newest snapshot, the
    /// leader takes a new one before it sends a snapshot. The node calls this after each batch, so it must be fast.
    fn state_bytes(&self) -> u64 {
        0
    }

    /// Returns a copy of the state to serve reads while a background thread applies an expensive entry. Applying the
    /// entry must not affect the copy. This call blocks the node, so it should take constant time.
    fn copy_for_reads(&self) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// Returns an immutable copy of the state. A background thread writes the copy to a snapshot, while the
    /// node applies more entries. This call blocks the node, so it should be fast even for a large state.
    fn freeze(&self) -> Box<dyn SnapshotView>;

    /// Like [`freeze`](Self::freeze), but receives the membership so that it can pick a snapshot format that all members
    /// can read. This is the variant that the node calls.
    fn freeze_for(&self, _members: &Configuration) -> Box<dyn SnapshotView> {
        self.freeze()
    }

    /// The version of this binary's commands and state. A kv-service `Replica` raises the cluster version once all
    /// members support it. If the version is above 1, new members start from the latest snapshot instead of replaying old
    /// entries, whose format they may no longer support.
    fn application_version(&self) -> u32 {
        1
    }

    /// Type information that a kv-service `Replica` provides for its own state machines.
    fn reflection(&self) -> Option<Box<dyn Any>> {
        None
    }

    /// An on-disk state machine returns its last applied entry, or [`EntryId::ZERO`] if it has applied none. Other
    /// state machines return `None`. At startup the node resumes after that entry, and loads its snapshot only if the
    /// snapshot is newer or was just restored from a backup. The node stops if [`restore`](Self::restore) changes this
    /// value to anything but the snapshot's last entry.
    ///
    /// For an on-disk state machine, [`apply`](Self::apply) runs on a background thread, so it may block on I/O.
    ///
    /// `apply` must store the id of its last entry in the same transaction as its changes. Snapshots must include that
    /// id, and [`restore`](Self::restore) must replace the state and the id atomically. A background job can keep running
    /// after the node is aborted, so each transaction should fail if it finds an unexpected stored id.
    fn durably_applied(&self) -> Option<EntryId> {
        None
    }

    /// Returns a function that computes a digest of the current state, or `None` to opt out. The digest must use the
    /// format of the given [version](Self::application_version). A kv-service `Replica` compares digests across
    /// members. No entries are applied during this call, but they can be while the returned function runs.
    fn prepare_digest(&self, _version: u32) -> Option<Digester> {
        None
    }

    /// Replaces the state by the state in a snapshot. The node may call this on a background thread.
    ///
    /// # Errors
    /// The snapshot belongs to another state machine, or a newer binary wrote it. The node then stops.
    fn restore(&mut self, reader: &mut dyn io::Read) -> Result<(), ApplyError>;
}
