//! Serves the client port during startup, before Raft runs.
//!
//! Liveness probes pass, because a restart would not help, and other probes fail. While the node reads its disk, all
//! other clients wait for the server, so a gRPC channel does not become ready and its client uses other members. While
//! the node waits for its peers or for memory, which may never end, they fail with that reason.

use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::BytesMut;
use futures_util::FutureExt;
use hyper::{Method, Request, Response, StatusCode};
use kv_client::FRAME_LIMITS;
use kv_client::protocol::{HelloRefusal, PREAMBLE, ServerHello, encode_head};
use raft_net::connector::{Accepted, BoxStream, Listener};
use raft_net::frame::WriteBuffer;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::close::close_gracefully;
use super::error::ConnectionError;
use super::handshake::{Protocol, detect_protocol};
use super::rpc::body::Incoming;
use super::rpc::framing::Encoding;
use super::rpc::responses::{Outgoing, text};
use super::rpc::status::{Code, Status};
use super::{NewestConnections, back_off, http};
use crate::limits::{
    FIRST_REQUEST_TIMEOUT, MAX_CONNECTIONS_WHILE_STARTING, MIN_CONNECTIONS_WHILE_STARTING, QUIET_START_TIME,
    RESTRICTED_CONNECTION_TIMEOUT,
};
use crate::service::Budget;

/// How a [`StartupPort`] treats its clients.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) name: String,
    /// Set while the node waits for something other than its own disk. Included in the responses.
    pub(crate) wait_reason: watch::Receiver<Option<String>>,
    /// How many connections the server will admit.
    pub(crate) max_clients: usize,
    /// Whether to refuse all requests, and close gRPC channels before they become ready. During a migration from etcd,
    /// this makes clients stay with the members that still run etcd.
    pub(crate) refuses_channels: bool,
}

/// The connections that one port has accepted during startup. Dropping it closes them.
pub(crate) struct StartupPort {
    shared: Arc<Shared>,
    connections: NewestConnections,
    has_started: watch::Sender<bool>,
    waiting: mpsc::UnboundedReceiver<Accepted>,
}

struct Shared {
    settings: Settings,
    budget: Arc<Budget>,
    /// Passes the unanswered connections to the server.
    waiting: mpsc::UnboundedSender<Accepted>,
}

impl StartupPort {
    pub(crate) fn new(settings: Settings) -> Self {
        let (sender, waiting) = mpsc::unbounded_channel();
        let limit =
            settings.max_clients.clamp(MIN_CONNECTIONS_WHILE_STARTING, MAX_CONNECTIONS_WHILE_STARTING);
        Self {
            shared: Arc::new(Shared { settings, budget: Budget::new(0), waiting: sender }),
            connections: NewestConnections { limit, ..NewestConnections::default() },
            has_started: watch::Sender::new(false),
            waiting,
        }
    }

    /// Accepts connections until the future is dropped.
    pub(crate) async fn serve(&mut self, listener: &mut dyn Listener) -> Infallible {
        sleep(QUIET_START_TIME).await;
        loop {
            self.connections.wait_within_limit().await;
            match listener.accept().await {
                Ok(accepted) => {
                    let served = serve(accepted, Arc::clone(&self.shared), self.has_started.subscribe());
                    self.connections.admit(served.map(drop), Arc::default());
                }
                Err(error) => back_off(error).await,
            }
        }
    }

    /// Returns a listener that yields the waiting connections as well as those of `listener`.
    pub(crate) fn hand_over(mut self, listener: Box<dyn Listener>) -> Box<dyn Listener> {
        self.has_started.send_replace(true);
        self.connections.tasks.detach_all();
        Box::new(Handover { waiting: self.waiting, listener })
    }
}

struct Handover {
    waiting: mpsc::UnboundedReceiver<Accepted>,
    listener: Box<dyn Listener>,
}

#[async_trait]
impl Listener for Handover {
    async fn accept(&mut self) -> io::Result<Accepted> {
        tokio::select! {
            biased;
            Some(accepted) = self.waiting.recv() => Ok(accepted),
            accepted = self.listener.accept() => accepted,
        }
    }
}

async fn serve(
    mut accepted: Accepted,
    shared: Arc<Shared>,
    mut has_started: watch::Receiver<bool>,
) -> Result<(), ConnectionError> {
    let mut first_bytes = BytesMut::new();
    let protocol = tokio::select! {
        biased;
        _ = has_started.wait_for(|has_started| *has_started) => None,
        protocol = wait_until_answerable(&mut accepted.stream, &mut first_bytes, &shared.settings) => Some(protocol?),
    };
    let Some(protocol) = protocol else {
        accepted.stream = Box::new(http::Sniffed { first_bytes, stream: accepted.stream });
        drop(shared.waiting.send(accepted));
        return Ok(());
    };
    let answered = answer(accepted, protocol, first_bytes, &shared, has_started);
    timeout(RESTRICTED_CONNECTION_TIMEOUT, answered).await.unwrap_or(Ok(()))
}

/// Returns at once for a health probe. For other clients, returns only when there is a reason to refuse them.
/// Cancel-safe: all bytes that were read are in `bytes`.
async fn wait_until_answerable(
    stream: &mut BoxStream,
    bytes: &mut BytesMut,
    settings: &Settings,
) -> Result<Protocol, ConnectionError> {
    let first = loop {
        if let Some(first) = bytes.first_chunk() {
            break *first;
        }
        read_more(stream, bytes).await?;
    };
    let protocol = detect_protocol(first).ok_or(ConnectionError::UnknownProtocol { found: first })?;
    let is_http2 = matches!(protocol, Protocol::Http(http::Version::Http2));
    if settings.refuses_channels {
        if is_http2 {
            timeout(FIRST_REQUEST_TIMEOUT, await_request(stream, bytes)).await.map_err(io::Error::from)??;
        }
    } else if !matches!(&first, b"GET " | b"HEAD" | b"OPTI") {
        let mut wait_reason = settings.wait_reason.clone();
        tokio::select! {
            biased;
            _ = wait_reason.wait_for(Option::is_some) => {}
            arrival = await_request(stream, bytes), if is_http2 => arrival?,
        }
    }
    Ok(protocol)
}

/// Passes liveness probes and refuses all other requests, until the node has started.
async fn answer(
    Accepted { mut stream, access, .. }: Accepted,
    protocol: Protocol,
    first_bytes: BytesMut,
    shared: &Shared,
    has_started: watch::Receiver<bool>,
) -> Result<(), ConnectionError> {
    let Settings { name, wait_reason, .. } = &shared.settings;
    let reason = move || match wait_reason.borrow().as_ref().filter(|_| access.is_granted()) {
        Some(reason) => format!("the node has not started yet: {reason}"),
        None => "the node has not started yet".to_owned(),
    };
    if let Protocol::Http(version) = protocol {
        let handler = move |request| ready(respond(&request, reason()));
        let resources = http::Resources::with_defaults(shared.budget.open_account());
        return http::serve_with(stream, first_bytes, version, resources, has_started, handler).await;
    }
    let refusal = HelloRefusal::NotReady { name: name.clone(), reason: reason() };
    let mut out = WriteBuffer::new(FRAME_LIMITS);
    out.push_raw(&PREAMBLE);
    out.push(&encode_head(&ServerHello::Refused(refusal)), [])?;
    stream.write_all_buf(&mut out).await?;
    close_gracefully(stream).await;
    Ok(())
}

async fn read_more(stream: &mut BoxStream, bytes: &mut BytesMut) -> io::Result<()> {
    match stream.read_buf(bytes).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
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
            None => read_more(stream, bytes).await?,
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
