//! Serves one HTTP connection. gRPC clients use HTTP/2 from the first byte, and all other clients
//! use HTTP/1.1, from which they can upgrade to a WebSocket.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use bytes::BytesMut;
use futures_util::FutureExt;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use raft_net::connector::BoxStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use super::http2::{self, Resources};
use super::routes;
use super::websocket::Upgrade;
use crate::limits::MAX_HTTP_HEADER_BYTES;
use crate::server::error::ConnectionError;
use crate::server::rpc::Api;
use crate::server::rpc::body::Incoming;
use crate::server::rpc::responses::Outgoing;

/// The HTTP version of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    Http1,
    Http2,
}

/// Serves a client until it disconnects. On shutdown, returns once all in-flight calls have completed.
///
/// # Errors
/// The connection has failed, or the client has violated the protocol.
pub(crate) async fn serve(
    stream: BoxStream,
    first_bytes: BytesMut,
    version: Version,
    api: Api,
) -> Result<(), ConnectionError> {
    let (stopping, calls) = (api.stopping.clone(), Arc::clone(api.service.grpc_calls()));
    let max_streams = api.service.parts().config.max_streams;
    let (resources, api) =
        (Resources { account: Arc::clone(&api.client.memory), calls, max_streams }, Arc::new(api));
    let handler = move |request| routes::handle(Arc::clone(&api), version, request);
    serve_with(stream, first_bytes, version, resources, stopping, handler).await
}

/// Like [`serve`], but with a custom handler.
pub(crate) async fn serve_with<F: Future<Output = Response<Outgoing>>>(
    stream: BoxStream,
    first_bytes: BytesMut,
    version: Version,
    resources: Resources,
    mut stopping: watch::Receiver<bool>,
    handler: impl Fn(Request<Incoming>) -> F,
) -> Result<(), ConnectionError> {
    let stream = Sniffed { first_bytes, stream };
    if version == Version::Http2 {
        return Ok(Box::pin(http2::serve(Box::new(stream), resources, stopping, handler)).await?);
    }
    let upgrade = OnceLock::<Box<Upgrade>>::new();
    let service = service_fn(|request: Request<hyper::body::Incoming>| {
        handler(request.map(Incoming::from)).map(|mut response| {
            if let Some(accepted) = response.extensions_mut().remove() {
                upgrade.get_or_init(|| accepted);
            }
            Ok::<_, Infallible>(response)
        })
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).max_buf_size(MAX_HTTP_HEADER_BYTES);
    let mut connection = Box::pin(http.serve_connection(TokioIo::new(stream), service).with_upgrades());
    tokio::select! {
        ended = connection.as_mut() => ended?,
        _ = stopping.changed() => {
            connection.as_mut().graceful_shutdown();
            connection.as_mut().await?;
        }
    }
    drop(connection);
    match upgrade.into_inner() {
        Some(upgrade) => Box::pin(upgrade.serve(handler)).await,
        None => Ok(()),
    }
}

/// A connection whose first bytes the node has already read, to detect the protocol.
pub(crate) struct Sniffed {
    pub(crate) first_bytes: BytesMut,
    pub(crate) stream: BoxStream,
}

impl AsyncRead for Sniffed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.first_bytes.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, into);
        }
        let (now, later) = self.first_bytes.split_at(self.first_bytes.len().min(into.remaining()));
        into.put_slice(now);
        self.first_bytes = later.into();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Sniffed {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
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
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
