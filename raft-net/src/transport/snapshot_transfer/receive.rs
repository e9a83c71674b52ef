//! Receives a snapshot.

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::sync::Arc;

use raft_core::snapshot::{ChunkSink, SnapshotOffer};
use raft_core::transport::TransportEvent;
use raft_core::types::NodeId;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::{Decision, TransferError, send_message, unexpected};
use crate::frame::Frame;
use crate::transport::cancellation::CancelToken;
use crate::transport::codec::SnapshotMessage;
use crate::transport::error::ConnectionError;
use crate::transport::framed_stream::FramedStream;
use crate::transport::shared::Shared;

/// The number of `Working` keepalives that the receiver sends per stall timeout while it is waiting for its disk or for
/// the rest of a frame.
const KEEPALIVES_PER_TIMEOUT: u32 = 4;

/// Receives an offer from `from`, reports it to the local node, and receives the snapshot if the node
/// accepts. An error means that the connection failed before the node accepted.
pub(crate) async fn receive_snapshot(
    shared: &Arc<Shared>,
    from: NodeId,
    mut stream: FramedStream,
    cancel: &mut CancelToken,
) -> Result<(), ConnectionError> {
    let frame =
        cancel.run_until_cancelled(stream.expect_frame()).await.ok_or(ConnectionError::Superseded)??;
    let SnapshotMessage::Offer(offer) = SnapshotMessage::decode(frame)? else {
        return Err(ConnectionError::Unexpected { found: "snapshot message", expected: "offer" });
    };
    let (transfer, mut decision_rx) = shared.state().transfers.register_offer(from, &offer);
    shared.report(TransportEvent::SnapshotOffered { from, transfer, offer: offer.clone() }).await?;
    let decision = cancel.run_until_cancelled(wait_for_decision(&mut stream, &mut decision_rx)).await;
    match decision.unwrap_or(Err(ConnectionError::Superseded)) {
        Ok(None) => refuse(stream).await,
        Ok(Some(sink)) => {
            let mut receiving = Receiving {
                shared,
                cancel,
                stream,
                read_ahead: VecDeque::new(),
                sink: Some(sink),
                is_result_sent: false,
            };
            let outcome = receiving.run().await;
            report_end(shared, from, offer, outcome).await?;
            receiving.wait_for_close().await;
            Ok(())
        }
        // If the node accepted the offer just as the connection ended, the node must still get
        // `SnapshotReceived`.
        Err(error) => {
            decision_rx.close();
            match decision_rx.try_recv() {
                Ok(Some(sink)) => {
                    drop(sink);
                    report_end(shared, from, offer, Err(error.into())).await
                }
                _ => Err(error),
            }
        }
    }
}

async fn wait_for_decision(
    stream: &mut FramedStream,
    decision_rx: &mut oneshot::Receiver<Decision>,
) -> Result<Decision, ConnectionError> {
    tokio::select! {
        biased;
        decision = decision_rx => Ok(decision.unwrap_or(None)),
        error = stream.ended() => Err(error),
    }
}

async fn refuse(mut stream: FramedStream) -> Result<(), ConnectionError> {
    stream.push(|encoder, out| encoder.snapshot(&SnapshotMessage::Refuse, out))?;
    stream.flush().await?;
    Ok(())
}

async fn report_end(
    shared: &Shared,
    from: NodeId,
    offer: SnapshotOffer,
    outcome: Result<u64, TransferError>,
) -> Result<(), ConnectionError> {
    let (last, bytes, complete) = (offer.info.meta.last, offer.info.length, outcome.is_ok());
    match outcome {
        Ok(received) => tracing::info!(peer = %from, snapshot = %last, bytes, received, "snapshot received"),
        Err(error) => tracing::warn!(peer = %from, snapshot = %last, bytes, %error, "snapshot not received"),
    }
    shared.report(TransportEvent::SnapshotReceived { from, offer, complete }).await
}

/// A transfer that the node has accepted.
struct Receiving<'a> {
    shared: &'a Shared,
    /// Cancellation takes effect only between sink calls. Otherwise the sink could still be writing when the next
    /// transfer starts.
    cancel: &'a mut CancelToken,
    stream: FramedStream,
    /// Frames read while the sink was busy. If the receiver stopped reading, its TCP window would fill up, and the
    /// sender's kernel would close the connection when `TCP_USER_TIMEOUT` expires.
    read_ahead: VecDeque<Result<Frame, ConnectionError>>,
    /// `None` only while a background thread uses the sink, or after that thread has panicked.
    sink: Option<Box<dyn ChunkSink>>,
    is_result_sent: bool,
}

