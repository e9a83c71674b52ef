//! Turns a WebSocket's messages into the request body of its call, and the response body into messages.

use std::io::{self, ErrorKind};
use std::mem;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures_util::{FutureExt, SinkExt, Stream, StreamExt, stream};
use hyper::Response;
use hyper::body::Body;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWriteExt, Join, ReadBuf, ReadHalf, WriteHalf, join, split};
use tokio::sync::mpsc::Sender;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::limits::websocket::{
    MAX_WEBSOCKET_COLLECTED_BYTES, MAX_WEBSOCKET_WRITE_BUFFER_BYTES, WEBSOCKET_READ_BUFFER_BYTES,
};
use crate::limits::{CLOSE_TIMEOUT, MAX_JSON_STREAM_MESSAGE_BYTES};
use crate::server::close::close_gracefully;
use crate::server::http::calls::Endpoint;
use crate::server::rpc::Api;
use crate::server::rpc::responses::{Interrupted, Outgoing};
use crate::service::{Share, Use};

/// The length of a client's ping or pong, without its payload.
const CONTROL_HEADER_BYTES: usize = 6;

pub(super) struct Socket {
    stream: WebSocketStream<Join<ChargedReader, WriteHalf<TokioIo<Upgraded>>>>,
    api: Arc<Api>,
    endpoint: &'static Endpoint,
    /// The read buffer, which keeps the size of the longest message.
    buffer: Share,
    /// The parts of the next frame that the call has produced so far.
    parts: Vec<Bytes>,
    parts_memory: Share,
    /// Whether the last frame that was sent left its message unfinished.
    is_inside_message: bool,
}

/// Charges bytes as they arrive, because tungstenite collects a whole message before the call sees any of it.
struct ChargedReader {
    input: ReadHalf<TokioIo<Upgraded>>,
    memory: Share,
}

impl Socket {
    pub(super) async fn new(connection: Upgraded, api: Arc<Api>, endpoint: &'static Endpoint) -> Self {
        let mut max_bytes = MAX_JSON_STREAM_MESSAGE_BYTES;
        if endpoint.is_unary() {
            max_bytes = api.service.parts().request_limits.json_bytes();
        }
        let config = WebSocketConfig::default()
            .read_buffer_size(WEBSOCKET_READ_BUFFER_BYTES)
            .write_buffer_size(0)
            .max_write_buffer_size(MAX_WEBSOCKET_WRITE_BUFFER_BYTES)
            .max_message_size(Some(max_bytes))
            .max_frame_size(Some(max_bytes));
        let (input, output) = split(TokioIo::new(connection));
        let purpose = if endpoint.needs_login { Use::Arriving } else { Use::Anonymous };
        let reader = ChargedReader { input, memory: api.client.memory.charge(purpose, 0) };
        let stream = WebSocketStream::from_raw_socket(join(reader, output), Role::Server, Some(config)).await;
        let buffer = api.client.memory.charge(Use::Open, 0);
        let parts_memory = api.client.memory.charge(Use::Encoding, 0);
        Self { stream, api, endpoint, buffer, parts: Vec::new(), parts_memory, is_inside_message: false }
    }

    /// Runs the call until either side ends it. Returning drops the call, which cancels it.
    pub(super) async fn relay(
        &mut self,
        requests: Sender<Bytes>,
        call: impl Future<Output = Response<Outgoing>>,
    ) -> Result<CloseCode, Error> {
        let mut requests = Some(requests);
        let mut parts = pin!(call.map(response_parts).flatten_stream());
        let mut stopping = self.api.stopping.clone();
        let mut has_request = false;
        loop {
            tokio::select! {
                is_open = self.receive(requests.as_ref()) => {
                    if !is_open? {
                        return Ok(CloseCode::Normal);
                    }
                    has_request = true;
                    requests.take_if(|_| !self.endpoint.is_bidi_stream());
                }
                part = parts.next() => match part {
                    Some(Ok((data, ends_message))) => self.send(data, ends_message).await?,
                    Some(Err(Interrupted(_))) => return Ok(CloseCode::Error),
                    None if self.is_inside_message || !self.parts.is_empty() => {
                        return self.send(Bytes::new(), true).await.map(|()| CloseCode::Normal);
                    }
                    None => return Ok(CloseCode::Normal),
                },
                // Once it has a request, the call either finishes or reports the shutdown itself.
                () = stopping.wait_for(|stops| *stops).map(drop), if !has_request => return Ok(CloseCode::Away),
            }
        }
    }

