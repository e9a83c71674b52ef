//! Serves the client port during startup, before Raft runs.
//!
//! Liveness probes pass, because a restart would not help, and other probes fail. etcd clients wait for the server, as they
//! do at any node that has not caught up. Native clients wait while the node reads its disk. While it waits for its peers
//! or for memory, which may never end, they fail with that reason.

use std::future::ready;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::BytesMut;
use futures_util::FutureExt;
use hyper::{Request, Response, StatusCode};
use kv_client::FRAME_LIMITS;
use kv_client::protocol::{HelloRefusal, PREAMBLE, ServerHello, encode_head};
use raft_net::connector::{Accepted, BoxStream, Listener};
use raft_net::frame::WriteBuffer;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::close::close_gracefully;
use super::error::ConnectionError;
use super::handshake::{Protocol, detect_protocol};
use super::http::{Unanswered, read_more};
use super::rpc::body::Incoming;
use super::rpc::framing::Encoding;
use super::rpc::responses::{Outgoing, text};
use super::rpc::status::{Code, Status};
use super::{NewestConnections, back_off, http};
use crate::limits::{
    MAX_CONNECTIONS_WHILE_STARTING, MIN_CONNECTIONS_WHILE_STARTING, QUIET_START_TIME,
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
    /// Whether to refuse clients instead of holding them. During a migration from etcd, this makes them stay with the
    /// members that still run etcd.
    pub(crate) refuses_clients: bool,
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
    pub(crate) async fn serve(&mut self, listener: &mut dyn Listener) -> ! {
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
        accepted.stream = Box::new(http::Sniffed::new(first_bytes, accepted.stream));
        drop(shared.waiting.send(accepted));
        return Ok(());
    };
    let answered = answer(accepted, protocol, first_bytes, &shared, has_started);
    timeout(RESTRICTED_CONNECTION_TIMEOUT, answered).await.unwrap_or(Ok(()))
}

/// Returns at once for a health probe, and for a native client once there is a reason to refuse it.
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
    match (protocol, settings.refuses_clients) {
        (Protocol::Http(version), true) => Unanswered { stream, bytes, version }.reject_etcd_client().await?,
        (Protocol::Http(version), false) => Unanswered { stream, bytes, version }.hold_etcd_client().await?,
        (Protocol::Native, true) => {}
        (Protocol::Native, false) => _ = settings.wait_reason.clone().wait_for(Option::is_some).await,
    }
    Ok(protocol)
}

/// Passes liveness probes and refuses all other requests, until the node has started.
async fn answer(
    Accepted { mut stream, access, .. }: Accepted,
    protocol: Protocol,
    first_bytes: BytesMut,
    shared: &Shared,
    mut has_started: watch::Receiver<bool>,
) -> Result<(), ConnectionError> {
    let Settings { name, wait_reason, .. } = &shared.settings;
    let reason = move || match wait_reason.borrow().as_ref().filter(|_| access.is_granted()) {
        Some(reason) => format!("the node has not started yet: {reason}"),
        None => "the node has not started yet".to_owned(),
    };
    if let Protocol::Http(version) = protocol {
        let handler = move |request| ready(respond(&request, reason()));
        let resources = http::Resources::with_defaults(shared.budget.open_account());
        let stream = http::Sniffed::new(first_bytes, stream);
        let closing = has_started.changed().map(drop);
        return http::serve_with(stream, version, resources, Arc::default(), closing, handler).await;
    }
    let refusal = HelloRefusal::NotReady { name: name.clone(), reason: reason() };
    let mut out = WriteBuffer::new(FRAME_LIMITS);
    out.push_raw(&PREAMBLE);
    out.push(&encode_head(&ServerHello::Refused(refusal)), [])?;
    stream.write_all_buf(&mut out).await?;
    close_gracefully(stream).await;
    Ok(())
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
        _ if request.method().is_safe() => Response::new(Outgoing::Text(format!("{reason}\n").into())),
        _ => {
            let encoding = Encoding::from_headers(request.headers());
            return http::refuse_call(encoding, request, Status::new(Code::Unavailable, reason));
        }
    };
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    /// A preface, and a `HEADERS` frame with the path `/` and a method from HPACK's static table.
    fn http2(method: u8) -> Vec<u8> {
        [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &[0, 0, 3, 1, 4, 0, 0, 0, 1, 0x84, method, 0x86][..]].concat()
    }

    #[tokio::test]
    async fn probes_are_answered_at_once_native_clients_once_there_is_a_reason_and_etcd_clients_never() {
        let (get, post) = (http2(0x82), http2(0x83));
        let channel = &get[..24];
        let cases = [
            (&b"GET /"[..], true),
            (&get, true),
            (b"POST /", false),
            (&post, false),
            (channel, false),
            (&PREAMBLE, false),
        ];
        for (sent, is_probe) in cases {
            let (reason, wait_reason) = watch::channel(None);
            let settings =
                Settings { name: String::new(), wait_reason, max_clients: 0, refuses_clients: false };
            let (mut client, server) = duplex(1024);
            client.write_all(sent).await.unwrap();
            let (mut stream, mut bytes) = (Box::new(server) as BoxStream, BytesMut::new());
            let mut is_answered =
                || wait_until_answerable(&mut stream, &mut bytes, &settings).now_or_never().is_some();
            assert_eq!(is_answered(), is_probe, "{sent:?}");
            reason.send_replace(Some("no memory".to_owned()));
            assert_eq!(is_answered(), is_probe || sent == PREAMBLE, "{sent:?}");
        }
    }
}
