//! Answers the GET requests of operators and their tools: version, metrics, backups and `/ui`.

use std::sync::Arc;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Request, Response, StatusCode};
use serde_json::json;

use super::ui;
use crate::server::etcd::{ETCD_VERSION, snapshot};
use crate::server::placement::leave_consensus_thread;
use crate::server::rpc::Api;
use crate::server::rpc::body::Incoming;
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::responses::{Outgoing, text};

/// Answers an HTTP GET request.
pub(super) async fn answer(api: Arc<Api>, request: Request<Incoming>) -> Response<Outgoing> {
    let path = request.uri().path();
    let api = match path {
        // Clients request the version without credentials.
        "/version" => api,
        _ => match api.signed_in(request.headers()).await {
            Ok(api) => api,
            Err(refused) => return refused,
        },
    };
    if path == "/metrics" {
        // The page counts the open files, one by one.
        leave_consensus_thread().await;
    }
    match path {
        "/version" => {
            let versions = json!({ "etcdserver": ETCD_VERSION, "etcdcluster": ETCD_VERSION });
            Encoding::Json.whole(versions.to_string().into())
        }
        "/metrics" => match api.service.metrics().await {
            Some(page) => metrics(api.client.memory.unread(page)),
            None => text(StatusCode::SERVICE_UNAVAILABLE, "the node is stopping\n"),
        },
        "/snapshot" => snapshot::file(&api).await,
        path if path == "/ui" || path.starts_with("/ui/") => ui::answer(&api, path).await,
        _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

fn metrics(page: Bytes) -> Response<Outgoing> {
    let mut response = Response::new(Outgoing::Text(page));
    let openmetrics = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(openmetrics));
    response
}