    /// Passes the next message to the call, or discards it if the call reads no more. Returns whether the socket is still
    /// open. Cancel-safe.
    async fn receive(&mut self, requests: Option<&Sender<Bytes>>) -> Result<bool, Error> {
        let permit = match requests {
            Some(requests) => requests.reserve().await.ok(),
            None => None,
        };
        while let Some(message) = self.stream.next().await.transpose()? {
            let arriving = &mut self.stream.get_mut().reader_mut().memory;
            match message {
                Message::Close(_) => break,
                Message::Ping(data) | Message::Pong(data) => {
                    arriving.resize(arriving.bytes().saturating_sub(CONTROL_HEADER_BYTES + data.len()));
                }
                message => {
                    arriving.resize(0);
                    self.buffer.resize(self.buffer.bytes().max(message.len()));
                    if let Some(permit) = permit {
                        permit.send(message.into_data());
                    }
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Sends a message as one frame, because some clients parse each frame as a message. That means collecting its parts,
    /// so a very long range, or any on a node without spare memory, is sent in fragments.
    async fn send(&mut self, data: Bytes, ends_message: bool) -> Result<(), Error> {
        let bytes = self.parts_memory.bytes() + data.len();
        let may_collect = !ends_message && !self.is_inside_message && bytes <= MAX_WEBSOCKET_COLLECTED_BYTES;
        if may_collect && self.api.client.memory.has_spare_memory() && self.parts_memory.try_resize(bytes) {
            // The call produces its next part only when this one is dropped.
            self.parts.push(Bytes::copy_from_slice(&data));
            return Ok(());
        }
        self.parts_memory.set_purpose(Use::Unread);
        let kind = if self.is_inside_message { Data::Continue } else { Data::Text };
        let header =
            FrameHeader { is_final: ends_message, opcode: OpCode::Data(kind), ..FrameHeader::default() };
        let mut head = Vec::new();
        header.format(bytes as u64, &mut head)?;
        self.is_inside_message = !ends_message;
        // tungstenite would copy the frame into a buffer that never shrinks, so it writes only its own pongs.
        self.stream.flush().await?;
        let output = self.stream.get_mut().writer_mut();
        let mut head = &head[..];
        for part in mem::take(&mut self.parts).into_iter().chain([data]) {
            output.write_all_buf(&mut Buf::chain(&mut head, part)).await?;
        }
        output.flush().await?;
        self.parts_memory = self.api.client.memory.charge(Use::Encoding, 0);
        Ok(())
    }

    /// Tells the client why the socket closes, if it still listens.
    pub(super) async fn close(mut self, result: Result<CloseCode, Error>) {
        let (code, reason) = match result {
            Ok(code) => (code, String::new()),
            Err(Error::Capacity(error)) => (CloseCode::Size, error.to_string()),
            Err(Error::Io(error)) if error.kind() == ErrorKind::OutOfMemory => {
                (CloseCode::Again, "too many requests".to_owned())
            }
            Err(error) => {
                tracing::debug!(%error, "client's WebSocket failed");
                (CloseCode::Protocol, String::new())
            }
        };
        let closing = async {
            if self.stream.close(Some(CloseFrame { code, reason: reason.into() })).await.is_err() {
                // If the client has closed first, the reply is waiting in the write buffer.
                _ = self.stream.flush().await;
            }
            let (reader, output) = self.stream.into_inner().into_inner();
            close_gracefully(Box::new(reader.input.unsplit(output))).await;
        };
        _ = timeout(CLOSE_TIMEOUT, closing).await;
    }
}

/// Yields the chunks of a response, and whether each one ends a message. In a stream, each message ends with a line break.
fn response_parts(response: Response<Outgoing>) -> impl Stream<Item = Result<(Bytes, bool), Interrupted>> {
    let mut body = response.into_body();
    stream::poll_fn(move |context| {
        let Some(frame) = ready!(Pin::new(&mut body).poll_frame(context)?) else { return Poll::Ready(None) };
        let mut data = frame.into_data().unwrap_or_default();
        let ends_line = data.ends_with(b"\n");
        data.truncate(data.len() - usize::from(ends_line));
        Poll::Ready(Some(Ok((data, ends_line || body.is_end_stream()))))
    })
}

impl AsyncRead for ChargedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        ready!(Pin::new(&mut self.input).poll_read(context, into))?;
        let bytes = self.memory.bytes() + into.filled().len() - before;
        if !self.memory.try_resize(bytes) {
            return Poll::Ready(Err(ErrorKind::OutOfMemory.into()));
        }
        Poll::Ready(Ok(()))
    }
}
