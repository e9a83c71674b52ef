//! Serves the GET endpoints for operators and their tools: version, metrics, backups, `/top` and `/ui`.

use std::sync::Arc;

use hyper::header::{
    ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION, WWW_AUTHENTICATE,
};
use hyper::{Request, Response, StatusCode};
use kv_client::command::UserId;
use serde_json::json;
use tokio::time::Instant;

use super::{keys, rebinding, top, ui};
use crate::server::etcd::{ETCD_VERSION, snapshot};
use crate::server::placement::leave_consensus_thread;
use crate::server::rpc::Api;
use crate::server::rpc::body::Incoming;
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::responses::{Outgoing, text};

/// Marks the web UI's background polling requests.
const POLL_HEADER: &str = "kvd-poll";

/// Handles an HTTP GET request.
pub(super) async fn handle(api: Arc<Api>, request: Request<Incoming>) -> Response<Outgoing> {
    let (path, client) = (request.uri().path(), Arc::clone(&api.client));
    if let Some(refusal) = rebinding::rejection(&api, path, request.headers()) {
        return refusal;
    }
    if path == "/" && accepts_html(request.headers()) {
        let mut response = text(StatusCode::FOUND, "see /ui\n");
        // A relative URL keeps the path prefix of a proxy.
        response.headers_mut().insert(LOCATION, HeaderValue::from_static("ui"));
        return response;
    }
    let api = match path {
        // Clients request the version without credentials.
        "/version" => api,
        _ => match api.authenticate_basic(request.headers()).await {
            Ok(api) => api,
            Err(mut rejection) => {
                client.count_calls(UserId::NONE, 1, Instant::now());
                if request.headers().contains_key(POLL_HEADER) {
                    // Omit the challenge: a password dialog would block the poll, and the UI would report the node as
                    // unresponsive.
                    rejection.headers_mut().remove(WWW_AUTHENTICATE);
                }
                return rejection;
            }
        },
    };
    api.client.count_calls(api.user, 1, Instant::now());
    if path == "/metrics" {
        // Collecting metrics can be slow, because it enumerates the open files.
        leave_consensus_thread().await;
    }
    match path {
        "/version" => {
            let versions = json!({ "etcdserver": ETCD_VERSION, "etcdcluster": ETCD_VERSION });
            Encoding::Json.unary_response(versions.to_string().into())
        }
        "/metrics" => metrics(&api, request.headers()).await,
        "/snapshot" => snapshot::http_download(&api, request.uri().query()).await,
        "/snapshot/locked-out-users" => snapshot::locked_out_users(&api).await,
        "/top" => top::handle(&api, request.uri().query()).await,
        path if let Some(read) = keys::Read::from_path(path) => {
            keys::serve(api, read, request.uri().query()).await
        }
        path if path == "/ui" || path.starts_with("/ui/") => ui::handle(&api, path).await,
        _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

/// Serves `/metrics` under `--metrics-without-login`. A valid password adds the series of the user's roles.
pub(super) async fn handle_optional_login(
    mut api: Arc<Api>,
    request: Request<Incoming>,
) -> Response<Outgoing> {
    if request.headers().contains_key(AUTHORIZATION) {
        api = Arc::clone(&api).authenticate_basic(request.headers()).await.unwrap_or(api);
    }
    handle(api.for_monitoring(), request).await
}

fn accepts_html(headers: &HeaderMap) -> bool {
    headers
        .get(ACCEPT)
        .and_then(|types| types.to_str().ok())
        .is_some_and(|types| types.starts_with("text/html"))
}

async fn metrics(api: &Api, headers: &HeaderMap) -> Response<Outgoing> {
    let is_open_metrics = prefers_open_metrics(headers).unwrap_or(true);
    let Some(page) = api.service.metrics(api.user, ETCD_VERSION, is_open_metrics).await else {
        return text(StatusCode::SERVICE_UNAVAILABLE, "the node is stopping\n");
    };
    let format = match is_open_metrics {
        true => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        false => "text/plain; version=0.0.4; charset=utf-8",
    };
    let mut response = Response::new(Outgoing::Text(api.client.memory.charge_response(page)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(format));
    response
}

/// Whether the client prefers OpenMetrics to plain text, or `None` if it has no preference. `[RFC 9110 §12.5.1]`
fn prefers_open_metrics(headers: &HeaderMap) -> Option<bool> {
    let ranges = || {
        let values = headers.get_all(ACCEPT).into_iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).map(|range| range.split(';').map(str::trim))
    };
    let weight_of = |name: &str| {
        let matching =
            ranges().filter_map(|mut parts| parts.next()?.eq_ignore_ascii_case(name).then_some(parts));
        let weights = matching.map(|mut parts| parts.find_map(|part| part.strip_prefix("q=")?.parse().ok()));
        weights.map(|weight| weight.unwrap_or(1.0)).reduce(f32::max)
    };
    // Each format takes its weight from the most specific matching media range. Specificity also breaks ties.
    let rank = |names: [&str; 3]| {
        let best_match = names
            .into_iter()
            .zip([2, 1, 0])
            .find_map(|(name, specificity)| Some((weight_of(name)?, specificity)));
        best_match.filter(|(weight, _)| *weight > 0.0)
    };
    let open = rank(["application/openmetrics-text", "application/*", "*/*"]);
    let plain = rank(["text/plain", "text/*", "*/*"]);
    (open != plain).then_some(open > plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_header_weights_select_the_metrics_format() {
        for (accepted, expected) in [
            ("*/*", None),
            ("application/json", None),
            ("text/plain;version=0.0.4", Some(false)),
            ("TEXT/*", Some(false)),
            ("text/plain, */*", Some(false)),
            (
                "application/vnd.google.protobuf;encoding=delimited;q=0.7,text/plain;version=0.0.4;q=0.3",
                Some(false),
            ),
            ("application/openmetrics-text; q=0.2, text/plain; q=0.5", Some(false)),
            ("application/openmetrics-text;q=0, */*", Some(false)),
            ("application/openmetrics-text;version=1.0.0;q=0.5,text/plain;q=0.3,*/*;q=0.1", Some(true)),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(accepted))]);
            assert_eq!(prefers_open_metrics(&headers), expected, "{accepted}");
        }
    }
}
