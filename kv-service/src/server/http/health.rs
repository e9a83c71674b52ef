//! The `/livez`, `/readyz` and `/health` probes, with the same checks and parameters as in etcd.

use std::sync::Arc;

use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use serde_json::json;
use tokio::time::timeout_at;

use crate::server::etcd::maintenance::alarm_type;
use crate::server::rpc::Api;
use crate::server::rpc::body::Incoming;
use crate::server::rpc::call::Call;
use crate::server::rpc::framing::Encoding;
pub(super) use crate::server::rpc::framing::is_probe;
use crate::server::rpc::responses::{Outgoing, text};
use crate::store::AlarmKind;

#[derive(Clone, Copy)]
enum Check {
    /// The consensus thread is responsive. This check reads no key, because reads fail while the node is waiting for
    /// its cluster or loading a snapshot. A failed liveness probe would then cause a useless restart.
    Alive,
    NoCorruption,
    SerializableRead,
    /// Reads and writes can reach the leader, and both this node and the leader are applying their pending entries.
    LinearizableRead,
    Voter,
}

/// The checks of each probe, with their names in etcd.
const LIVEZ: &[(&str, Check)] = &[("serializable_read", Check::Alive)];
const READYZ: &[(&str, Check)] = &[
    ("data_corruption", Check::NoCorruption),
    ("serializable_read", Check::SerializableRead),
    ("linearizable_read", Check::LinearizableRead),
    ("non_learner", Check::Voter),
];

impl Check {
    async fn run(self, call: &mut Call) -> Result<(), String> {
        let service = &call.api.service;
        let require = |holds: bool, reason: &str| holds.then_some(()).ok_or_else(|| reason.to_owned());
        match self {
            Self::Alive => {
                require(
                    !service.health().current().is_removed,
                    "the node is no longer a member of its cluster",
                )?;
                let status = timeout_at(call.deadline, service.parts().node.status()).await;
                require(matches!(status, Ok(Some(_))), "the consensus thread is not responding")
            }
            Self::NoCorruption => {
                let is_intact = service.local_alarms().iter().all(|alarm| alarm.kind != AlarmKind::Corrupt);
                require(is_intact, "alarm activated: CORRUPT")
            }
            Self::SerializableRead => {
                call.api.check_serving().map_err(|status| status.text)?;
                call.header().await.map(drop).map_err(|status| status.text.into())
            }
            Self::LinearizableRead => {
                service.memory_shortage().map_or(Ok(()), Err)?;
                call.catch_up().await.map_err(|status| status.text)?;
                call.api.service.check_writes(call.deadline).await.map_err(|reason| reason.to_string())
            }
            Self::Voter => require(!service.is_learner(), "not supported for learner"),
        }
    }
}

/// Handles a request whose path satisfies [`is_probe`]. Probes need no authentication. HAProxy sends `OPTIONS` by
/// default.
pub(super) async fn serve_probe(api: Arc<Api>, request: Request<Incoming>) -> Response<Outgoing> {
    if !matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS) {
        let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD, OPTIONS"));
        return response;
    }
    let (path, query) = (request.uri().path(), request.uri().query().unwrap_or_default());
    let mut call = Call { is_probe: true, ..Call::with_default_timeout(&api) };
    if path == "/health" {
        let result = health(&mut call, query).await;
        let is_healthy = result.is_ok();
        api.service.count_probe(is_healthy);
        let body = json!({ "health": is_healthy.to_string(), "reason": result.err().unwrap_or_default() });
        return with_status(is_healthy, Encoding::Json.unary_response(body.to_string().into()));
    }
    let mut checks = if path.starts_with("/livez") { LIVEZ } else { READYZ }.to_vec();
    if let Some(only) = path.splitn(3, '/').nth(2) {
        checks.retain(|(name, _)| *name == only);
        if checks.is_empty() {
            return text(StatusCode::NOT_FOUND, "404 page not found\n");
        }
    } else {
        checks.retain(|(name, _)| !is_excluded(query, name));
    }
    let (mut lines, mut passes) = (String::new(), true);
    for (name, check) in checks {
        let result = check.run(&mut call).await;
        passes &= result.is_ok();
        lines += &match result {
            Ok(()) => format!("[+]{name} ok\n"),
            Err(reason) => format!("[-]{name} failed: {reason}\n"),
        };
    }
    let body = match (passes, query_values(query, "verbose").next()) {
        (true, None) => "ok\n".to_owned(),
        (true, Some(_)) => lines + "ok\n",
        (false, _) => lines + "\n",
    };
    let mut response = Response::new(Outgoing::Text(body.into()));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    with_status(passes, response)
}

async fn health(call: &mut Call, query: &str) -> Result<(), String> {
    let service = &call.api.service;
    let mut alarms = service.local_alarms().into_iter().map(|alarm| alarm_type(alarm.kind).as_str_name());
    if let Some(name) = alarms.find(|name| !is_excluded(query, name)) {
        return Err(format!("ALARM {name}"));
    }
    let check = match query_values(query, "serializable").next() {
        Some("true") => Check::Alive,
        _ if service.has_leader() => Check::LinearizableRead,
        _ => return Err("RAFT NO LEADER".to_owned()),
    };
    check.run(call).await.map_err(|reason| format!("RANGE ERROR:{reason}"))
}

/// The values of a query parameter. Skips percent-decoding, which no supported name or value needs.
fn query_values<'a>(query: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.filter_map(move |(key, value)| (key == name).then_some(value))
}

fn is_excluded(query: &str, name: &str) -> bool {
    query_values(query, "exclude").any(|excluded| excluded == name)
}

fn with_status(passes: bool, mut response: Response<Outgoing>) -> Response<Outgoing> {
    *response.status_mut() = if passes { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    response
}
