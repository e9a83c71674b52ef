//! Reads HTTP request bodies through one interface for HTTP/1, HTTP/2 and WebSockets.

use std::future::poll_fn;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use hyper::body::Body;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;

use super::errors::too_many_requests;
use super::status::{Code, Status};
use crate::limits::windows::MIN_WINDOW_UPDATE_BYTES;
use crate::limits::{MAX_UNCHARGED_REQUEST_BYTES, REQUEST_ARRIVAL_TIMEOUT};
use crate::service::{Account, Share, Use};

pub(crate) enum Incoming {
    Http1(Http1Body),
    Http2(Arc<Pipe>),
    WebSocket(Receiver<Bytes>),
}

impl Incoming {
    /// Returns the next bytes, or `None` at the end of the body.
    pub(crate) fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        match self {
            Self::Http1(body) => body.poll_data(context),
            Self::Http2(pipe) => pipe.poll_data(context),
            Self::WebSocket(messages) => messages.poll_recv(context).map(Ok),
        }
    }

    pub(super) fn content_length(&self) -> Option<u64> {
        match self {
            Self::Http1(body) => body.0.as_ref()?.size_hint().exact(),
            Self::Http2(_) | Self::WebSocket(_) => None,
        }
    }
}

/// An HTTP/1 request body. Holds `None` once the body has ended.
pub(crate) struct Http1Body(Option<hyper::body::Incoming>);

impl From<hyper::body::Incoming> for Incoming {
    fn from(body: hyper::body::Incoming) -> Self {
        Self::Http1(Http1Body(Some(body)))
    }
}

impl Http1Body {
    fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        let Some(body) = &mut self.0 else { return Poll::Ready(Ok(None)) };
        let frame = ready!(Pin::new(body).poll_frame(context)).transpose();
        let data = frame.map(|frame| frame.and_then(|frame| frame.into_data().ok()));
        if !matches!(data, Ok(Some(_))) {
            self.0 = None;
        }
        Poll::Ready(
            data.map_err(|error| Status::new(Code::Unavailable, format!("cannot read the request: {error}"))),
        )
    }
}

impl Drop for Http1Body {
    /// Discards the rest of a request that the node has answered early. Closing the connection instead would make the
    /// client's write fail, and the client would not read the response.
    fn drop(&mut self) {
        if let Some(mut body) = self.0.take().filter(|body| !body.is_end_stream())
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(async move {
                let discard = async {
                    while let Some(Ok(_)) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
                    }
                };
                _ = timeout(REQUEST_ARRIVAL_TIMEOUT, discard).await;
            });
        }
    }
}

/// The bytes of an HTTP/2 request that the handler has not read. All frames share one buffer, so many small frames need
/// no more memory than their data.
pub(crate) struct Pipe {
    state: Mutex<State>,
    /// Wakes the stream when a window update is due.
    stream: Waker,
}

struct State {
    data: Vec<u8>,
    memory: Share,
    /// The bytes that the handler has read since the last window update.
    read: usize,
    is_complete: bool,
    out_of_memory: bool,
    reader: Option<Waker>,
}

impl Pipe {
    pub(crate) fn new(account: &Arc<Account>, stream: Waker) -> Arc<Self> {
        let memory = account.charge(Use::Arriving, 0);
        let state = State {
            data: Vec::new(),
            memory,
            read: 0,
            is_complete: false,
            out_of_memory: false,
            reader: None,
        };
        Arc::new(Self { state: Mutex::new(state), stream })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Adds bytes that have arrived. If the connection has no memory for them, the handler gets an error.
    pub(crate) fn push(&self, data: &[u8], padding: usize, is_last: bool) {
        let mut state = self.state();
        state.data.extend_from_slice(data);
        let bytes = state.data.capacity().saturating_sub(MAX_UNCHARGED_REQUEST_BYTES);
        if state.out_of_memory || !state.memory.try_resize(bytes) {
            (state.out_of_memory, state.data) = (true, Vec::new());
            state.memory.resize(0);
        }
        state.is_complete = is_last;
        self.count_read(&mut state, padding);
        if let Some(reader) = state.reader.take() {
            reader.wake();
        }
    }

    /// Returns the bytes for a window update, if one is due.
    pub(crate) fn window_update(&self) -> Option<usize> {
        let mut state = self.state();
        (state.read >= MIN_WINDOW_UPDATE_BYTES).then(|| mem::take(&mut state.read))
    }

    fn count_read(&self, state: &mut State, bytes: usize) {
        state.read += bytes;
        if state.read >= MIN_WINDOW_UPDATE_BYTES {
            self.stream.wake_by_ref();
        }
    }

    fn poll_data(&self, context: &Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        let mut state = self.state();
        if state.out_of_memory {
            return Poll::Ready(Err(too_many_requests()));
        }
        if state.data.is_empty() && !state.is_complete {
            state.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let data = mem::take(&mut state.data);
        state.memory.resize(0);
        self.count_read(&mut state, data.len());
        Poll::Ready(Ok((!data.is_empty()).then(|| data.into())))
    }
}
