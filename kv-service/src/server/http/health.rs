//! The probes `/livez`, `/readyz` and `/health`.
//!
//! A node is ready and healthy if it can make a linearizable read, which needs a leader and a majority.

use std::sync::Arc;

use hyper::{Response, StatusCode};
use serde_json::json;

use crate::server::rpc::Api;
use crate::server::rpc::call::Call;
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::responses::{Outgoing, text};

/// The response itself shows that the process runs.
pub(super) fn livez(api: &Api) -> Response<Outgoing> {
    match api.service.health().now().is_removed {
        true => text(StatusCode::SERVICE_UNAVAILABLE, "the node is no longer a member of its cluster\n"),
        false => text(StatusCode::OK, "ok\n"),
    }
}

pub(super) async fn readyz(api: &Arc<Api>) -> Response<Outgoing> {
    match Call::within(api).catch_up().await {
        Ok(()) => text(StatusCode::OK, "ok\n"),
        Err(status) => respond(StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", status.text)),
    }
}

pub(super) async fn health(api: &Arc<Api>) -> Response<Outgoing> {
    let (health, reason, status) = match Call::within(api).catch_up().await {
        Ok(()) => ("true", String::new(), StatusCode::OK),
        Err(status) => ("false", status.text.into_owned(), StatusCode::SERVICE_UNAVAILABLE),
    };
    respond(status, json!({ "health": health, "reason": reason }).to_string())
}

fn respond(status: StatusCode, body: String) -> Response<Outgoing> {
    let mut response = Encoding::Json.whole(body.into());
    *response.status_mut() = status;
    response
}
