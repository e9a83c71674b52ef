//! Serves one HTTP connection. gRPC clients use HTTP/2 from the first byte, and all other clients
//! use HTTP/1.1.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::BytesMut;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use raft_net::connector::BoxStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Sleep, sleep};

use super::{http2, routes};
use crate::limits::{MAX_HTTP_HEADER_BYTES, STALL_TIMEOUT};
use crate::server::error::ConnectionError;
use crate::server::rpc::Api;
use crate::server::rpc::body::Incoming;
use crate::server::rpc::responses::Outgoing;
use crate::service::{Account, GrpcCalls};

/// The HTTP version of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    Http1,
    Http2,
}

/// Serves a client until the client closes the connection. If the node stops, the function returns
/// after all open calls were answered.
///
/// # Errors
/// The connection has failed, or the client has violated the protocol.
pub(crate) async fn serve(
    stream: BoxStream,
    first: BytesMut,
    version: Version,
    api: Api,
) -> Result<(), ConnectionError> {
    let (stopping, calls) = (api.stopping.clone(), Arc::clone(api.service.grpc_calls()));
    let (account, api) = (Arc::clone(&api.client.memory), Arc::new(api));
    let answer = move |request| routes::answer(Arc::clone(&api), version, request);
    serve_with(stream, first, version, account, calls, stopping, answer).await
}

/// Like [`serve`], with any handler.
pub(crate) async fn serve_with<F: Future<Output = Response<Outgoing>>>(
    stream: BoxStream,
    first: BytesMut,
    version: Version,
    account: Arc<Account>,
    calls: Arc<GrpcCalls>,
    mut stopping: watch::Receiver<bool>,
    answer: impl Fn(Request<Incoming>) -> F,
) -> Result<(), ConnectionError> {
    let stream = Sniffed { first, stream, stall: None };
    if version == Version::Http2 {
        return Ok(Box::pin(http2::serve(Box::new(stream), account, calls, stopping, answer)).await?);
    }
    let answer = service_fn(move |request: Request<_>| {
        let response = answer(request.map(Incoming::Http1));
        async { Ok::<_, Infallible>(response.await) }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).max_buf_size(MAX_HTTP_HEADER_BYTES);
    let mut connection = Box::pin(http.serve_connection(TokioIo::new(stream), answer));
    tokio::select! {
        ended = connection.as_mut() => return Ok(ended?),
        _ = stopping.changed() => connection.as_mut().graceful_shutdown(),
    }
    Ok(connection.await?)
}

/// A connection whose first bytes the node has already read, to detect the protocol. A write fails
/// if the client reads nothing for [`STALL_TIMEOUT`].
struct Sniffed {
    first: BytesMut,
    stream: BoxStream,
    /// The timer for a blocked write, or `None` if no write is blocked.
    stall: Option<Pin<Box<Sleep>>>,
}

impl Sniffed {
    fn check_stall(
        &mut self,
        written: Poll<io::Result<usize>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.stall = None;
            return written;
        }
        let stall = self.stall.get_or_insert_with(|| Box::pin(sleep(STALL_TIMEOUT)));
        stall.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Sniffed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.first.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, into);
        }
        let (now, later) = self.first.split_at(self.first.len().min(into.remaining()));
        into.put_slice(now);
        self.first = later.into();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Sniffed {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.check_stall(written, context)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.check_stall(written, context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
