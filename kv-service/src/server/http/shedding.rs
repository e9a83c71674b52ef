//! Moves clients away from a node that is not [`Lifecycle::Serving`], while operators can still reach it.
//!
//! etcd completes no connection before it has joined, and exits when it is removed. This node must answer rescue calls,
//! and cannot tell an operator from an application before the first call. So it delays each new gRPC channel, which
//! makes a balancer prefer the other members. If a call needs keys, the node refuses it in a way that its [`Client`]
//! repeats, and closes the connection. ADR 0052 explains the alternatives.

use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use hyper::{Request, Response, StatusCode};
use raft_net::connector::BoxStream;
use tokio::time::{Instant, timeout};

use super::calls::{Endpoint, Requires, Route};
use super::http2::{await_request, has_default_settings};
use crate::limits::shedding::{MAX_CHANNEL_DELAY_TIME, RETRY_PACING_TIME};
use crate::server::rpc::body::Incoming;
use crate::server::rpc::exchange::{request_timeout, requires_leader};
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::responses::{CloseConnection, Outgoing};
use crate::server::rpc::retries::{is_go_client, not_started};
use crate::server::rpc::status::{Code, Status, result_code};
use crate::server::rpc::{Api, errors};
use crate::service::{Condition, Lifecycle};

/// How a client repeats a call that the node has not started.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Client {
    /// etcd's Go client makes 100 attempts, which the delay of its channels paces.
    Go,
    /// gRPC's libraries for C and Java repeat an unprocessed call once. That attempt must not reach this node, so the
    /// node completes no more channels from that address, as etcd would.
    Channel,
    /// Any other client gets the error, so its call waits for a joining node instead.
    Other,
}

/// Whether [`handle`] must see each call. A serving node without a quorum sheds only the Go client, and only once that has
/// made a call that needs a leader.
pub(super) fn may_shed(now: &Condition) -> bool {
    now.lifecycle() != Lifecycle::Serving || now.lacks_quorum
}

/// Delays a new HTTP/2 connection while the node is not serving, and returns whether it belongs to a [`Client::Channel`].
/// A client that sends a request without waiting for the node's `SETTINGS` has already chosen this node, and is not
/// delayed.
///
/// # Errors
/// The connection has failed, or must fail so that its client tries another endpoint.
pub(super) async fn delay_channel(
    api: &Api,
    stream: &mut BoxStream,
    bytes: &mut BytesMut,
) -> io::Result<bool> {
    if let Ok(result) = timeout(RETRY_PACING_TIME, await_service_or_request(api, stream, bytes)).await {
        return result.map(|()| false);
    }
    // gRPC for Go changes no setting. `etcdctl` and the kubelet use it, and must always get through.
    if has_default_settings(bytes) || api.service.lifecycle() == Lifecycle::Serving {
        return Ok(false);
    }
    if !api.policy.shed_clients.contains(api.client.source) {
        return Ok(true);
    }
    if api.service.lifecycle() == Lifecycle::Joining
        && let Ok(result) =
            timeout(MAX_CHANNEL_DELAY_TIME, await_service_or_request(api, stream, bytes)).await
    {
        return result.map(|()| false);
    }
    Err(io::Error::other("the node cannot serve keys, so the client should use another endpoint"))
}

async fn await_service_or_request(api: &Api, stream: &mut BoxStream, bytes: &mut BytesMut) -> io::Result<()> {
    let was_shed = || api.policy.shed_clients.contains(api.client.source);
    let is_welcome =
        |now: &Condition| now.lifecycle() == Lifecycle::Serving && !(now.lacks_quorum && was_shed());
    tokio::select! {
        biased;
        _ = api.service.health().wait_for(is_welcome) => Ok(()),
        method = await_request(stream, bytes) => method.map(drop),
    }
}

