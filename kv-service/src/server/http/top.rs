//! Serves the `/top` page, from which `kvctl top` and `/ui` get the largest prefixes and the busiest clients.

use std::sync::Arc;

use hyper::header::{CACHE_CONTROL, HeaderValue};
use hyper::{Response, StatusCode};

use crate::limits::top::{DEFAULT_TOP_ROWS, MAX_TOP_ROWS};
use crate::server::rpc::Api;
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::responses::{Outgoing, text};
use crate::server::rpc::status::Code;

pub(super) async fn handle(api: &Api, query: Option<&str>) -> Response<Outgoing> {
    match api.check_operator().await {
        Ok(()) => {}
        Err(status) if status.code == Code::PermissionDenied => {
            return text(StatusCode::FORBIDDEN, "only the root role may see the prefixes and the clients\n");
        }
        Err(_) => {
            return text(
                StatusCode::SERVICE_UNAVAILABLE,
                "the node cannot check permissions right now: try again\n",
            );
        }
    }
    let limit = query.and_then(|query| query.split('&').find_map(|part| part.strip_prefix("limit=")));
    let Ok(rows @ 1..=MAX_TOP_ROWS) = limit.map_or(Ok(DEFAULT_TOP_ROWS), str::parse) else {
        const _: () = assert!(MAX_TOP_ROWS == 100, "the message names the limit");
        return text(StatusCode::BAD_REQUEST, "the limit must be between 1 and 100\n");
    };
    let (service, client) = (Arc::clone(&api.service), Arc::clone(&api.client));
    let report = api.service.workers().run(async move { service.top(&client, rows).await.to_string() });
    let Some(report) = report.await else {
        return text(StatusCode::SERVICE_UNAVAILABLE, "the node is stopping\n");
    };
    let mut response = Encoding::Json.unary_response(api.client.memory.charge_response(report));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
