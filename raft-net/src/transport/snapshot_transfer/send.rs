//! Sends a snapshot.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::rng::Rng;
use raft_core::snapshot::{ChunkSource, SnapshotOffer};
use raft_core::transport::{TransferId, TransportEvent};
use raft_core::types::NodeId;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::{TransferError, send_message, unexpected};
use crate::transport::backoff::Backoff;
use crate::transport::cancellation::CancelToken;
use crate::transport::codec::SnapshotMessage;
use crate::transport::error::ConnectionError;
use crate::transport::framed_stream::FramedStream;
use crate::transport::handshake::Lane;
use crate::transport::handshake::exchange::Purpose;
use crate::transport::shared::Shared;

/// Offers a snapshot to `to`, sends the chunks that the receiver is missing, and reports the result.
pub(crate) async fn send_snapshot(
    shared: Arc<Shared>,
    (id, mut cancel): (TransferId, CancelToken),
    to: NodeId,
    offer: SnapshotOffer,
    source: Box<dyn ChunkSource>,
) {
    let mut sender =
        Sender { shared: &shared, to, offer: &offer, source: Some(source), sent: 0, missing: usize::MAX };
    let outcome =
        cancel.run_until_cancelled(sender.run()).await.unwrap_or(Err(ConnectionError::Superseded.into()));
    let sent = sender.sent;
    drop(sender);
    let (last, bytes, complete) = (offer.info.meta.last, offer.info.length, outcome.is_ok());
    // Report a timeout separately, because `SnapshotSent` does not distinguish network failures from receiver failures.
    if matches!(&outcome, Err(TransferError::Connection(error)) if error.is_timeout()) {
        shared.report_soon(TransportEvent::Unreachable { peer: to });
    }
    match outcome {
        Ok(()) => tracing::info!(peer = %to, snapshot = %last, bytes, sent, "snapshot sent"),
        Err(error) => tracing::warn!(peer = %to, snapshot = %last, bytes, %error, "snapshot not sent"),
    }
    shared.state().transfers.end_sending(to, id);
    let event = TransportEvent::SnapshotSent { to, info: offer.info, complete };
    if let Err(error) = shared.report(event).await {
        tracing::debug!(%error, "event dropped");
    }
}

/// The sending side of one transfer.
struct Sender<'a> {
    shared: &'a Arc<Shared>,
    to: NodeId,
    offer: &'a SnapshotOffer,
    /// `None` while a background thread reads a chunk.
    source: Option<Box<dyn ChunkSource>>,
    /// Total chunk bytes sent, across all connections.
    sent: u64,
    /// The number of chunks that the receiver still needs: the lowest value seen on any connection.
    /// `usize::MAX` until the receiver first answers.
    missing: usize,
}

impl Sender<'_> {
    /// Sends the snapshot. If the connection fails in the middle of the file, continues on a new connection.
    ///
    /// Reconnecting here preserves the receiver's progress. If this method reported a failure instead, the node would
    /// retry with its newest snapshot, which may be a different file, and the receiver would have to start over.
    async fn run(&mut self) -> Result<(), TransferError> {
        let options = &self.shared.options;
        let mut backoff = Backoff::new(options.backoff, Rng::new(options.jitter_seed ^ self.to.get()));
        // `interrupted_at` is when the last attempt that made progress ended. `refused_at` is when the
        // receiver first refused an offer after that attempt.
        let (mut interrupted_at, mut refused_at) = (None, None);
        loop {
            let missing_before = self.missing;
            let Err(error) = self.attempt().await else { return Ok(()) };
            if self.missing < missing_before {
                (interrupted_at, refused_at) = (Some(Instant::now()), None);
                backoff.reset();
            }
            let retry_until = interrupted_at.and_then(|at| match error {
                TransferError::Connection(_) => Some(at + options.stall_timeout),
                // The refusal may be temporary: the receiver refuses offers until it has closed the file that
                // it was writing when the connection failed.
                TransferError::Refused => {
                    Some(*refused_at.get_or_insert_with(Instant::now) + options.backoff.longest)
                }
                _ => None,
            });
            if retry_until.is_none_or(|until| Instant::now() >= until) {
                return Err(error);
            }
            tracing::debug!(peer = %self.to, %error, "snapshot transfer interrupted; reconnecting");
            sleep(backoff.next_delay()).await;
        }
    }

    /// Opens a connection, offers the snapshot, and sends the chunks that the receiver is missing.
    async fn attempt(&mut self) -> Result<(), TransferError> {
        let stream = &mut self.shared.dial(self.to, Lane::Snapshot, Purpose::Lane).await?.1.stream;
        stream.set_limits(self.shared.options.limits);
        send_message(stream, &SnapshotMessage::Offer(self.offer.clone())).await?;
        let (have, mut credit) = match next_message(stream).await? {
            SnapshotMessage::Have { chunks, credit } => (chunks, credit),
            SnapshotMessage::Refuse => return Err(TransferError::Refused),
            _ => return Err(unexpected("have or refuse")),
        };
        let missing = (0..self.offer.info.chunk_count()).filter(|&number| !have.contains(number));
        let mut unwritten = missing.clone().count();
        self.missing = self.missing.min(unwritten);
        for number in missing {
            while credit == 0 {
                let SnapshotMessage::Credit { chunks } = next_message(stream).await? else {
                    return Err(unexpected("credit"));
                };
                credit = chunks;
                self.count_written(&mut unwritten, chunks);
            }
            let bytes = self.read(number).await.map_err(|source| TransferError::Source { number, source })?;
            let length = bytes.len() as u64;
            send_message(stream, &SnapshotMessage::Chunk { number, bytes }).await?;
            self.shared.statistics.bytes_sent.add(length);
            self.sent += length;
            credit -= 1;
        }
        send_message(stream, &SnapshotMessage::Done).await?;
        loop {
            match next_message(stream).await? {
                SnapshotMessage::Finished { .. } => return Ok(()),
                SnapshotMessage::Credit { chunks } => self.count_written(&mut unwritten, chunks),
                _ => return Err(unexpected("finished")),
            }
        }
    }

    /// Records progress. The receiver grants one credit for each chunk that it has written.
    fn count_written(&mut self, unwritten: &mut usize, credit: u32) {
        *unwritten = unwritten.saturating_sub(credit as usize);
        self.missing = self.missing.min(*unwritten);
    }

    /// Reads a chunk on a background thread.
    async fn read(&mut self, number: u64) -> io::Result<Bytes> {
        let mut source = self.source.take().expect("a failed read ends the transfer");
        let (chunk, source) = spawn_blocking(move || (source.read_chunk(number), source)).await?;
        self.source = Some(source);
        chunk
    }
}

/// Waits for the receiver's next message, and ignores `Working`.
async fn next_message(stream: &mut FramedStream) -> Result<SnapshotMessage, TransferError> {
    loop {
        match SnapshotMessage::decode(stream.expect_frame().await?)? {
            SnapshotMessage::Working => {}
            SnapshotMessage::Finished { complete: false } => return Err(TransferError::Aborted),
            message => return Ok(message),
        }
    }
}
