//! Keeps etcd clients away from a node that is not [`Lifecycle::Serving`]. ADR 0052 has the reasons.
//!
//! Invariant (no stale service): an etcd API call starts only on a serving node.
//!
//! A balancer uses every connection that is complete, so the node sends nothing on an etcd client's connection. A joining
//! node holds the connection, and any other closes it. Probes and pages are told apart by their request method.

use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use hyper::{Request, Response};
use raft_net::connector::BoxStream;
use tokio::io::AsyncReadExt;
use tokio::time::{sleep, timeout};

use super::Version;
use super::calls::{Endpoint, Route};
use super::http2::first_method;
use crate::limits::MAX_REQUEST_TIMEOUT;
use crate::limits::connections::{FIRST_REQUEST_TIMEOUT, MAX_HELD_BYTES};
use crate::server::rpc::body::Incoming;
use crate::server::rpc::exchange::request_timeout;
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::responses::Outgoing;
use crate::server::rpc::retries::{Refused, Retries};
use crate::server::rpc::status::Status;
use crate::server::rpc::{Api, Scope, errors};
use crate::service::Lifecycle;

/// A connection on which the node has sent nothing yet. All methods are cancel-safe.
pub(crate) struct Unanswered<'a> {
    pub(crate) stream: &'a mut BoxStream,
    /// Everything that was read from `stream`.
    pub(crate) bytes: &'a mut BytesMut,
    pub(crate) version: Version,
}

impl Unanswered<'_> {
    /// Returns once the connection may be served.
    ///
    /// # Errors
    /// The client has left, or the connection must be closed.
    pub(super) async fn admit(mut self, api: &Api) -> io::Result<()> {
        if api.scope == Scope::Monitoring {
            return Ok(());
        }
        tokio::select! {
            biased;
            joined = joined(api) => match joined {
                Ok(()) => Ok(()),
                Err(_not_serving) => self.reject_etcd_client().await,
            },
            page = self.hold_etcd_client() => page,
        }
    }

    /// Returns for a probe or a page. For an etcd client, fails when the client leaves.
    pub(crate) async fn hold_etcd_client(&mut self) -> io::Result<()> {
        if self.requests_page().await? {
            return Ok(());
        }
        while self.bytes.len() < MAX_HELD_BYTES {
            read_more(self.stream, self.bytes).await?;
        }
        sleep(MAX_REQUEST_TIMEOUT).await;
        Err(io::ErrorKind::TimedOut.into())
    }

    /// Returns for a probe or a page, and fails for an etcd client.
    pub(crate) async fn reject_etcd_client(&mut self) -> io::Result<()> {
        match timeout(FIRST_REQUEST_TIMEOUT, self.requests_page()).await {
            Ok(Ok(true)) => Ok(()),
            _ => Err(io::Error::other("the node takes no etcd clients")),
        }
    }

    /// Whether the first request is a `GET`, `HEAD` or `OPTIONS`. Stays pending for a gRPC channel, which sends no request
    /// before it has the node's `SETTINGS`.
    async fn requests_page(&mut self) -> io::Result<bool> {
        if self.version == Version::Http1 {
            return Ok(matches!(self.bytes.first_chunk(), Some(b"GET " | b"HEAD" | b"OPTI")));
        }
        while self.bytes.len() < MAX_HELD_BYTES {
            if let Some(method) = first_method(self.bytes) {
                return Ok(method.is_safe());
            }
            read_more(self.stream, self.bytes).await?;
        }
        Ok(false)
    }
}

/// Appends the connection's next bytes to `bytes`. The end of the connection is an error.
pub(crate) async fn read_more(stream: &mut BoxStream, bytes: &mut BytesMut) -> io::Result<()> {
    match stream.read_buf(bytes).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

/// Waits while the node is [`Lifecycle::Joining`]. Fails if it then does not serve.
async fn joined(api: &Api) -> Result<(), Status> {
    let mut stopping = api.stopping.clone();
    tokio::select! {
        biased;
        _ = api.service.health().wait_for(|now| now.lifecycle() != Lifecycle::Joining) => api.check_serving(),
        _ = stopping.wait_for(|stops| *stops) => Err(errors::stopped()),
    }
}

/// Handles a call on a connection that began with a page request, or is about to close. `route` starts the call.
pub(super) async fn hold_call(
    api: Arc<Api>,
    encoding: Encoding,
    request: Request<Incoming>,
    route: fn(Arc<Api>, Request<Incoming>) -> Route,
) -> Response<Outgoing> {
    let limit = request_timeout(&api.service, request.headers());
    match timeout(limit, joined(&api)).await.unwrap_or_else(|_elapsed| api.check_serving()) {
        Ok(()) => route(api, request).run().await,
        Err(reason) => refuse_call(encoding, &request, reason),
    }
}

/// The response of a node that is not serving.
pub(crate) fn refuse_call(
    encoding: Encoding,
    request: &Request<Incoming>,
    reason: Status,
) -> Response<Outgoing> {
    let call = match Endpoint::by_path(request.uri().path()) {
        Some(endpoint) if !endpoint.is_unary() => Refused::Stream { needs_leader: false },
        _ => Refused::Write,
    };
    let retries = Retries::of(encoding, request.headers());
    encoding.error_response(&retries.refusal(call, reason, false))
}
