//! HTTP response bodies: either a single message, or a stream of messages produced by a handler.
//!
//! Invariant (whole messages): a response never ends mid-message, which clients would report as malformed. The body
//! returns an error instead, which resets an HTTP/2 stream or closes an HTTP/1 connection.

use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::HeaderMap;
use hyper::{Response, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use serde::Serialize;
use tokio::time::timeout;

use super::framing::{Encoding, prefix};
use super::status::{Code, Status, set_grpc_status};
use crate::limits::{COPY_CHECK_INTERVAL, MAX_UNREAD_BYTES, UNREAD_RESPONSE_TIMEOUT};
use crate::protobuf::begin_field;
use crate::service::{Backpressure, Share};
use crate::store::CopyGuard;
use crate::tasks::workers::Workers;

/// The body of a response.
pub(crate) enum Outgoing {
    /// A complete JSON or plain-text response.
    Text(Bytes),
    /// A complete gRPC message, to be followed by the status trailers.
    Message(Bytes),
    /// The state after `Message` was sent: only the trailers remain, which report success.
    Trailers,
    /// A stream to which the handler adds responses.
    Stream(Box<Stream>),
}

/// An extension of a response that closes the connection, once its other calls have ended.
#[derive(Clone, Copy)]
pub(crate) struct CloseConnection;

/// A handler failed with this status code after sending part of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the response failed in the middle of a message: {0:?}")]
pub(crate) struct Interrupted(pub(crate) Code);

/// A future that produces the responses of a stream. It is polled only when the connection is ready to send more of
/// them. If the client cancels the call, the connection drops the stream and its handler.
pub(crate) type Handler = Pin<Box<dyn Future<Output = Result<(), Status>> + Send>>;

/// A handler, with the responses that the connection has not sent yet.
pub(crate) struct Stream {
    handler: Option<Handler>,
    sender: ResponseSender,
    /// The gRPC trailers or the error to emit after the last message. `None` until the handler finishes.
    ending: Option<Result<HeaderMap, Interrupted>>,
    /// The HTTP status of a JSON stream that failed with no messages buffered.
    failure: Option<StatusCode>,
    _memory: Share,
}

/// Collects the responses of a stream until the connection sends them. All clones add responses to the same stream.
#[derive(Clone)]
pub(crate) struct ResponseSender(Arc<Buffer>);

struct Buffer {
    encoding: Encoding,
    backpressure: Backpressure,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    bytes: Vec<u8>,
    /// Encoded responses moved out of `bytes`, which the connection sends next.
    ready: Bytes,
    is_json_lines: bool,
    is_inside_message: bool,
    /// Incremented whenever the client reads. Used to detect stalled clients.
    progress: u64,
    reader: Option<Waker>,
}

/// Creates a plain-text response.
pub(crate) fn text(status: StatusCode, text: &'static str) -> Response<Outgoing> {
    let mut response = Response::new(Outgoing::Text(Bytes::from_static(text.as_bytes())));
    *response.status_mut() = status;
    response
}

/// Spawns a handler as a worker task, which is cancelled when the returned future is dropped. The connection does not
/// poll a stream while the client is not reading, so without its own task the handler would miss its timeouts and never
/// leave the node's queue.
pub(crate) fn spawn_handler<F: Future<Output = Result<(), Status>> + Send + 'static>(
    workers: &Workers,
    handler: F,
) -> impl Future<Output = Result<(), Status>> + use<F> {
    let task = workers.run(handler);
    async move { task.await.unwrap_or_else(|| Err(super::errors::stopped())) }
}

/// Runs a handler that reads from a copy of the store, and aborts it if the copy pins too much memory.
pub(crate) async fn unless_too_large<T>(
    copy: &CopyGuard,
    handler: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let mut handler = std::pin::pin!(handler);
    while !copy.is_over_budget() {
        if let Ok(result) = timeout(COPY_CHECK_INTERVAL, &mut handler).await {
            return result;
        }
    }
    Err(Status::new(
        Code::Unavailable,
        "the response was aborted to free memory, because the keys have changed too much while the client was \
         reading it: retry and read faster",
    ))
}

impl ResponseSender {
    pub(crate) fn new(encoding: Encoding, backpressure: Backpressure) -> Self {
        Self(Arc::new(Buffer { encoding, backpressure, state: Mutex::default() }))
    }

    /// The counter for the bytes of this stream that the client has not read yet.
    pub(crate) fn backpressure(&self) -> &Backpressure {
        &self.0.backpressure
    }

    pub(crate) fn encoding(&self) -> Encoding {
        self.0.encoding
    }

