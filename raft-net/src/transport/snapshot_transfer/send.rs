//! Sends a snapshot.

use std::io;
use std::sync::Arc;

use raft_core::snapshot::{ChunkSource, SnapshotOffer};
use raft_core::transport::{TransferId, TransportEvent};
use raft_core::types::NodeId;
use tokio::task::spawn_blocking;

use super::{TransferError, send_message, unexpected};
use crate::transport::cancellation::CancelToken;
use crate::transport::codec::SnapshotMessage;
use crate::transport::error::ConnectionError;
use crate::transport::framed_stream::FramedStream;
use crate::transport::handshake::Lane;
use crate::transport::handshake::exchange::dial;
use crate::transport::shared::Shared;

/// Offers a snapshot to `to` at `address`, sends the chunks that the receiver lacks, and reports the result.
pub(crate) async fn send_snapshot(
    shared: Arc<Shared>,
    (id, mut cancel): (TransferId, CancelToken),
    (to, address): (NodeId, String),
    offer: SnapshotOffer,
    source: Box<dyn ChunkSource>,
) {
    let transfer = async {
        let hello = shared.hello(Lane::Snapshot, Some(to));
        let mut stream = dial(&*shared.connector, &address, &hello, shared.options.timeouts()).await?.stream;
        stream.set_limits(shared.options.limits);
        transfer(&shared, &mut stream, &offer, source).await
    };
    let outcome =
        cancel.run_until_cancelled(transfer).await.unwrap_or(Err(ConnectionError::Superseded.into()));
    let (last, bytes, complete) = (offer.info.meta.last, offer.info.length, outcome.is_ok());
    match outcome {
        Ok(sent) => tracing::info!(peer = %to, snapshot = %last, bytes, sent, "snapshot sent"),
        Err(error) => tracing::warn!(peer = %to, snapshot = %last, bytes, %error, "snapshot not sent"),
    }
    shared.state().transfers.end_sending(to, id);
    let event = TransportEvent::SnapshotSent { to, info: offer.info, complete };
    if let Err(error) = shared.report(event).await {
        tracing::debug!(%error, "event dropped");
    }
}

/// Offers the snapshot and sends the missing chunks on `stream`. Returns the number of bytes sent.
async fn transfer(
    shared: &Shared,
    stream: &mut FramedStream,
    offer: &SnapshotOffer,
    mut source: Box<dyn ChunkSource>,
) -> Result<u64, TransferError> {
    send_message(stream, &SnapshotMessage::Offer(offer.clone())).await?;
    let (have, mut credit) = match next_message(stream).await? {
        SnapshotMessage::Have { chunks, credit } => (chunks, credit),
        SnapshotMessage::Refuse => return Err(TransferError::Refused),
        _ => return Err(unexpected("have or refuse")),
    };
    let mut sent = 0;
    for number in (0..offer.info.chunk_count()).filter(|&number| !have.contains(number)) {
        while credit == 0 {
            match next_message(stream).await? {
                SnapshotMessage::Credit { chunks } => credit = chunks,
                _ => return Err(unexpected("credit")),
            }
        }
        let read = spawn_blocking(move || (source.read_chunk(number), source)).await;
        let failed = |source| TransferError::Source { number, source };
        let (chunk, again) = read.map_err(|panicked| failed(io::Error::other(panicked)))?;
        source = again;
        let bytes = chunk.map_err(failed)?;
        let length = bytes.len();
        send_message(stream, &SnapshotMessage::Chunk { number, bytes }).await?;
        shared.statistics.bytes_sent.add(length as u64);
        sent += length as u64;
        credit -= 1;
    }
    send_message(stream, &SnapshotMessage::Done).await?;
    loop {
        match next_message(stream).await? {
            SnapshotMessage::Finished { .. } => return Ok(sent),
            SnapshotMessage::Credit { .. } => {}
            _ => return Err(unexpected("finished")),
        }
    }
}

/// Waits for the receiver's next message, and ignores `Working`.
async fn next_message(stream: &mut FramedStream) -> Result<SnapshotMessage, TransferError> {
    loop {
        match SnapshotMessage::decode(stream.expect_frame().await?)? {
            SnapshotMessage::Working => {}
            SnapshotMessage::Finished { complete: false } => return Err(TransferError::GivenUp),
            message => return Ok(message),
        }
    }
}
