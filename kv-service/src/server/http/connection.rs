//! Serves one HTTP connection. gRPC clients use HTTP/2 from the first byte, and all other clients
//! use HTTP/1.1.

use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use raft_net::connector::BoxStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::authority::AuthorityFilter;
use super::routes;
use crate::server::rpc::Api;
use crate::server::rpc::responses::Outgoing;

/// The HTTP version of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    Http1,
    Http2,
}

/// The maximum number of concurrent calls on one connection. The client delays further calls. The limit is
/// high because some clients use one connection for everything, and open a call for each watch and each
/// waiting lock.
const MOST_CALLS: u32 = 1 << 14;

/// The HTTP/2 flow-control window of a connection, in bytes.
const CONNECTION_WINDOW: u32 = 1 << 20;

/// The HTTP/2 flow-control window of one call, in bytes.
const CALL_WINDOW: u32 = 256 << 10;

/// The maximum length of the headers of a request, in bytes.
const HEADER_BYTES: u32 = 16 << 10;

/// The size of each socket read, in bytes, while [`AuthorityFilter`] searches for the first call.
const READ_BYTES: usize = 4 << 10;

/// The interval of the HTTP/2 pings that check whether the client of an idle connection still
/// exists.
const PING_EVERY: Duration = Duration::from_secs(30);

/// The node closes a connection with unsent bytes if the client reads nothing for this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit for the client's answer to an HTTP/2 ping.
const PING_TIMEOUT: Duration = Duration::from_secs(20);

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
) -> Result<(), hyper::Error> {
    let mut stopping = api.stopping.clone();
    let api = Arc::new(api);
    let answer = service_fn(move |request: Request<Incoming>| {
        let api = Arc::clone(&api);
        async move { Ok::<Response<Outgoing>, Infallible>(routes::answer(api, request).await) }
    });
    let first = match version {
        Version::Http1 => AuthorityFilter::ignored(first),
        Version::Http2 => AuthorityFilter::within(first),
    };
    let stream = TokioIo::new(Sniffed { first, stream, stall: None });
    match version {
        Version::Http1 => {
            let mut http = http1::Builder::new();
            http.timer(TokioTimer::new()).max_buf_size(HEADER_BYTES as usize);
            let mut connection = pin!(http.serve_connection(stream, answer));
            tokio::select! {
                ended = connection.as_mut() => return ended,
                _ = stopping.changed() => connection.as_mut().graceful_shutdown(),
            }
            connection.await
        }
        Version::Http2 => {
            let mut http = http2::Builder::new(TokioExecutor::new());
            http.timer(TokioTimer::new())
                .auto_date_header(false)
                .max_concurrent_streams(MOST_CALLS)
                .max_pending_accept_reset_streams(Some(MOST_CALLS as usize))
                .initial_connection_window_size(CONNECTION_WINDOW)
                .initial_stream_window_size(CALL_WINDOW)
                .max_header_list_size(HEADER_BYTES)
                .keep_alive_interval(PING_EVERY)
                .keep_alive_timeout(PING_TIMEOUT);
            let mut connection = pin!(http.serve_connection(stream, answer));
            tokio::select! {
                ended = connection.as_mut() => return ended,
                _ = stopping.changed() => connection.as_mut().graceful_shutdown(),
            }
            connection.await
        }
    }
}

/// A connection whose first bytes the node has already read, to detect the protocol. A write fails
/// if the client reads nothing for [`STALL_TIMEOUT`].
struct Sniffed {
    first: AuthorityFilter,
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
        while !self.first.is_over() {
            let ready = self.first.take(into.remaining());
            if !ready.is_empty() {
                into.put_slice(&ready);
                return Poll::Ready(Ok(()));
            }
            let mut bytes = [0; READ_BYTES];
            let mut arrived = ReadBuf::new(&mut bytes);
            ready!(Pin::new(&mut self.stream).poll_read(context, &mut arrived))?;
            self.first.add(arrived.filled());
        }
        Pin::new(&mut self.stream).poll_read(context, into)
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