    /// Adds a message to the stream.
    pub(crate) fn send<M: Message + Serialize>(&self, message: &M) {
        self.add(|State { bytes: out, is_json_lines, .. }| match self.0.encoding {
            Encoding::Grpc => Encoding::Grpc.write(message, out),
            Encoding::Json => {
                *is_json_lines = true;
                out.extend_from_slice(br#"{"result":"#);
                Encoding::Json.write(message, out);
                out.extend_from_slice(b"}\n");
            }
        });
    }

    /// Adds a gRPC message that consists of `head` and the bytes field number `field`. Does not copy `value` if the
    /// connection has taken all earlier messages.
    pub(crate) fn send_with_last_field(&self, head: &impl Message, field: u32, mut value: Vec<u8>) {
        let mut start = head.encode_to_vec();
        begin_field(field, value.len(), &mut start);
        let mut start = [&prefix(start.len() + value.len()), &start[..]].concat();
        self.add(|State { bytes, ready, .. }| {
            if bytes.is_empty() && ready.is_empty() {
                self.0.backpressure.add(start.len());
                *ready = self.0.backpressure.release_on_drop(start);
                *bytes = value;
            } else {
                bytes.append(&mut start);
                bytes.append(&mut value);
            }
        });
    }

    /// Starts a message that is sent in several parts. If the handler exits before [`end_message`](Self::end_message),
    /// the response is [`Interrupted`].
    pub(crate) fn begin_message(&self) {
        self.state().is_inside_message = true;
    }

    pub(crate) fn end_message(&self) {
        self.state().is_inside_message = false;
    }

    /// Adds encoded messages to the stream or, after [`begin_message`](Self::begin_message), a part of one.
    pub(crate) fn send_part(&self, part: impl Into<Vec<u8>>) {
        let mut part = part.into();
        self.add(
            |State { bytes, .. }| if bytes.is_empty() { *bytes = part } else { bytes.append(&mut part) },
        );
    }

    /// Waits until a response of this length may be sent. See [`Backpressure::ready`].
    pub(crate) async fn ready(&self, bytes: usize) {
        self.0.backpressure.ready(bytes).await;
    }

    /// Like [`ready`](Self::ready), but fails if the client reads nothing for a minute, so that the handler exits and
    /// releases its copy of the store.
    pub(crate) async fn ready_or_stalled(&self, bytes: usize) -> Result<(), Status> {
        loop {
            let before = self.state().progress;
            if timeout(UNREAD_RESPONSE_TIMEOUT, self.ready(bytes)).await.is_ok() {
                return Ok(());
            }
            if self.state().progress == before {
                return Err(Status::new(Code::DeadlineExceeded, "the client stopped reading the response"));
            }
        }
    }

    fn add(&self, write: impl FnOnce(&mut State)) {
        let mut state = self.state();
        let before = state.bytes.len();
        write(&mut state);
        self.0.backpressure.add(state.bytes.len() - before);
        if let Some(reader) = state.reader.take() {
            drop(state);
            reader.wake();
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    /// Polls for buffered responses, registering the waker if there are none.
    fn poll_filled(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.state();
        if !state.bytes.is_empty() || !state.ready.is_empty() {
            return Poll::Ready(());
        }
        if !state.reader.as_ref().is_some_and(|reader| reader.will_wake(context.waker())) {
            state.reader = Some(context.waker().clone());
        }
        Poll::Pending
    }

    /// Takes the next chunk to send. Chunks are kept small so that a slow client's progress is visible. In a JSON stream
    /// each chunk is one line, because clients such as etcd3gw parse each HTTP chunk as one message.
    fn take(&self) -> Option<Bytes> {
        let mut state = self.state();
        if state.ready.is_empty() && !state.bytes.is_empty() {
            state.ready = self.0.backpressure.release_on_drop(mem::take(&mut state.bytes));
        }
        let end = match state.is_json_lines {
            true => state.ready.iter().position(|byte| *byte == b'\n').map_or(usize::MAX, |at| at + 1),
            false => MAX_UNREAD_BYTES,
        };
        // Move the last chunk out instead of splitting, because even an empty remainder keeps the buffer allocated.
        let chunk =
            if end < state.ready.len() { state.ready.split_to(end) } else { mem::take(&mut state.ready) };
        state.progress += u64::from(!chunk.is_empty());
        Some(chunk).filter(|chunk| !chunk.is_empty())
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        self.backpressure.remove(state.bytes.len());
    }
}

impl Stream {
    pub(crate) fn new(handler: Handler, sender: ResponseSender, _memory: Share) -> Self {
        Self { handler: Some(handler), sender, ending: None, failure: None, _memory }
    }

    /// Runs the handler until it has added a response, or has ended.
    pub(crate) fn poll_response(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(handler) = self.handler.as_mut().filter(|_| self.sender.poll_filled(context).is_pending())
        else {
            return Poll::Ready(());
        };
        let Poll::Ready(result) = handler.as_mut().poll(context) else {
            return self.sender.poll_filled(context);
        };
        self.handler = None;
        self.end(result);
        Poll::Ready(())
    }

    /// The HTTP status for a response whose headers are not sent yet.
    pub(crate) fn http_status(&self) -> StatusCode {
        self.failure.unwrap_or(StatusCode::OK)
    }

    /// Records that the client is still reading, even though this stream cannot send yet.
    pub(crate) fn record_progress(&self) {
        self.sender.state().progress += 1;
    }

    /// The number of bytes that the client has not read yet.
    pub(crate) fn unread(&self) -> usize {
        self.sender.backpressure().unread()
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Interrupted>>> {
        ready!(self.poll_response(context));
        Poll::Ready(match self.sender.take() {
            Some(data) => Some(Ok(Frame::data(data))),
            None => self.ending.take().map(|ending| ending.map(Frame::trailers)),
        })
    }

    fn end(&mut self, result: Result<(), Status>) {
        let is_inside_message = self.sender.state().is_inside_message;
        match (self.sender.0.encoding, result) {
            (_, result) if is_inside_message => {
                self.ending =
                    Some(Err(Interrupted(result.err().map_or(Code::Internal, |status| status.code))));
            }
            (Encoding::Grpc, result) => {
                let mut trailers = HeaderMap::with_capacity(2);
                set_grpc_status(&mut trailers, result.as_ref().copied());
                self.ending = Some(Ok(trailers));
            }
            (Encoding::Json, Err(status)) => {
                self.failure = (self.unread() == 0).then(|| status.http());
                self.sender.send_part(super::json::stream_error(&status));
            }
            (Encoding::Json, Ok(())) => {}
        }
    }
}

impl Body for Outgoing {
    type Data = Bytes;
    type Error = Interrupted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Interrupted>>> {
        let frame = match &mut *self {
            Self::Text(text) if text.is_empty() => None,
            Self::Text(text) => Some(Frame::data(mem::take(text))),
            Self::Message(message) => {
                let message = mem::take(message);
                *self = Self::Trailers;
                Some(Frame::data(message))
            }
            Self::Trailers => {
                *self = Self::Text(Bytes::new());
                let mut trailers = HeaderMap::with_capacity(1);
                set_grpc_status(&mut trailers, Ok(()));
                Some(Frame::trailers(trailers))
            }
            Self::Stream(stream) => return stream.poll(context),
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Text(text) if text.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Text(text) => SizeHint::with_exact(text.len() as u64),
            _ => SizeHint::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_handler_releases_its_data_although_its_stream_is_never_polled() {
        let (sender, data) =
            (ResponseSender::new(Encoding::Grpc, Backpressure::default()), Arc::new([0; 1 << 16]));
        let weak = Arc::downgrade(&data);
        let stream = spawn_handler(&Workers::default(), async move {
            loop {
                sender.ready_or_stalled(0).await?;
                sender.send_part(&data[..]);
            }
        });
        tokio::time::sleep(2 * UNREAD_RESPONSE_TIMEOUT).await;
        assert_eq!(weak.strong_count(), 0);
        assert_eq!(stream.await.unwrap_err().code, Code::DeadlineExceeded);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_does_not_time_out_while_it_keeps_reading() {
        let sender = ResponseSender::new(Encoding::Grpc, Backpressure::default());
        sender.send_part(vec![0; 1 << 20]);
        let reading = async {
            while let Some(_chunk) = sender.take() {
                tokio::time::sleep(UNREAD_RESPONSE_TIMEOUT / 2).await;
            }
        };
        let began = tokio::time::Instant::now();
        assert!(tokio::join!(sender.ready_or_stalled(0), reading).0.is_ok());
        assert!(began.elapsed() > 4 * UNREAD_RESPONSE_TIMEOUT);
    }

    #[test]
    fn each_json_message_has_its_own_frame() {
        let sender = ResponseSender::new(Encoding::Json, Backpressure::default());
        sender.send(&1_u32);
        sender.send(&2_u32);
        assert_eq!(sender.take().unwrap(), "{\"result\":1}\n");
        sender.send(&3_u32);
        assert_eq!(sender.take().unwrap(), "{\"result\":2}\n");
        assert_eq!(sender.take().unwrap(), "{\"result\":3}\n");
        assert_eq!(sender.take(), None);
    }
}
