//! Network traffic counters for a transport.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use raft_core::metrics::{Counter, Histogram};
use raft_core::types::NodeId;

/// Counters of one transport. Byte counts include the frames of all Raft messages, and the snapshot chunks.
#[derive(Debug, Default)]
pub struct Statistics {
    /// Messages written to the kernel.
    pub messages_sent: Counter,
    /// Messages delivered to the node.
    pub messages_received: Counter,
    /// Messages dropped because a queue was full or a connection ended.
    pub messages_dropped: Counter,
    /// Bytes written to the kernel.
    pub bytes_sent: Counter,
    /// Bytes received in frames.
    pub bytes_received: Counter,
    /// Writes of one or more messages. `messages_sent / writes` is the average number of messages per write.
    pub writes: Counter,
    /// Connections that this node opened.
    pub connects: Counter,
    /// Failed attempts to connect, including refusals by peers.
    pub connect_failures: Counter,
    /// Incoming connections that this node refused or that failed during the handshake.
    pub callers_refused: Counter,
    /// Incoming snapshot transfers that failed because this node's disk had no space for the snapshot.
    pub snapshots_without_space: Counter,
}

/// Traffic counters for one peer.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct PeerStatistics {
    /// Dropped messages, broken connections and failed attempts to connect. It rises while the peer is down.
    pub send_failures: Counter,
    /// Round-trip times. The transport cannot measure these, because each of its connections carries messages in only
    /// one direction. The application must measure them itself, for example on a [`PeerStream`](crate::PeerStream).
    pub round_trips: Histogram,
}

/// A transport's per-peer counters. Clones share the same counters.
#[derive(Clone, Debug, Default)]
pub struct StatisticsByPeer(Arc<Mutex<BTreeMap<NodeId, Arc<PeerStatistics>>>>);

impl StatisticsByPeer {
    /// The current peers, sorted by id.
    #[must_use]
    pub fn all(&self) -> Vec<(NodeId, Arc<PeerStatistics>)> {
        self.lock().iter().map(|(id, statistics)| (*id, Arc::clone(statistics))).collect()
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<PeerStatistics>>> {
        self.0.lock()
    }
}
