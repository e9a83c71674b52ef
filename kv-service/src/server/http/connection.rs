//! Serves one HTTP connection. gRPC clients use HTTP/2 from the first byte, and all other clients
//! use HTTP/1.1, from which they can upgrade to a WebSocket.

use std::io;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use futures_util::FutureExt;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use raft_net::connector::BoxStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::gate::Unanswered;
use super::header_timer::HeaderTimer;
use super::http2::{self, Resources};
use super::routes;
use super::websocket::Upgrade;
use crate::limits::MAX_HTTP_HEADER_BYTES;
use crate::server::error::ConnectionError;
use crate::server::rpc::Api;
use crate::server::rpc::body::Incoming;
use crate::server::rpc::responses::{CloseConnection, Outgoing};

/// The HTTP version of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    Http1,
    Http2,
}

/// Serves a client until it disconnects. If the node shuts down or stops serving keys, returns once all in-flight calls
/// have completed. While `is_crowded`, idle HTTP/1 connections are closed.
///
/// # Errors
/// The connection has failed, or the client has violated the protocol.
pub(crate) async fn serve(
    mut stream: BoxStream,
    mut first_bytes: BytesMut,
    version: Version,
    api: Api,
    is_crowded: Arc<AtomicBool>,
) -> Result<(), ConnectionError> {
    Box::pin(Unanswered { stream: &mut stream, bytes: &mut first_bytes, version }.admit(&api)).await?;
    let mut stopping = api.stopping.clone();
    let service = Arc::clone(&api.service);
    let closing = async {
        tokio::select! {
            biased;
            _ = stopping.changed() => {}
            () = service.stops_serving() => {}
        }
    };
    let resources = Resources {
        account: Arc::clone(&api.client.memory),
        calls: Arc::clone(service.grpc_calls()),
        max_streams: service.parts().config.max_streams,
    };
    let api = Arc::new(api);
    let handler = move |request| routes::handle(Arc::clone(&api), version, request);
    serve_with(Sniffed::new(first_bytes, stream), version, resources, is_crowded, Box::pin(closing), handler)
        .await
}

/// Like [`serve`], but with a custom handler, and a custom event that closes the connection.
pub(crate) async fn serve_with<F: Future<Output = Response<Outgoing>>>(
    stream: Sniffed,
    version: Version,
    resources: Resources,
    is_crowded: Arc<AtomicBool>,
    closing: impl Future<Output = ()>,
    handler: impl Fn(Request<Incoming>) -> F,
) -> Result<(), ConnectionError> {
    if version == Version::Http2 {
        return Ok(Box::pin(http2::serve(Box::new(stream), resources, closing, handler)).await?);
    }
    let upgrade = OnceLock::<Box<Upgrade>>::new();
    let service = service_fn(|request: Request<hyper::body::Incoming>| {
        handler(request.map(Incoming::from)).map(|mut response| {
            if let Some(accepted) = response.extensions_mut().remove() {
                upgrade.get_or_init(|| accepted);
            }
            if response.extensions().get::<CloseConnection>().is_some() {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, !>(response)
        })
    });
    let mut http = http1::Builder::new();
    http.timer(HeaderTimer { has_input: Arc::clone(&stream.has_input), is_crowded });
    http.max_buf_size(MAX_HTTP_HEADER_BYTES);
    let mut connection = Box::pin(http.serve_connection(TokioIo::new(stream), service).with_upgrades());
    tokio::select! {
        ended = connection.as_mut() => ended?,
        () = closing => {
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
    first_bytes: BytesMut,
    stream: BoxStream,
    /// See [`HeaderTimer::has_input`].
    has_input: Arc<AtomicBool>,
}

impl Sniffed {
    pub(crate) fn new(first_bytes: BytesMut, stream: BoxStream) -> Self {
        Self { first_bytes, stream, has_input: Arc::default() }
    }
}

impl AsyncRead for Sniffed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.first_bytes.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(context, into))?;
        } else {
            let (now, later) = self.first_bytes.split_at(self.first_bytes.len().min(into.remaining()));
            into.put_slice(now);
            self.first_bytes = later.into();
        }
        self.has_input.store(true, Relaxed);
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
