//! Routes an HTTP request to a page or an etcd API handler.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue,
    VARY,
};
use hyper::{Method, Request, Response, StatusCode};
use kv_client::command::UserId;
use serde_json::json;
use tokio::time::Instant;

use super::calls::{
    Endpoint, Route, WATCH, boxed, immediate, is_for_operators, strip_json_prefix, unknown_method,
};
use super::{Version, gate, health, pages, websocket};
use crate::server::etcd::{lock, watch};
use crate::server::rpc::body::Incoming;
use crate::server::rpc::exchange::Exchange;
use crate::server::rpc::framing::{Encoding, is_websocket};
use crate::server::rpc::responses::{Outgoing, text};
use crate::server::rpc::retries::Retries;
use crate::server::rpc::status::Status;
use crate::server::rpc::{Api, Scope, errors, login};
use crate::service::Lifecycle;

/// Handles an HTTP request.
pub(super) fn handle(
    api: Arc<Api>,
    version: Version,
    request: Request<Incoming>,
) -> impl Future<Output = Response<Outgoing>> {
    // Only plaintext HTTP/1 is open to DNS rebinding, because browsers use HTTP/2 only over TLS. Probes are exempt: they
    // reveal no data, and may use any address.
    let checks_host = version == Version::Http1
        && !api.connection.is_encrypted()
        && api.scope != Scope::Monitoring
        && !health::is_probe(request.uri().path());
    let route = if checks_host && !api.policy.allows_host(request.headers()) {
        immediate(text(
            StatusCode::MISDIRECTED_REQUEST,
            "the host is not in --allowed-hosts: add it, or use TLS\n",
        ))
    } else if let Some(origin) = api.policy.allowed_origin(request.headers()).cloned() {
        boxed(cross_origin(api, request, origin))
    } else if let Err(status) = login::check_origin(&request) {
        reject(&request, &status)
    } else {
        select_route(api, request)
    };
    route.run()
}

/// Handles a request from an allowed origin, and adds the CORS headers.
async fn cross_origin(api: Arc<Api>, request: Request<Incoming>, origin: HeaderValue) -> Response<Outgoing> {
    let mut response = match request.method() == Method::OPTIONS {
        true => text(StatusCode::OK, ""),
        false => select_route(api, request).run().await,
    };
    response.headers_mut().extend([
        (ACCESS_CONTROL_ALLOW_ORIGIN, origin),
        (ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("GET, POST, OPTIONS")),
        (ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("accept, authorization, content-type")),
        (VARY, HeaderValue::from_static("origin")),
    ]);
    response
}

fn reject(request: &Request<Incoming>, status: &Status) -> Route {
    let is_json = strip_json_prefix(request.uri().path()).is_some() || request.method() != Method::POST;
    immediate(encoding(is_json).error_response(status))
}

fn select_route(api: Arc<Api>, request: Request<Incoming>) -> Route {
    let path = request.uri().path();
    let is_json = strip_json_prefix(path).is_some();
    match path {
        _ if let Err(status) = api.scope.check(path, is_for_operators) => {
            api.client.was_refused.store(true, Relaxed);
            if api.scope == Scope::NoCertificate {
                api.connection.log_missing_certificate();
            }
            reject(&request, &status)
        }
        _ if health::is_probe(path) => boxed(health::serve_probe(api, request)),
        _ if api.scope == Scope::Monitoring => boxed(pages::handle(api, request)),
        "/metrics" if api.policy.config.metrics_without_login => {
            boxed(pages::handle_optional_login(api, request))
        }
        _ if path == "/v2" || path.starts_with("/v2/") => immediate(v2_unsupported()),
        _ if is_json && !api.policy.config.has_json_gateway => not_found(),
        _ if matches!(*request.method(), Method::GET | Method::HEAD) && !is_json => {
            boxed(pages::handle(api, request))
        }
        _ if request.method() == Method::POST
            && !is_json
            && Encoding::from_headers(request.headers()) != Encoding::Grpc =>
        {
            not_found()
        }
        _ if api.service.lifecycle() != Lifecycle::Serving => {
            boxed(gate::hold_call(api, encoding(is_json), request, route_rpc))
        }
        _ => route_rpc(api, request),
    }
}

const fn encoding(is_json: bool) -> Encoding {
    if is_json { Encoding::Json } else { Encoding::Grpc }
}

fn not_found() -> Route {
    immediate(text(StatusCode::NOT_FOUND, "Not Found\n"))
}

/// Rejects a v2 API request with 404, as etcd does when v2 is disabled. v2 clients display `message` and `cause`.
fn v2_unsupported() -> Response<Outgoing> {
    let error = json!({
        "message": "kvd does not serve etcd's v2 API",
        "cause": "use a client of the v3 API, for example etcdctl with ETCDCTL_API=3",
    });
    let mut response = Encoding::Json.unary_response(format!("{error}\n").into());
    *response.status_mut() = StatusCode::NOT_FOUND;
    response
}

