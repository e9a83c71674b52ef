//! Inputs to `Raft`: messages, reads, timer ticks, and storage and transport events.

use crate::block::Block;
use crate::raft::message::{Message, ReadProof};
use crate::snapshot::{SnapshotInfo, SnapshotMeta, SnapshotOffer, TransferId};
use crate::storage::ReadFailure;
use crate::types::{ClusterId, LogIndex, NodeId, WriteId};

/// Identifies a proposal, read or leadership transfer. The caller chooses the number, which is returned with the outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// One input of [`Raft::step`](crate::Raft::step).
#[derive(Clone, Debug)]
pub enum Input {
    /// The deadline returned by [`Raft::next_deadline`](crate::Raft::next_deadline) has passed.
    Tick,
    /// A message from a peer.
    Message {
        /// The sender, as identified by the connection handshake.
        from: NodeId,
        /// The message.
        message: Message,
    },
    /// A caller requests a linearizable read. [`Effect::ReadReady`](crate::Effect::ReadReady) answers it.
    Read {
        /// Identifies the read.
        ticket: Ticket,
        /// How the leader proves that it still leads.
        proof: ReadProof,
    },
    /// A peer from the given cluster has connected. If this node has no cluster id yet, it joins that cluster.
    Greeted(ClusterId),
    /// This write and all writes before it are durable.
    Durable(WriteId),
    /// Reports whether the disk that holds the log is full or nearly full. The log store does not drop writes when the
    /// disk is full, but delays them until there is free space.
    DiskFull(bool),
    /// Answers an [`Effect::Read`](crate::Effect::Read).
    LogRead {
        /// The id of the request.
        id: u64,
        /// The entries, with verified checksums, or the reason why they cannot be read.
        answer: Result<Vec<Block>, ReadFailure>,
    },
    /// The state machine has applied all entries through this index.
    Applied(LogIndex),
    /// A connection failed, so messages to this peer may have been lost. A leader steps down if repeated failures stall
    /// replication for 5 s and the remaining peers are too few to commit.
    Unreachable(NodeId),
    /// This peer's process appears to have exited, see
    /// [`TransportEvent::Gone`](crate::transport::TransportEvent::Gone).
    Gone(NodeId),
    /// The snapshot store has published (durably stored) a snapshot of this node's own state.
    SnapshotCreated(SnapshotMeta),
    /// Reports whether the latest snapshot is so far behind the log that a fresh one should be sent to peers. Initially
    /// `false`. While it is `true`, a leader may append a [`SnapshotRequest`](crate::block::EntryKind::SnapshotRequest)
    /// and make peers wait for the new snapshot. The caller must therefore take a snapshot at that entry, and report `false` if
    /// that fails.
    SnapshotOutdated(bool),
    /// A leader offers a snapshot. [`Effect::AcceptSnapshot`](crate::Effect::AcceptSnapshot) or
    /// [`Effect::RefuseSnapshot`](crate::Effect::RefuseSnapshot) answers it.
    SnapshotOffered {
        /// The sender of the offer.
        from: NodeId,
        /// Identifies the transfer.
        transfer: TransferId,
        /// The leader's term, and the description of the offered snapshot file.
        offer: SnapshotOffer,
    },
    /// The transfer of a snapshot to this node has ended, with or without success.
    SnapshotReceived {
        /// The offer that the node had accepted.
        offer: SnapshotOffer,
        /// Whether the whole snapshot has arrived, is verified, and is durable. The store does not use the
        /// file as its newest snapshot until `Raft` asks the store to publish it.
        complete: bool,
    },
    /// The store has published a received snapshot as its latest. `None` means that publishing failed and the existing
    /// snapshots are unchanged.
    SnapshotPublished(Option<SnapshotInfo>),
    /// The transfer of a snapshot to a peer has ended, or could not start.
    SnapshotSent {
        /// The peer.
        to: NodeId,
        /// Whether the peer has received the whole snapshot.
        complete: bool,
    },
}
