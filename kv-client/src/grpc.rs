//! A small gRPC client, for servers of the etcd API.

use std::future::poll_fn;
use std::io;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use hyper::body::{Body, Frame, Incoming};
use hyper::client::conn::http2::{self, SendRequest};
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use percent_encoding::percent_decode_str;
use prost::Message;
use raft_net::connector::Connector;
use tokio::sync::mpsc;

/// The length of the prefix of a gRPC message: a compression flag (1 byte) and the message length (4 bytes).
const PREFIX_BYTES: usize = 5;

/// The HTTP/2 flow-control window: how many unread bytes the server may send for one call.
const WINDOW_BYTES: u32 = 4 << 20;

/// Why a call failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GrpcError {
    /// The server returned an error status.
    #[error("{text} (gRPC code {code})")]
    Status {
        /// The code of the error.
        code: u16,
        /// The description of the error.
        text: String,
    },
    /// The connection has failed, or the server does not use gRPC.
    #[error("{0}")]
    Connection(Arc<dyn std::error::Error + Send + Sync>),
}

fn connection_error(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> GrpcError {
    GrpcError::Connection(Arc::from(error.into()))
}

/// A connection to a server. All clones share it.
#[derive(Clone, Debug)]
pub struct Grpc {
    requests: SendRequest<Outgoing>,
    authority: String,
    /// Extra headers sent with every call.
    headers: Vec<(&'static str, String)>,
}

/// The body of a request, which ends when all senders of the channel are dropped.
struct Outgoing(mpsc::UnboundedReceiver<Bytes>);

/// A streaming gRPC call, with requests of type `Q` and responses of type `A`.
pub struct Call<Q, A> {
    requests: Option<mpsc::UnboundedSender<Bytes>>,
    response: ResponseState,
    buffer: BytesMut,
    trailers: HeaderMap,
    types: PhantomData<fn(Q) -> A>,
}

type ResponseFuture = Pin<Box<dyn Future<Output = hyper::Result<Response<Incoming>>> + Send>>;

enum ResponseState {
    AwaitingHeaders(ResponseFuture),
    Open(Incoming),
}

impl Grpc {
    /// Connects to the server at `address` (`host:port`).
    ///
    /// # Errors
    /// The server does not respond, or does not use HTTP/2.
    pub async fn connect(connector: &dyn Connector, address: &str) -> Result<Self, GrpcError> {
        let stream = connector.connect(address).await.map_err(connection_error)?;
        let mut http = http2::Builder::new(TokioExecutor::new());
        http.initial_stream_window_size(WINDOW_BYTES).initial_connection_window_size(2 * WINDOW_BYTES);
        let (requests, driver) = http.handshake(TokioIo::new(stream)).await.map_err(connection_error)?;
        // The task ends when all clones of the client are dropped, or when the connection fails.
        tokio::spawn(driver);
        Ok(Self { requests, authority: address.to_owned(), headers: Vec::new() })
    }

    /// Adds a header to all calls of this client.
    #[must_use]
    pub fn with_header(mut self, name: &'static str, value: String) -> Self {
        self.headers.push((name, value));
        self
    }

    /// Makes a unary call. The path has the form `package.Service/Method`.
    ///
    /// # Errors
    /// [`GrpcError`]: the call failed or returned no response.
    pub async fn call<Q: Message, A: Message + Default>(
        &self,
        path: &str,
        request: &Q,
    ) -> Result<A, GrpcError> {
        let mut call = self.open::<Q, A>(path)?;
        call.send(request);
        call.end();
        call.next().await?.ok_or_else(|| connection_error("the server sent no response"))
    }

    /// Starts a bidirectional streaming call.
    ///
    /// # Errors
    /// The path or a header is invalid.
    pub fn open<Q, A>(&self, path: &str) -> Result<Call<Q, A>, GrpcError> {
        let (sender, requests) = mpsc::unbounded_channel();
        let mut request = Request::post(format!("http://{}/{path}", self.authority))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let request = request.body(Outgoing(requests)).map_err(connection_error)?;
        let mut client = self.requests.clone();
        let response_future = async move {
            client.ready().await?;
            client.send_request(request).await
        };
        Ok(Call {
            requests: Some(sender),
            response: ResponseState::AwaitingHeaders(Box::pin(response_future)),
            buffer: BytesMut::new(),
            trailers: HeaderMap::new(),
            types: PhantomData,
        })
    }
}

impl<Q: Message, A: Message + Default> Call<Q, A> {
    /// Sends a request. If the call has ended, [`next`](Self::next) returns the reason.
    pub fn send(&self, request: &Q) {
        let mut message = Vec::with_capacity(PREFIX_BYTES + request.encoded_len());
        message.push(0);
        message.extend_from_slice(&u32::try_from(request.encoded_len()).unwrap_or(u32::MAX).to_be_bytes());
        request.encode_raw(&mut message);
        self.send_bytes(message.into());
    }

    /// Sends raw bytes on the request stream, without adding the gRPC message prefix.
    pub fn send_bytes(&self, bytes: Bytes) {
        if let Some(requests) = &self.requests {
            // Sending fails only if the call has ended. The error is ignored, because `next` reports the
            // reason.
            drop(requests.send(bytes));
        }
    }

    /// Closes the request stream. Responses can still arrive.
    pub fn end(&mut self) {
        self.requests = None;
    }

    /// Waits for the response headers.
    ///
    /// # Errors
    /// The connection has failed.
    pub async fn begun(&mut self) -> Result<(), GrpcError> {
        if let ResponseState::AwaitingHeaders(response_future) = &mut self.response {
            let (head, body) = response_future.await.map_err(connection_error)?.into_parts();
            if !head.status.is_success() {
                return Err(connection_error(format!(
                    "the server responded with HTTP status {}",
                    head.status
                )));
            }
            // If a call fails at once, gRPC puts its status in the headers instead of the trailers.
            (self.trailers, self.response) = (head.headers, ResponseState::Open(body));
        }
        Ok(())
    }

    /// Waits for the next response. Returns `None` once the call completes successfully. Cancel-safe.
    ///
    /// # Errors
    /// [`GrpcError`]: the call has failed.
    pub async fn next(&mut self) -> Result<Option<A>, GrpcError> {
        self.begun().await?;
        loop {
            if let Some(&[_, a, b, c, d]) = self.buffer.first_chunk() {
                let length = PREFIX_BYTES + u32::from_be_bytes([a, b, c, d]) as usize;
                if self.buffer.len() >= length {
                    let mut message = self.buffer.split_to(length);
                    message.advance(PREFIX_BYTES);
                    return A::decode(message).map(Some).map_err(connection_error);
                }
            }
            let ResponseState::Open(body) = &mut self.response else {
                unreachable!("the response stream must be open once its headers have arrived")
            };
            match poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await {
                None => return self.result().map(|()| None),
                Some(frame) => match frame.map_err(connection_error)?.into_data() {
                    Ok(data) => self.buffer.extend_from_slice(&data),
                    Err(frame) => self.trailers = frame.into_trailers().unwrap_or_default(),
                },
            }
        }
    }

    /// Returns the result of a call that has ended.
    fn result(&self) -> Result<(), GrpcError> {
        let text = |name| self.trailers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("");
        match text("grpc-status").parse() {
            Ok(0) => Ok(()),
            Ok(code) => Err(GrpcError::Status {
                code,
                text: percent_decode_str(text("grpc-message")).decode_utf8_lossy().into_owned(),
            }),
            Err(_) => Err(connection_error(io::Error::from(io::ErrorKind::UnexpectedEof))),
        }
    }
}

impl Body for Outgoing {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        self.0.poll_recv(context).map(|data| data.map(|data| Ok(Frame::data(data))))
    }
}