/// Handles a call whose token this node rejects. Another member may have issued the token from entries that this node has
/// not applied yet, so the rejection is final only after a catch-up.
async fn retry_token(api: Arc<Api>, encoding: Encoding, request: Request<Incoming>) -> Response<Outgoing> {
    let is_certain = api.can_verify_token(request.headers()) || api.service.catch_up_briefly().await.is_ok();
    let path = request.uri().path();
    let status = match Arc::clone(&api).authenticate(true, None, request.headers()) {
        Ok(api) => return dispatch(api, encoding, Endpoint::by_path(path), request).run().await,
        Err(status) => status,
    };
    if path != WATCH {
        return reject_login(encoding, path, status);
    }
    // The Go client never resumes a cancelled watch, but logs in again if the stream fails.
    if !is_certain && Retries::of(encoding, request.headers()) == Retries::ReadsAndWrites {
        return encoding.error_response(&errors::login_ended());
    }
    let api =
        api.authenticate(false, None, request.headers()).expect("cannot fail when no login is required");
    Exchange::new(api, encoding, request).stream(false, watch::refuse_token)
}

/// Clients treat a denial as final, so a certificate gets one only from a node that has caught up.
async fn retry_certificate(
    api: Arc<Api>,
    encoding: Encoding,
    request: Request<Incoming>,
) -> Response<Outgoing> {
    let path = request.uri().path();
    let status = match api.confirmed_certificate_user().await {
        Ok(Some(user)) => {
            return dispatch(api.for_user(user), encoding, Endpoint::by_path(path), request).run().await;
        }
        Ok(None) if !api.service.access().awaits_secret() => {
            api.client.log_denial(UserId::NONE, "certificate of a deleted user", None);
            errors::revoked_certificate()
        }
        Ok(None) | Err(_) => errors::login_ended(),
    };
    reject_login(encoding, path, status)
}

fn reject_login(encoding: Encoding, path: &str, status: Status) -> Response<Outgoing> {
    match lock::is_lock_or_election_path(path) {
        true => encoding.error_response(&lock::with_etcd_code(status)),
        false => encoding.error_response(&status),
    }
}

/// Authenticates an RPC and selects its handler. Rejects the RPC if the client must log in first.
fn route_rpc(api: Arc<Api>, request: Request<Incoming>) -> Route {
    let path = request.uri().path();
    let (encoding, endpoint) = match strip_json_prefix(path) {
        Some(path) => (Encoding::Json, Endpoint::by_json_path(path)),
        None => (Encoding::Grpc, Endpoint::by_grpc_path(path)),
    };
    let logs_in_by_name = || api.certificate().is_some_and(|claim| claim.login_id.is_none());
    if encoding == Encoding::Json && logs_in_by_name() && api.service.access().is_enabled() {
        // Reject the call as etcd does, so that a certificate grants no more access in kvd than in etcd.
        let reason = "the JSON gateway does not accept a CommonName as the user: use a certificate without one, from kvctl cert \
             client NAME --no-common-name\n";
        return immediate(text(StatusCode::BAD_REQUEST, reason));
    }
    if encoding == Encoding::Json && is_websocket(&request) {
        let Some(endpoint) = endpoint else { return not_found() };
        return immediate(websocket::accept(api, endpoint, request));
    }
    let grpc_path = (encoding == Encoding::Grpc).then_some(path);
    let needs_login = endpoint.is_none_or(|endpoint| endpoint.needs_login);
    let authenticated = Arc::clone(&api).authenticate(needs_login, grpc_path, request.headers());
    api.client.count_calls(authenticated.as_ref().map_or(UserId::NONE, |api| api.user), 1, Instant::now());
    match authenticated {
        Ok(api) => dispatch(api, encoding, endpoint, request),
        Err(status) if status == errors::invalid_token() => boxed(retry_token(api, encoding, request)),
        Err(status) if status == errors::revoked_certificate() => {
            boxed(retry_certificate(api, encoding, request))
        }
        Err(status) => immediate(reject_login(encoding, path, status)),
    }
}

fn dispatch(
    api: Arc<Api>,
    encoding: Encoding,
    endpoint: Option<&Endpoint>,
    request: Request<Incoming>,
) -> Route {
    match (encoding, endpoint) {
        (Encoding::Json, _) if request.method() != Method::POST => {
            immediate(text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n"))
        }
        (_, Some(endpoint)) => (endpoint.handler)(Exchange::new(api, encoding, request)),
        (Encoding::Json, None) => not_found(),
        (Encoding::Grpc, None) => unknown_method(encoding, request.uri().path()),
    }
}
