//! One call of an HTTP/2 connection: runs its handler, and sends its response within the flow-control windows.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes};
use hyper::body::Body;
use hyper::{HeaderMap, Method, Request, Response};
use tokio::time::Instant;

use super::frames::{Code, DATA, END_STREAM, MAX_PAYLOAD_BYTES, Output};
use super::wakers::{StreamWaker, WakeQueue};
use crate::limits::{HTTP2_CALL_COST_BYTES, MAX_HTTP2_OUTPUT_BYTES, MAX_UNREAD_BYTES};
use crate::server::http::calls::memory_category;
use crate::server::rpc::body::{Incoming, Pipe};
use crate::server::rpc::responses::{CloseConnection, Interrupted, Outgoing};
use crate::server::rpc::status::{self, result_code};
use crate::service::{Account, GrpcCall, Share, Use};

pub(super) struct Stream<F> {
    id: u32,
    state: State<F>,
    pipe: Arc<Pipe>,
    stream_waker: Arc<StreamWaker>,
    pub(super) waker: Waker,
    /// The send window, relative to the client's initial window size, so that a SETTINGS change adjusts all streams at
    /// once.
    pub(super) credit: i64,
    /// Request bytes not yet credited back with a window update.
    received: usize,
    is_request_complete: bool,
    omits_body: bool,
    /// The original length of the data in `state`. All of it stays in memory until the last byte is sent.
    data_bytes: usize,
    /// When the stream started waiting for its own window, and the bytes sent since.
    window_wait: Option<(Instant, usize)>,
    /// Whether the stream is in the queue for the connection's window.
    pub(super) is_blocked: bool,
    memory: Share,
    /// The category that `memory` is charged to while the handler runs.
    running_category: Use,
    metrics: Option<GrpcCall>,
}

enum State<F> {
    Running(Pin<Box<F>>),
    /// The body of the response, and its data that is not sent yet.
    Sending(Outgoing, Bytes),
}

/// The send windows, in bytes.
pub(super) struct Windows {
    pub(super) connection: i64,
    /// The client's initial window size for streams.
    pub(super) initial: i64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// Waiting for the handler or the stream window.
    Pending,
    /// Waiting for the socket or the connection window.
    Blocked,
    Done,
}

impl<F: Future<Output = Response<Outgoing>>> Stream<F> {
    /// The approximate memory of a call with a short request and a short response, in bytes.
    pub(super) const BYTES: usize = size_of::<Self>() + size_of::<F>() + HTTP2_CALL_COST_BYTES;

    pub(super) fn new(
        (id, request): (u32, Request<()>),
        (account, memory): (&Arc<Account>, Share),
        metrics: Option<GrpcCall>,
        woken: &Arc<WakeQueue>,
        handler: impl FnOnce(Request<Incoming>) -> F,
    ) -> Self {
        let stream_waker = StreamWaker::queued(id, woken);
        let waker = Waker::from(Arc::clone(&stream_waker));
        let (pipe, omits_body) = (Pipe::new(account, waker.clone()), request.method() == Method::HEAD);
        let running_category = memory_category(request.uri().path());
        let state = State::Running(Box::pin(handler(request.map(|()| Incoming::Http2(Arc::clone(&pipe))))));
        Self {
            id,
            state,
            pipe,
            stream_waker,
            waker,
            credit: 0,
            received: 0,
            is_request_complete: false,
            omits_body,
            data_bytes: 0,
            window_wait: None,
            is_blocked: false,
            memory,
            running_category,
            metrics,
        }
    }

    /// Passes request bytes to the handler. `padding` only affects flow control.
    pub(super) fn receive(
        &mut self,
        data: &[u8],
        padding: usize,
        is_last: bool,
        window: usize,
    ) -> Result<(), Code> {
        self.received += data.len() + padding;
        if self.is_request_complete {
            return Err(Code::StreamClosed);
        }
        if self.received > window {
            return Err(Code::FlowControl);
        }
        self.is_request_complete = is_last;
        if is_last && matches!(self.state, State::Running(_)) {
            self.memory.set_purpose(self.running_category);
        }
        if let Some(call) = &self.metrics {
            call.received(data.len());
        }
        self.pipe.push(data, padding, is_last);
        Ok(())
    }

    /// Runs the handler, and adds as much of the response to `out` as the windows allow.
    pub(super) fn advance(&mut self, out: &mut Output, windows: &mut Windows) -> Progress {
        self.stream_waker.dequeue();
        let progress = self.respond(out, windows);
        if progress != Progress::Done
            && !self.is_request_complete
            && let Some(bytes) = self.pipe.window_update()
        {
            self.received -= bytes;
            out.window_update(self.id, bytes as u32);
        }
        if progress != Progress::Done && matches!(self.state, State::Sending(..)) {
            self.memory.set_purpose(Use::Unread);
        }
        progress
    }

    /// Returns how many bytes of its receive window an unfinished request has used, or `None` if the request is
    /// complete.
    pub(super) fn unfinished_request(&self) -> Option<usize> {
        (!self.is_request_complete).then_some(self.received)
    }