/// Handles a call that arrived while the node [may shed](may_shed) its clients. `route` starts it.
pub(super) async fn handle(
    api: Arc<Api>,
    endpoint: &'static Endpoint,
    encoding: Encoding,
    request: Request<Incoming>,
    route: fn(Arc<Api>, Request<Incoming>) -> Route,
) -> Response<Outgoing> {
    let needs_leader = requires_leader(encoding, request.headers());
    // Such a caller wants to fail without a leader, so its retries must not wait for a new connection.
    let fails_fast = needs_leader && endpoint.is_unary() && api.service.lifecycle() == Lifecycle::Joining;
    let client = match encoding {
        Encoding::Grpc if is_go_client(request.headers()) => Client::Go,
        Encoding::Grpc if api.is_delayed_channel && !fails_fast => Client::Channel,
        Encoding::Grpc | Encoding::Json => Client::Other,
    };
    let deadline = Instant::now() + request_timeout(&api.service, request.headers());
    let Err(reason) = admit(&api, endpoint, client, needs_leader, deadline).await else {
        let mut response = route(Arc::clone(&api), request).run().await;
        let is_refused = is_unavailable(encoding, &response);
        if is_refused && api.service.lifecycle() != Lifecycle::Serving && !fails_fast {
            response.extensions_mut().insert(CloseConnection::AfterResponse);
        } else if is_refused && client == Client::Go && !needs_leader && !api.is_health_check() {
            // The node has no quorum. Delaying the next connection paces the client's attempts without holding its calls.
            api.policy.shed_clients.add(api.client.source);
            response.extensions_mut().insert(CloseConnection::AfterResponse);
        }
        return response;
    };
    if fails_fast && api.service.health().current().lacks_quorum {
        let mut response = encoding.error_response(&errors::no_leader());
        if !endpoint.is_repeatable {
            response.extensions_mut().insert(CloseConnection::AfterResponse);
        }
        return response;
    }
    let mut response = encoding.error_response(&endpoint.refusal(client == Client::Go, reason));
    if client == Client::Channel {
        api.policy.shed_clients.add(api.client.source);
        response.extensions_mut().insert(CloseConnection::Unprocessed);
    } else {
        response.extensions_mut().insert(CloseConnection::AfterResponse);
    }
    response
}

/// Refuses a call that arrives before the node has a service.
pub(crate) fn refuse_while_starting(request: &Request<Incoming>, reason: Status) -> Response<Outgoing> {
    let status = match Endpoint::by_grpc_path(request.uri().path()) {
        Some(endpoint) => endpoint.refusal(is_go_client(request.headers()), reason),
        None => reason,
    };
    let mut response = Encoding::from_headers(request.headers()).error_response(&status);
    response.extensions_mut().insert(CloseConnection::AfterResponse);
    response
}

/// Decides whether the call may start. It can first wait for the node to catch up.
async fn admit(
    api: &Api,
    endpoint: &Endpoint,
    client: Client,
    needs_leader: bool,
    deadline: Instant,
) -> Result<(), Status> {
    let service = &api.service;
    let lifecycle = service.lifecycle();
    match endpoint.requires {
        Requires::Nothing => return Ok(()),
        Requires::Leader if service.has_leader() && lifecycle != Lifecycle::Removed => return Ok(()),
        Requires::Leader | Requires::Keys => {}
    }
    match client {
        Client::Go => {
            service
                .wait_while_joining(
                    deadline.min(api.go_pacing_start(Instant::now()) + RETRY_PACING_TIME),
                    |_| false,
                )
                .await
        }
        // While a quorum elects a leader, the other members would refuse the second attempt too.
        Client::Channel => service.wait_while_joining(deadline, |now| now.lacks_quorum).await,
        // The call waits for a leader as on a serving node, and `Call` holds back local reads.
        Client::Other if endpoint.is_unary() && lifecycle == Lifecycle::Joining => return Ok(()),
        Client::Other => {
            service.wait_while_joining(deadline, |now| needs_leader && now.has_lost_leader).await
        }
    }
    api.check_serving()
}

fn is_unavailable(encoding: Encoding, response: &Response<Outgoing>) -> bool {
    match encoding {
        Encoding::Grpc => result_code(response.headers()) == Code::Unavailable as usize,
        Encoding::Json => response.status() == StatusCode::SERVICE_UNAVAILABLE,
    }
}

impl Endpoint {
    /// The error for a call that the node has not started. The Go client sees the `reason` only if it repeats the call
    /// anyway.
    pub(super) fn refusal(&self, is_go: bool, reason: Status) -> Status {
        if is_go && self.is_unary() && !self.is_repeatable { not_started() } else { reason }
    }
}
