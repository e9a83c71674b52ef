//! Sends and receives snapshots. The sender, which is the leader, opens its own connection for each transfer.
//!
//! ```text
//! sender    Offer ──────────────► Chunk* ─────► Done ─────────────►
//! receiver  ──────► Have | Refuse ─────► Credit* ───► Finished { complete }
//! ```
//! The sender may send one chunk for each credit. The receiver first grants credits for a window of chunks, and
//! then one more for each chunk that it has written. So neither side needs memory for more than this window.
//! While its disk is busy or a chunk is arriving slowly, the receiver sends `Working`. A
//! connection fails if one side sends nothing for too long, but a transfer has no total timeout. If a
//! connection fails after the receiver has answered `Have`, the sender reconnects and offers the same file
//! again.
//!
//! Invariant (one-final-event): each `send_snapshot` causes exactly one [`TransportEvent::SnapshotSent`].
//! Each `accept_snapshot` causes exactly one [`TransportEvent::SnapshotReceived`], after its sink was
//! dropped. There is one exception: if the transport itself is dropped, it reports nothing.

mod receive;
mod send;

pub(crate) use receive::receive_snapshot;
pub(crate) use send::send_snapshot;

use std::collections::BTreeMap;
use std::io;

use raft_core::snapshot::{ChunkSink, SnapshotOffer};
use raft_core::transport::{TransferId, TransportEvent};
use raft_core::types::NodeId;
use tokio::sync::oneshot;

use crate::transport::cancellation::{CancelOnDrop, CancelToken, cancellation};
use crate::transport::codec::{CodecError, SnapshotMessage};
use crate::transport::error::ConnectionError;
use crate::transport::framed_stream::FramedStream;

/// Why a transfer failed.
#[derive(Debug, thiserror::Error)]
enum TransferError {
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    #[error("cannot read chunk {number} of the snapshot to send: {source}")]
    Source { number: u64, source: io::Error },
    #[error("cannot {doing} the received snapshot: {source}")]
    Sink { doing: &'static str, source: io::Error },
    #[error("the receiver rejected the snapshot")]
    Refused,
    #[error("the receiver aborted the snapshot transfer; see the receiver's log for the reason")]
    Aborted,
}

impl From<CodecError> for TransferError {
    fn from(error: CodecError) -> Self {
        Self::Connection(error.into())
    }
}

/// The node's decision about an offered snapshot: the sink to write it to, or `None` to reject it.
type Decision = Option<Box<dyn ChunkSink>>;

/// Transfers in progress.
#[derive(Default)]
pub(crate) struct Transfers {
    sending: BTreeMap<NodeId, (TransferId, CancelOnDrop)>,
    /// Offers awaiting the node's decision. The node must accept or refuse each one.
    offered: BTreeMap<TransferId, Offered>,
    last_id: u64,
}

struct Offered {
    from: NodeId,
    offer: SnapshotOffer,
    decision: oneshot::Sender<Decision>,
}

impl Transfers {
    fn next_id(&mut self) -> TransferId {
        self.last_id += 1;
        TransferId(self.last_id)
    }

    /// Registers a transfer to `to`. Returns `None` if one is already in progress.
    pub(crate) fn begin_sending(&mut self, to: NodeId) -> Option<(TransferId, CancelToken)> {
        if self.sending.contains_key(&to) {
            return None;
        }
        let (id, (owner, cancel)) = (self.next_id(), cancellation());
        self.sending.insert(to, (id, owner));
        Some((id, cancel))
    }

    fn end_sending(&mut self, to: NodeId, id: TransferId) {
        if self.sending.get(&to).is_some_and(|(sending, _)| *sending == id) {
            self.sending.remove(&to);
        }
    }

    /// Cancels the transfer to `to`, if there is one.
    pub(crate) fn cancel(&mut self, to: NodeId) {
        self.sending.remove(&to);
    }

    fn register_offer(
        &mut self,
        from: NodeId,
        offer: &SnapshotOffer,
    ) -> (TransferId, oneshot::Receiver<Decision>) {
        let (decision, decided) = oneshot::channel();
        let id = self.next_id();
        self.offered.insert(id, Offered { from, offer: offer.clone(), decision });
        (id, decided)
    }

    /// Passes the node's decision to the task of the transfer. The sender may have disconnected before the
    /// node accepted the offer. In that case, returns a `SnapshotReceived` event that reports the failure.
    pub(crate) fn decide(&mut self, id: TransferId, decision: Decision) -> Option<TransportEvent> {
        let Offered { from, offer, decision: waiting } = self.offered.remove(&id)?;
        match waiting.send(decision) {
            Ok(()) | Err(None) => None,
            Err(Some(_sink)) => Some(TransportEvent::SnapshotReceived { from, offer, complete: false }),
        }
    }
}

async fn send_message(stream: &mut FramedStream, message: &SnapshotMessage) -> Result<(), TransferError> {
    stream.push(|encoder, out| encoder.snapshot(message, out))?;
    stream.flush().await?;
    Ok(())
}

const fn unexpected(expected: &'static str) -> TransferError {
    TransferError::Connection(ConnectionError::Unexpected { found: "snapshot message", expected })
}
