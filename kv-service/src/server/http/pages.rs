//! Answers plain HTTP requests for the version and the health of the node.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Request, Response, StatusCode};
use serde_json::json;

use super::answers::{Encoding, Outgoing};
use super::call::Call;
use super::routes::text;
use super::status::Status;
use super::{Api, ETCD_VERSION, snapshot, ui};

/// Answers an HTTP GET request.
pub(super) async fn answer(api: Arc<Api>, request: Request<Incoming>) -> Response<Outgoing> {
    let json = |value: serde_json::Value| Encoding::Json.whole(value.to_string().into());
    let path = request.uri().path();
    let api = match path {
        // These paths need no login, because clients and health probes request them without credentials.
        "/livez" | "/readyz" | "/health" | "/version" => api,
        _ => match api.signed_in(request.headers()).await {
            Ok(api) => api,
            Err(refused) => return refused,
        },
    };
    match path {
        "/version" => json(json!({ "etcdserver": ETCD_VERSION, "etcdcluster": ETCD_VERSION })),
        "/health" => {
            let (health, reason, status) = match read(&api).await {
                Ok(()) => ("true", String::new(), StatusCode::OK),
                Err(status) => ("false", status.text.into_owned(), StatusCode::SERVICE_UNAVAILABLE),
            };
            let mut response = json(json!({ "health": health, "reason": reason }));
            *response.status_mut() = status;
            response
        }
        "/metrics" => match api.service.metrics().await {
            Some(page) => metrics(page),
            None => text(StatusCode::SERVICE_UNAVAILABLE, "the node is stopping\n"),
        },
        "/snapshot" => snapshot::file(&api).await,
        "/livez" if api.service.health().now().is_removed => {
            text(StatusCode::SERVICE_UNAVAILABLE, "the node is no longer a member of its cluster\n")
        }
        // The response itself shows that the process runs.
        "/livez" => text(StatusCode::OK, "ok\n"),
        "/readyz" => match read(&api).await {
            Ok(()) => text(StatusCode::OK, "ok\n"),
            Err(status) => {
                let mut response = Encoding::Json.whole(format!("{}\n", status.text).into());
                *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
                response
            }
        },
        path if path == "/ui" || path.starts_with("/ui/") => ui::answer(&api, path).await,
        _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

fn metrics(page: String) -> Response<Outgoing> {
    let mut response = Response::new(Outgoing::Text(page.into()));
    let openmetrics = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(openmetrics));
    response
}

/// Makes a linearizable read, which needs a leader and a majority.
async fn read(api: &Arc<Api>) -> Result<(), Status> {
    Call::within(api).catch_up().await
}
