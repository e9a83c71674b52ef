//! Selects the handler of an HTTP request: a page, or a call of the etcd API.

use std::sync::Arc;

use hyper::{Method, Request, Response, StatusCode};

use super::calls::{Route, Row, answered, boxed, unknown};
use super::pages;
use crate::server::rpc::body::Incoming;
use crate::server::rpc::exchange::Exchange;
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::responses::{Outgoing, text};
use crate::server::rpc::{Api, errors, login};

/// Answers an HTTP request.
pub(super) fn answer(api: Arc<Api>, request: Request<Incoming>) -> impl Future<Output = Response<Outgoing>> {
    let path = request.uri().path();
    let is_json = json_call(path).is_some();
    let route = match path {
        _ if let Err(status) = api.scope.check(path).and_then(|()| login::check_origin(&request)) => {
            answered(encoding(is_json || request.method() != Method::POST).failed(&status))
        }
        _ if request.method() == Method::GET && !is_json => boxed(pages::answer(api, request)),
        _ if request.method() == Method::POST
            && !is_json
            && Encoding::of(request.headers()) != Encoding::Grpc =>
        {
            not_found()
        }
        _ if api.is_early(request.headers()) => boxed(async move {
            match api.service.sure_access().await {
                Ok(_access) => call(api, request).follow().await,
                Err(refusal) => encoding(is_json).failed(&errors::refused(&refusal)),
            }
        }),
        _ => call(api, request),
    };
    route.follow()
}

/// Returns the part of a path after the version, if the path belongs to the JSON API.
fn json_call(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

const fn encoding(is_json: bool) -> Encoding {
    if is_json { Encoding::Json } else { Encoding::Grpc }
}

fn not_found() -> Route {
    answered(text(StatusCode::NOT_FOUND, "Not Found\n"))
}

/// Identifies the user of a call, and selects the handler. Refuses the call if the client must log in first.
fn call(api: Arc<Api>, request: Request<Incoming>) -> Route {
    let path = request.uri().path();
    let (encoding, row) = match json_call(path) {
        Some(path) => (Encoding::Json, Row::of_json(path)),
        None => (Encoding::Grpc, Row::of_grpc(path)),
    };
    let api = match api.identified(row.is_none_or(|row| row.needs_login), request.headers()) {
        Ok(api) => api,
        Err(status) => return answered(encoding.failed(&status)),
    };
    match (encoding, row) {
        (Encoding::Json, _) if request.method() != Method::POST => {
            answered(text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n"))
        }
        (_, Some(row)) => (row.handler)(Exchange::new(api, encoding, request)),
        (Encoding::Json, None) => not_found(),
        (Encoding::Grpc, None) => unknown(encoding, path),
    }
}