impl Receiving<'_> {
    /// Receives the snapshot, drops the sink, and sends the result to the sender. Returns the number of bytes
    /// received.
    async fn run(&mut self) -> Result<u64, TransferError> {
        let outcome = self.receive().await;
        if let Err(TransferError::Sink { source, .. }) = &outcome
            && matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        {
            self.shared.statistics.snapshots_without_space.add(1);
        }
        if let Some(sink) = self.sink.take() {
            let dropped = spawn_blocking(move || drop(sink)).await;
            dropped.map_err(|panicked| sink_failed("drop", panicked.into()))?;
        }
        if !matches!(outcome, Err(TransferError::Connection(_))) {
            let result = SnapshotMessage::Finished { complete: outcome.is_ok() };
            match send_message(&mut self.stream, &result).await {
                Ok(()) => self.is_result_sent = true,
                Err(error) => {
                    tracing::debug!(%error, "the snapshot sender disconnected before receiving the result")
                }
            }
        }
        outcome
    }

    /// Reads until the sender has closed the connection. If this node closed the connection with unread
    /// bytes, the TCP reset could make the sender lose the `Finished` message.
    async fn wait_for_close(mut self) {
        if !self.is_result_sent {
            return;
        }
        let sender_left = self.cancel.run_until_cancelled(self.stream.drain());
        if timeout(self.shared.options.stall_timeout, sender_left).await.is_err() {
            tracing::debug!("the snapshot sender has not closed the connection; closing it");
        }
    }

    async fn receive(&mut self) -> Result<u64, TransferError> {
        let chunks = self.call_sink("check", |sink| sink.have()).await?;
        let credit = self.shared.options.snapshot_window;
        send_message(&mut self.stream, &SnapshotMessage::Have { chunks, credit }).await?;
        let mut received = 0;
        loop {
            match SnapshotMessage::decode(self.next_frame().await?)? {
                SnapshotMessage::Chunk { number, bytes } => {
                    received += bytes.len() as u64;
                    self.shared.statistics.bytes_received.add(bytes.len() as u64);
                    self.call_sink("write", move |sink| sink.write_chunk(number, &bytes)).await?;
                    send_message(&mut self.stream, &SnapshotMessage::Credit { chunks: 1 }).await?;
                }
                SnapshotMessage::Done => break,
                _ => return Err(unexpected("chunk or done")),
            }
        }
        self.call_sink("finish", |sink| sink.finish()).await?;
        Ok(received)
    }

    /// Waits for the next frame, sending `Working` while it trickles in. Fails if no data arrives within the stall
    /// timeout.
    async fn next_frame(&mut self) -> Result<Frame, TransferError> {
        let stall_timeout = self.shared.options.stall_timeout;
        let mut silent_periods = 0;
        while silent_periods < KEEPALIVES_PER_TIMEOUT {
            let buffered = self.stream.buffered();
            let read = timeout(stall_timeout / KEEPALIVES_PER_TIMEOUT, async {
                match self.read_ahead.pop_front() {
                    Some(frame) => frame,
                    None => self.stream.next_frame().await,
                }
            });
            match self.cancel.run_until_cancelled(read).await.ok_or(ConnectionError::Superseded)? {
                Ok(frame) => return Ok(frame?),
                Err(_elapsed) if self.stream.buffered() == buffered => silent_periods += 1,
                Err(_elapsed) => {
                    silent_periods = 0;
                    send_message(&mut self.stream, &SnapshotMessage::Working).await?;
                }
            }
        }
        Err(ConnectionError::Stalled(stall_timeout).into())
    }

    /// Calls the sink on a background thread. Meanwhile, reads ahead, and sends `Working` at regular intervals.
    async fn call_sink<T: Send + 'static>(
        &mut self,
        doing: &'static str,
        call: impl FnOnce(&mut dyn ChunkSink) -> io::Result<T> + Send + 'static,
    ) -> Result<T, TransferError> {
        let mut sink =
            self.sink.take().expect("the sink is missing only after a panic, which ends the transfer");
        let mut call = spawn_blocking(move || (call(&mut *sink), sink));
        let mut keepalive_result = Ok(());
        let period = self.shared.options.stall_timeout / KEEPALIVES_PER_TIMEOUT;
        let mut keepalive = pin!(sleep(period));
        let ended = loop {
            let is_open = self.read_ahead.back().is_none_or(Result::is_ok);
            let may_read = is_open && self.read_ahead.len() < self.shared.options.snapshot_window as usize;
            tokio::select! {
                biased;
                ended = &mut call => break ended,
                () = &mut keepalive, if keepalive_result.is_ok() => {
                    keepalive_result = send_message(&mut self.stream, &SnapshotMessage::Working).await;
                    keepalive.set(sleep(period));
                }
                frame = self.stream.next_frame(), if may_read => self.read_ahead.push_back(frame),
            }
        };
        let (result, sink) = ended.map_err(|panicked| sink_failed(doing, panicked.into()))?;
        self.sink = Some(sink);
        // A failed keepalive is ignored, because the next send will detect a lost connection. Returning that error
        // after the sink's `finish` has succeeded would leave the store with a complete file that the node never
        // publishes.
        result.map_err(|source| sink_failed(doing, source))
    }
}

const fn sink_failed(doing: &'static str, source: io::Error) -> TransferError {
    TransferError::Sink { doing, source }
}
