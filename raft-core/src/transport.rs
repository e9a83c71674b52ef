//! The [`Transport`] trait, which abstracts the network between nodes. raft-net implements it, and the driver (the code
//! that runs a node and performs its I/O) calls it.

use std::sync::Arc;

pub use crate::snapshot::TransferId;

use crate::membership::configuration::Configuration;
use crate::raft::message::Message;
use crate::snapshot::{ChunkSink, ChunkSource, SnapshotInfo, SnapshotOffer};
use crate::types::{ClusterId, NodeId};

/// Why the transport dropped a message instead of queuing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// No address is known for the peer.
    #[error("cannot send to peer {to}: no address known")]
    UnknownPeer {
        /// The receiver of the message.
        to: NodeId,
    },
    /// The transport is not connected to the peer, or the queue for the peer is full.
    #[error("cannot send to peer {to}: not connected, or the send queue is full")]
    Unavailable {
        /// The receiver of the message.
        to: NodeId,
    },
}

/// An event of a [`Transport`].
#[derive(Clone, Debug)]
pub enum TransportEvent {
    /// A message from a peer that passed the handshake. The payload checksums have been verified.
    Message {
        /// The sender of the message.
        from: NodeId,
        /// The message.
        message: Message,
    },
    /// The connection to this peer broke or could not be opened, so messages may be lost. A transport must report every
    /// such failure, because a leader [steps down](crate::Input::Unreachable) if connection failures prevent
    /// replication.
    Unreachable {
        /// The peer whose connection is broken.
        peer: NodeId,
    },
    /// The peer's process has probably ended: it has closed its connections, and its address refuses new
    /// connections. A transport does not have to report this event, but the event lets the nodes replace a
    /// dead leader sooner. If the leader is in fact alive, a false report on a single node causes only a
    /// failed pre-vote. False reports on a majority of nodes can replace a working leader, but lose no data.
    Gone {
        /// The peer whose process has probably ended.
        peer: NodeId,
    },
    /// A cluster member has connected with a handshake addressed to this node. This node belongs to no cluster yet, so
    /// it joins the member's cluster.
    Greeted {
        /// The cluster of the member.
        cluster_id: ClusterId,
    },
    /// A leader offers a snapshot. The driver answers with [`Transport::accept_snapshot`] or
    /// [`Transport::refuse_snapshot`].
    SnapshotOffered {
        /// The leader.
        from: NodeId,
        /// The id of the transfer.
        transfer: TransferId,
        /// The offered file.
        offer: SnapshotOffer,
    },
    /// The transfer of an accepted snapshot to this node has ended, with or without success.
    SnapshotReceived {
        /// The leader.
        from: NodeId,
        /// The offered file.
        offer: SnapshotOffer,
        /// Whether the sink received the whole file and finished successfully.
        complete: bool,
    },
    /// The transfer of a snapshot to a peer has ended.
    SnapshotSent {
        /// The peer that receives the snapshot.
        to: NodeId,
        /// The snapshot file.
        info: SnapshotInfo,
        /// Whether the peer has the whole file.
        complete: bool,
    },
}

/// Sends messages and snapshot files between nodes.
///
/// # Contract
/// * **Messages** can be lost, repeated, delayed and reordered. The transport never changes a message, never
///   reports a wrong sender, and never delivers a message from another cluster.
/// * **Lanes.** Votes, heartbeats and responses never queue behind log entries, and log entries never queue behind
///   snapshot data. An empty AppendEntries should not overtake earlier AppendEntries messages, or the leader will assume
///   they were lost and resend them.
/// * **Limits.** All queues are bounded. If a queue is full, the transport drops the message. The transport
///   then returns [`SendError`] or reports [`TransportEvent::Unreachable`].
/// * No method blocks. The transport calls the methods of each [`ChunkSource`] and [`ChunkSink`] on
///   background threads.
pub trait Transport {
    /// Queues a message.
    ///
    /// # Errors
    /// [`SendError`]: the transport has dropped the message. The driver treats the peer as unreachable.
    fn send(&mut self, to: NodeId, message: Message) -> Result<(), SendError>;

    /// Sets the members to which the transport keeps connections. If the list includes this node, the
    /// transport skips that member.
    fn set_configuration(&mut self, configuration: &Arc<Configuration>);

    /// Sets the cluster of this node. From then on, the transport refuses peers of other clusters.
    fn set_cluster(&mut self, cluster_id: ClusterId);

    /// Offers a snapshot to a peer and sends the chunks that the peer lacks. At the end, the transport
    /// reports [`TransportEvent::SnapshotSent`]. Each peer has at most one transfer at a time. If another
    /// transfer to the same peer is under way, the new one fails at once: the transport reports
    /// `SnapshotSent` with `complete: false`.
    fn send_snapshot(&mut self, to: NodeId, offer: SnapshotOffer, source: Box<dyn ChunkSource>);

    /// Accepts an offered snapshot and writes it to `sink`. At the end, the transport reports
    /// [`TransportEvent::SnapshotReceived`].
    fn accept_snapshot(&mut self, transfer: TransferId, sink: Box<dyn ChunkSink>);

    /// Refuses an offered snapshot.
    fn refuse_snapshot(&mut self, transfer: TransferId);
}
