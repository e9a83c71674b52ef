//! The effects that `Raft` returns and the driver carries out.
//!
//! Invariant (safe-when-emitted): the driver may carry out each effect as soon as `Raft` returns it, in
//! order. `Raft` holds back an effect that depends on a write until [`Input::Durable`](crate::Input::Durable)
//! reports that the write is durable.

use crate::block::Blocks;
use crate::error::{Halt, ReadError};
use crate::raft::input::Ticket;
use crate::raft::message::Message;
use crate::snapshot::{SnapshotInfo, SnapshotOffer, TransferId};
use crate::storage::{ReadRequest, StoreError, Write};
use crate::types::{EntryId, LogIndex, NodeId, Term};

/// An action that `Raft` asks its caller to carry out.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Submit this write to the log store. Submit all writes in the order in which `Raft` returns them.
    Write(Write),
    /// Send a message.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Read entries from the log store. [`Input::LogRead`](crate::Input::LogRead) reports the result.
    Read(ReadRequest),
    /// Apply these committed entries. They directly follow those of the previous `Apply` or `Restore`.
    /// [`Input::Applied`](crate::Input::Applied) reports when the entries are applied.
    Apply(Blocks),
    /// Load the newest published snapshot into the state machine. The value is the snapshot's last entry.
    Restore(EntryId),
    /// Allow the log store to remove old entries.
    Compact {
        /// The last entry that the log store may remove (inclusive).
        through: LogIndex,
    },
    /// Answers an [`Input::Read`](crate::Input::Read).
    ReadReady {
        /// Identifies the read.
        ticket: Ticket,
        /// The read index. The caller can read the state as soon as all entries through this index are
        /// applied.
        outcome: Result<LogIndex, ReadError>,
    },
    /// Send the newest snapshot to a peer, because the log no longer contains the entries that the peer
    /// needs.
    SendSnapshot {
        /// The peer.
        to: NodeId,
        /// The term of the leader, which the driver puts into the [`SnapshotOffer`].
        term: Term,
    },
    /// Create a snapshot, because a peer needs a newer one than this node has. `Raft` repeats the request
    /// until [`Input::SnapshotCreated`](crate::Input::SnapshotCreated) reports such a snapshot.
    CreateSnapshot {
        /// The snapshot must cover this entry. The entry is committed, but may not be applied yet.
        through: LogIndex,
    },
    /// Accept an offered snapshot and receive it. [`Input::SnapshotReceived`](crate::Input::SnapshotReceived)
    /// reports the end of the transfer.
    AcceptSnapshot {
        /// Identifies the transfer.
        transfer: TransferId,
        /// The leader's term, and the description of the snapshot file to receive.
        offer: SnapshotOffer,
    },
    /// Refuse an offered snapshot.
    RefuseSnapshot {
        /// Identifies the transfer.
        transfer: TransferId,
    },
    /// Publish this received snapshot: make it the newest snapshot in the snapshot store.
    /// [`Input::SnapshotPublished`](crate::Input::SnapshotPublished) reports the result.
    PublishSnapshot(SnapshotInfo),
    /// Report a corrupt entry in this node's log to the operator. The node refetches the entry from another member.
    LogDamaged {
        /// The index of the corrupt entry.
        index: LogIndex,
        /// The log store's error, which describes the corruption and its location.
        reason: StoreError,
    },
    /// Report to the operator that a peer is missing entries that it acknowledged. Either its disk lost or corrupted
    /// durable writes, or it was started from an old copy of its data directory. The leader resends the entries. Until
    /// they arrive, committed entries may be stored on fewer than a majority of the voters.
    ///
    /// If the transport reorders or duplicates messages, a delayed rejection of an AppendEntries can cause a
    /// false report.
    PeerLostEntries {
        /// The peer.
        peer: NodeId,
        /// One of the lost entries.
        index: LogIndex,
    },
    /// Stop the node.
    Halt(Halt),
}