    pub(super) fn note_progress(&self) {
        if let State::Sending(Outgoing::Stream(stream), _) = &self.state {
            stream.record_progress();
        }
    }

    /// Returns the size of the unread responses if the stream is stalled. A stream is stalled if its own flow-control
    /// window (not the connection's) has limited it for at least `duration`, and it has sent less than
    /// [`MAX_UNREAD_BYTES`] during that wait.
    pub(super) fn stalled_bytes(&self, duration: Duration) -> Option<usize> {
        self.window_wait.filter(|(since, _)| since.elapsed() >= duration)?;
        Some(match &self.state {
            State::Sending(Outgoing::Stream(stream), _) => stream.unread(),
            _ => self.data_bytes,
        })
    }

    /// Aborts a stalled response with a reset, because it may have stopped in the middle of a message.
    pub(super) fn abort(&mut self, out: &mut Output) {
        self.reset(status::Code::Unavailable, out);
    }

    /// Resets the stream. An expired deadline uses `CANCEL`, which gRPC clients report as a timeout. Other errors use
    /// `INTERNAL_ERROR`, after which etcd's client resumes its watches. `REFUSED_STREAM` would imply that the request had
    /// no effect.
    fn reset(&mut self, result: status::Code, out: &mut Output) -> Progress {
        let code = if result == status::Code::DeadlineExceeded { Code::Cancel } else { Code::Internal };
        out.reset(self.id, code);
        self.is_request_complete = true;
        if let Some(call) = self.metrics.take() {
            call.end(result as usize);
        }
        Progress::Done
    }

    /// Records the status from the response's final headers in the metrics.
    fn end(&mut self, headers: &HeaderMap) -> Progress {
        if let Some(call) = self.metrics.take() {
            call.end(result_code(headers));
        }
        Progress::Done
    }

    /// Sends the headers. Returns `None` if a body follows.
    fn begin_response(&mut self, response: Response<Outgoing>, out: &mut Output) -> Option<Progress> {
        if response.extensions().get::<CloseConnection>().is_some() {
            // The `GOAWAY` comes first, so that the client does not repeat the call on this connection.
            out.announce_close();
        }
        let is_last = self.omits_body || response.body().is_end_stream();
        out.headers(self.id, Some(response.status()), response.headers(), is_last);
        if is_last {
            return Some(self.end(response.headers()));
        }
        if let Outgoing::Stream(_) = response.body() {
            // A streaming response has its own memory reservation.
            self.memory.resize(0);
        }
        self.state = State::Sending(response.into_body(), Bytes::new());
        None
    }

    fn respond(&mut self, out: &mut Output, windows: &mut Windows) -> Progress {
        loop {
            let mut context = Context::from_waker(&self.waker);
            match &mut self.state {
                State::Running(handler) => {
                    let Poll::Ready(response) = handler.as_mut().poll(&mut context) else {
                        return Progress::Pending;
                    };
                    if let Some(progress) = self.begin_response(response, out) {
                        return progress;
                    }
                }
                State::Sending(_, data) if !data.is_empty() => {
                    let Ok(stream_window @ 1..) = usize::try_from(windows.initial + self.credit) else {
                        self.window_wait.get_or_insert_with(|| (Instant::now(), 0));
                        return Progress::Pending;
                    };
                    if windows.connection == 0 || out.bytes.len() >= MAX_HTTP2_OUTPUT_BYTES {
                        self.window_wait = None;
                        return Progress::Blocked;
                    }
                    let length =
                        data.len().min(MAX_PAYLOAD_BYTES).min(stream_window).min(windows.connection as usize);
                    out.data(self.id, &data[..length]);
                    self.window_wait = self.window_wait.map(|(since, sent)| (since, sent + length));
                    self.window_wait.take_if(|(_, sent)| *sent >= MAX_UNREAD_BYTES);
                    data.advance(length);
                    if let Some(call) = &self.metrics {
                        call.sent(length);
                    }
                    self.credit -= length as i64;
                    windows.connection -= length as i64;
                }
                State::Sending(body, data) => {
                    // Drop the empty slice: it still holds memory that the handler may be waiting for.
                    *data = Bytes::new();
                    let Poll::Ready(frame) = Pin::new(body).poll_frame(&mut context) else {
                        self.window_wait = None;
                        return Progress::Pending;
                    };
                    let frame = match frame {
                        Some(Ok(frame)) => frame,
                        Some(Err(Interrupted(result))) => return self.reset(result, out),
                        None => {
                            out.frame(DATA, END_STREAM, self.id, &[]);
                            return Progress::Done;
                        }
                    };
                    if let Some(trailers) = frame.trailers_ref() {
                        out.headers(self.id, None, trailers, true);
                        return self.end(trailers);
                    }
                    *data = frame.into_data().unwrap_or_default();
                    self.data_bytes = data.len();
                }
            }
        }
    }
}
