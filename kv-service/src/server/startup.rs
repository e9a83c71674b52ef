//! Serves the client port during startup, while the node waits for its peers and Raft is not running yet.
//!
//! Liveness probes pass, because a restart would not help. All other requests fail with the reason for the wait.

use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use hyper::{Method, Request, Response, StatusCode};
use kv_client::FRAME_LIMITS;
use kv_client::protocol::{HelloRefusal, PREAMBLE, ServerHello, encode_head};
use raft_net::connector::{Accepted, BoxStream, Listener};
use raft_net::frame::WriteBuffer;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::close::close_gracefully;
use super::error::ConnectionError;
use super::handshake::{Protocol, detect_protocol};
use super::rpc::body::Incoming;
use super::rpc::framing::Encoding;
use super::rpc::responses::{Outgoing, text};
use super::rpc::status::{Code, Status};
use super::{back_off, http};
use crate::limits::{
    FIRST_REQUEST_TIMEOUT, MAX_CONNECTIONS_WHILE_WAITING, QUIET_START_TIME, RESTRICTED_CONNECTION_TIMEOUT,
};
use crate::service::Budget;

/// Serves one port for the node `name`. Dropping the future closes the connections but keeps the listener open.
pub(crate) async fn serve_not_ready(
    listener: &mut dyn Listener,
    name: &str,
    wait_reason: watch::Receiver<Option<String>>,
) -> Infallible {
    serve_port(listener, name, wait_reason, Channels::Accepted).await
}

/// Like [`serve_not_ready`], but never lets a gRPC channel become ready, so clients keep using other members.
pub(crate) async fn serve_without_channels(
    listener: &mut dyn Listener,
    name: &str,
    wait_reason: watch::Receiver<Option<String>>,
) -> Infallible {
    serve_port(listener, name, wait_reason, Channels::Refused).await
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Channels {
    Accepted,
    Refused,
}

async fn serve_port(
    listener: &mut dyn Listener,
    name: &str,
    wait_reason: watch::Receiver<Option<String>>,
    channels: Channels,
) -> Infallible {
    sleep(QUIET_START_TIME).await;
    let (budget, mut tasks) = (Budget::new(0), JoinSet::new());
    loop {
        while tasks.try_join_next().is_some() {}
        if tasks.len() >= MAX_CONNECTIONS_WHILE_WAITING {
            // Close all connections, so that idle ones cannot lock out a health probe.
            tasks.shutdown().await;
        }
        match listener.accept().await {
            Ok(accepted) => {
                let served =
                    serve(accepted, Arc::clone(&budget), name.to_owned(), wait_reason.clone(), channels);
                tasks.spawn(timeout(RESTRICTED_CONNECTION_TIMEOUT, served));
            }
            Err(error) => back_off(error).await,
        }
    }
}

async fn serve(
    Accepted { mut stream, access, .. }: Accepted,
    budget: Arc<Budget>,
    name: String,
    wait_reason: watch::Receiver<Option<String>>,
    channels: Channels,
) -> Result<(), ConnectionError> {
    let mut first = [0; PREAMBLE.len()];
    stream.read_exact(&mut first).await?;
    let reason = move || match wait_reason.borrow().as_ref().filter(|_| access.is_granted()) {
        Some(reason) => format!("the node has not started yet: {reason}"),
        None => "the node has not started yet".to_owned(),
    };
    if let Protocol::Http(version) =
        detect_protocol(first).ok_or(ConnectionError::UnknownProtocol { found: first })?
    {
        let mut first = BytesMut::from(&first[..]);
        if version == http::Version::Http2 && channels == Channels::Refused {
            let arrival = timeout(FIRST_REQUEST_TIMEOUT, await_request(&mut stream, &mut first)).await;
            if !matches!(arrival, Ok(Ok(()))) {
                return Ok(());
            }
        }
        let (_running, stopping) = watch::channel(false);
        let handler = move |request| ready(respond(&request, reason()));
        let resources = http::Resources::with_defaults(budget.open_account());
        return http::serve_with(stream, first, version, resources, stopping, handler).await;
    }
    let mut out = WriteBuffer::new(FRAME_LIMITS);
    out.push_raw(&PREAMBLE);
    out.push(&encode_head(&ServerHello::Refused(HelloRefusal::NotReady { name, reason: reason() })), [])?;
    stream.write_all_buf(&mut out).await?;
    close_gracefully(stream).await;
    Ok(())
}

/// Reads an HTTP/2 connection up to its first `HEADERS` frame. A health probe sends that frame immediately, whereas a
/// gRPC channel first waits for the server's `SETTINGS`.
async fn await_request(stream: &mut BoxStream, bytes: &mut BytesMut) -> io::Result<()> {
    const PREFACE_BYTES: usize = 24;
    const FRAME_HEAD_BYTES: usize = 9;
    const HEADERS: u8 = 1;
    const MAX_BYTES: usize = 4 << 10;
    let mut frame_offset = PREFACE_BYTES;
    while frame_offset < MAX_BYTES {
        match bytes.get(frame_offset..frame_offset + FRAME_HEAD_BYTES) {
            Some([_, _, _, HEADERS, ..]) => return Ok(()),
            Some(head) => {
                frame_offset += FRAME_HEAD_BYTES + u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize
            }
            None => {
                if stream.read_buf(bytes).await? == 0 {
                    break;
                }
            }
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

fn respond(request: &Request<Incoming>, reason: String) -> Response<Outgoing> {
    let is_serializable =
        request.uri().query().is_some_and(|query| query.split('&').any(|it| it == "serializable=true"));
    let health = |is_healthy: bool, reason: &str| {
        Encoding::Json
            .unary_response(json!({ "health": is_healthy.to_string(), "reason": reason }).to_string().into())
    };
    let mut response = match request.uri().path() {
        "/livez" | "/livez/serializable_read" => return text(StatusCode::OK, "ok\n"),
        "/health" if is_serializable => return health(true, ""),
        "/health" => health(false, &reason),
        _ if request.method() == Method::GET => Response::new(Outgoing::Text(format!("{reason}\n").into())),
        _ => {
            return Encoding::from_headers(request.headers())
                .error_response(&Status::new(Code::Unavailable, reason));
        }
    };
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}
