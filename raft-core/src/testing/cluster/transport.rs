//! The transport of a simulated node.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::membership::configuration::Configuration;
use crate::raft::message::Message;
use crate::snapshot::{ChunkSink, ChunkSource, SnapshotOffer};
use crate::testing::fuse::Fuse;
use crate::transport::{SendError, TransferId, Transport};
use crate::types::{ClusterId, NodeId};

/// A recorded [`Transport`] call.
pub(super) enum Outgoing {
    Message { to: NodeId, message: Message },
    Snapshot { to: NodeId, offer: SnapshotOffer, source: Box<dyn ChunkSource> },
    Accept { transfer: TransferId, sink: Box<dyn ChunkSink> },
    Refuse { transfer: TransferId },
}

/// Records a node's transport calls. The cluster processes them after flushing the node's driver.
#[derive(Clone, Default)]
pub(super) struct NodeTransport {
    outgoing: Arc<Mutex<Vec<Outgoing>>>,
    /// Counts down to a scheduled crash. Calls after the crash are dropped.
    pub(super) fuse: Fuse,
}

impl NodeTransport {
    fn push(&self, outgoing: Outgoing) {
        if self.fuse.try_consume() {
            self.outgoing.lock().push(outgoing);
        }
    }

    pub(super) fn take(&self) -> Vec<Outgoing> {
        std::mem::take(&mut self.outgoing.lock())
    }
}

impl Transport for NodeTransport {
    fn send(&mut self, to: NodeId, message: Message) -> Result<(), SendError> {
        self.push(Outgoing::Message { to, message });
        Ok(())
    }

    fn set_configuration(&mut self, _configuration: &Arc<Configuration>) {}

    fn set_cluster(&mut self, _cluster_id: ClusterId) {}

    fn send_snapshot(&mut self, to: NodeId, offer: SnapshotOffer, source: Box<dyn ChunkSource>) {
        self.push(Outgoing::Snapshot { to, offer, source });
    }

    fn accept_snapshot(&mut self, transfer: TransferId, sink: Box<dyn ChunkSink>) {
        self.push(Outgoing::Accept { transfer, sink });
    }

    fn refuse_snapshot(&mut self, transfer: TransferId) {
        self.push(Outgoing::Refuse { transfer });
    }
}
