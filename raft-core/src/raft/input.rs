//! The inputs of `Raft`: messages, reads, the time, and reports of the stores and the transport.

use crate::block::Block;
use crate::raft::message::{Message, ReadProof};
use crate::snapshot::{SnapshotInfo, SnapshotMeta, SnapshotOffer, TransferId};
use crate::storage::ReadFailure;
use crate::types::{ClusterId, LogIndex, NodeId, WriteId};

/// Identifies a proposal, a read or a transfer of leadership. The caller chooses the number, and the outcome
/// of the request contains the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// One input of [`Raft::step`](crate::Raft::step).
#[derive(Clone, Debug)]
pub enum Input {
    /// The deadline returned by [`Raft::next_deadline`](crate::Raft::next_deadline) has passed.
    Tick,
    /// A message from a peer.
    Message {
        /// The sender of the message. The transport knows the sender from the handshake of the connection.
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
    /// A peer has connected to this node, and the value is the id of the peer's cluster. If this node belongs
    /// to no cluster yet, it joins that cluster.
    Greeted(ClusterId),
    /// This write and all writes before it are durable.
    Durable(WriteId),
    /// Reports whether the disk of the log is full or nearly full. The log store drops no writes on a full
    /// disk: it delays them until space is free.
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
    /// Messages to this peer may have been lost, because a connection has failed. A leader steps down if these reports
    /// continue for 5 s without replication progress, for so many peers that no entry can commit.
    Unreachable(NodeId),
    /// The process of this peer seems to have ended, see
    /// [`TransportEvent::Gone`](crate::transport::TransportEvent::Gone).
    Gone(NodeId),
    /// The snapshot store has published (durably stored) a snapshot of this node's own state.
    SnapshotCreated(SnapshotMeta),
    /// Reports whether so many entries follow the newest snapshot that a peer should get a new one instead.
    /// The initial value is `false`. While the value is `true`, a leader can append a
    /// [`SnapshotRequest`](crate::block::EntryKind::SnapshotRequest), and let peers wait for that snapshot.
    /// So the caller must take a snapshot at that entry, and must report `false` if the snapshot fails.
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
    /// The store has made a received snapshot its newest one. `None` means that the store has failed to do
    /// so, and that the earlier snapshots are unchanged.
    SnapshotPublished(Option<SnapshotInfo>),
    /// The transfer of a snapshot to a peer has ended, or could not start.
    SnapshotSent {
        /// The peer.
        to: NodeId,
        /// Whether the peer has received the whole snapshot.
        complete: bool,
    },
}
