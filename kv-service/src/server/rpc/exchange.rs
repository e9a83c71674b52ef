//! Decodes the HTTP request of a call, and encodes the HTTP response.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::{Request, Response};
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::body::Incoming;
use super::call::{Call, Needs, with_deadline};
use super::framing::Encoding;
use super::requests::{Requests, decode};
use super::responses::{CloseConnection, Handler, Outgoing, ResponseSender, Stream, spawn_handler};
use super::retries::{Refused, Retries};
use super::status::{Status, set_grpc_status};
use super::{Api, errors, json};
use crate::limits::STREAM_COST_BYTES;
use crate::server::placement::{is_on_consensus_thread, share_thread};
use crate::service::{Account, Backpressure, Service, Use};
use crate::tasks::workers::Workers;

/// An incoming call that is awaiting its response.
pub(crate) struct Exchange {
    pub(crate) api: Arc<Api>,
    pub(crate) encoding: Encoding,
    /// Whether the call must fail if the node has no leader. Clients request this with the header
    /// `hasleader`.
    needs_leader: bool,
    retries: Retries,
    /// The deadline for the node's work on this call, at most a minute after the call arrived. See [`Call::deadline`].
    deadline: Instant,
    /// When the client's `grpc-timeout` expires, if it set one. See [`Call::expires`].
    pub(crate) expires: Option<Instant>,
    body: Incoming,
}

impl Exchange {
    pub(crate) fn new(api: Arc<Api>, encoding: Encoding, request: Request<Incoming>) -> Self {
        let (headers, service) = (request.headers(), &api.service);
        let limit = headers.get("grpc-timeout").and_then(parse_grpc_timeout);
        let needs_leader = requires_leader(encoding, headers);
        let retries = Retries::of(encoding, headers);
        let now = Instant::now();
        let (deadline, expires) =
            (now + cap_timeout(service, limit), limit.and_then(|limit| now.checked_add(limit)));
        Self { api, encoding, needs_leader, retries, deadline, expires, body: request.into_body() }
    }

    /// Serves a unary call: one request and one response.
    pub(crate) async fn unary<Q, R, F>(self, handler: impl FnOnce(Call, Q) -> F) -> Response<Outgoing>
    where
        Q: Message + Default + DeserializeOwned,
        R: Message + Serialize,
        F: Future<Output = Result<R, Status>>,
    {
        let (api, encoding) = (Arc::clone(&self.api), self.encoding);
        let result = match self
            .read_single_encoded()
            .await
            .and_then(|(call, bytes)| Ok((call, decode(encoding, bytes)?)))
        {
            Ok((call, request)) => handler(call, request).await,
            Err(status) => Err(status),
        };
        encoding.respond(&api.client.memory, result)
    }

    /// Serves a login. The Go client logs in before it opens a stream, and ends all its watches if that fails for good.
    /// So a temporary error is always one that it repeats, and the `hasleader` that it copies from the watch is ignored.
    pub(crate) async fn login<Q, R, F>(mut self, handler: impl FnOnce(Call, Q) -> F) -> Response<Outgoing>
    where
        Q: Message + Default + DeserializeOwned,
        R: Message + Serialize,
        F: Future<Output = Result<R, Status>>,
    {
        self.needs_leader = false;
        let Self { encoding, retries, .. } = self;
        let api = Arc::clone(&self.api);
        let earliest_refusal = retries.earliest_refusal(Instant::now(), self.expires);
        let result = match self.read_single().await {
            Ok((call, request)) => handler(call, request).await,
            Err(status) => Err(status),
        };
        match result {
            Err(status) if errors::is_temporary(&status) => {
                sleep_until(earliest_refusal).await;
                encoding.error_response(&api.refusal(retries, Refused::Login, status))
            }
            result => encoding.respond(&api.client.memory, result),
        }
    }

    /// Reads the call's single request.
    pub(crate) async fn read_single<Q>(self) -> Result<(Call, Q), Status>
    where
        Q: Message + Default + DeserializeOwned,
    {
        let encoding = self.encoding;
        let (call, bytes) = self.read_single_encoded().await?;
        Ok((call, decode(encoding, bytes)?))
    }

    async fn read_single_encoded(self) -> Result<(Call, Bytes), Status> {
        let service = &self.api.service;
        if self.needs_leader
            && !service.has_leader()
            && !Box::pin(service.wait_for_leader(self.deadline)).await
        {
            return Err(errors::no_leader());
        }
        let requests = Requests::new(self.body, self.encoding, &self.api);
        let upload_began = self.expires.is_none().then(Instant::now);
        let (request, share) = requests.read_single_encoded().await?;
        let Self { api, mut deadline, expires, needs_leader, retries, .. } = self;
        let retries = if needs_leader { Retries::Nothing } else { retries };
        // A client's own timeout includes the upload. The default timeout limits only the node's work.
        if let Some(began) = upload_began {
            deadline += began.elapsed();
        }
        let call =
            Call { api, deadline, expires, share, needs_leader, retries, is_probe: false, withdrawal: None };
        Ok((call, request))
    }

    /// Serves a streaming call. The handler runs in its own task even while the client is not reading, so it must await
    /// [`ResponseSender::ready`] for backpressure. Set `changes` if the call streams changes to the store (see
    /// [`Needs`]).
    pub(crate) fn stream<F>(
        self,
        changes: bool,
        handler: impl FnOnce(Arc<Api>, Requests, ResponseSender) -> F,
    ) -> Response<Outgoing>
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        self.stream_with(
            changes,
            |service, handler| Box::pin(spawn_handler(service.workers(), handler)),
            handler,
        )
    }

    fn stream_with<F>(
        self,
        changes: bool,
        spawn: fn(&Service, Handler) -> Handler,
        handler: impl FnOnce(Arc<Api>, Requests, ResponseSender) -> F,
    ) -> Response<Outgoing>
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let requests = Requests::new(self.body, self.encoding, &self.api);
        let needs = Needs { leader: self.needs_leader, changes };
        self.encoding.stream(&Arc::clone(&self.api.client.memory), |sender| {
            let handler = Box::pin(handler(Arc::clone(&self.api), requests, sender));
            let memory = self.api.client.memory.charge(Use::Open, size_of::<F>());
            spawn(
                &Arc::clone(&self.api.service),
                Box::pin(async move {
                    let _until_done = memory;
                    let serving = self.api.while_serving(needs, with_deadline(self.expires, handler));
                    let result = self.api.while_logged_in(serving).await.ok_or_else(errors::login_ended)?;
                    let call = Refused::Stream { needs_leader: needs.leader };
                    result.map_err(|reason| self.api.refusal(self.retries, call, reason))
                }),
            )
        })
    }

    /// Like [`stream`](Self::stream), but holds back a JSON response's headers until the first message, as etcd does.
    /// Clients such as etcd3gw treat status 200 as confirmation that the watch was created or the lease renewed.
    ///
    /// The handler may share the consensus thread, so it must leave that thread before slow work.
    pub(crate) async fn confirmed_stream<F>(
        self,
        changes: bool,
        handler: impl FnOnce(Arc<Api>, Requests, ResponseSender) -> F,
    ) -> Response<Outgoing>
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let (encoding, deadline) = (self.encoding, self.deadline);
        let mut response = self.stream_with(changes, spawn_beside_connection, handler);
        if let (Encoding::Json, Outgoing::Stream(stream)) = (encoding, response.body_mut()) {
            // Wait slightly longer than the handler, so that its timeout error determines the HTTP status.
            let deadline = deadline + Duration::from_secs(1);
            _ = timeout_at(deadline, poll_fn(|context| stream.poll_response(context))).await;
            *response.status_mut() = stream.http_status();
        }
        response
    }
}

/// Like [`spawn_handler`], but starts on the consensus thread if the connection is there, so that a message wakes no thread.
fn spawn_beside_connection(service: &Service, handler: Handler) -> Handler {
    let workers = service.workers();
    if !is_on_consensus_thread(workers) {
        return Box::pin(spawn_handler(workers, handler));
    }
    let watches = service.watches().clone();
    let shared = share_thread(workers.clone(), move || watches.has_few_watches(), handler);
    Box::pin(spawn_handler(&Workers::default(), async {
        shared.await.unwrap_or_else(|| Err(errors::stopped()))
    }))
}

impl Encoding {
    fn respond<R: Message + Serialize>(
        self,
        account: &Arc<Account>,
        result: Result<R, Status>,
    ) -> Response<Outgoing> {
        match result {
            Ok(response) => {
                let mut bytes = Vec::new();
                self.write(&response, &mut bytes);
                self.unary_response(account.charge_response(bytes))
            }
            Err(status) => self.error_response(&status),
        }
    }

    /// Wraps a fully encoded message in an HTTP response.
    pub(crate) fn unary_response(self, message: Bytes) -> Response<Outgoing> {
        self.response(match self {
            Self::Grpc => Outgoing::Message(message),
            Self::Json => Outgoing::Text(message),
        })
    }

    pub(crate) fn error_response(self, status: &Status) -> Response<Outgoing> {
        let mut response = match self {
            Self::Grpc => {
                let mut response = self.response(Outgoing::Text(Bytes::new()));
                set_grpc_status(response.headers_mut(), Err(status));
                response
            }
            Self::Json => {
                let mut response = self.response(Outgoing::Text(json::error(status).into()));
                *response.status_mut() = status.http();
                response
            }
        };
        if status.closes_connection {
            response.extensions_mut().insert(CloseConnection);
        }
        response
    }

    /// Creates a streaming HTTP response whose messages are produced by `handler`.
    pub(crate) fn stream<F>(
        self,
        account: &Arc<Account>,
        handler: impl FnOnce(ResponseSender) -> F,
    ) -> Response<Outgoing>
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let Some(memory) = account.try_take(Use::Open, STREAM_COST_BYTES + size_of::<F>()) else {
            return self.error_response(&errors::busy());
        };
        let sender = ResponseSender::new(self, Backpressure::new(Arc::clone(account)));
        let handler = Box::pin(handler(sender.clone()));
        self.response(Outgoing::Stream(Box::new(Stream::new(handler, sender, memory))))
    }

    fn response(self, body: Outgoing) -> Response<Outgoing> {
        let mut headers = HeaderMap::with_capacity(4);
        headers.insert(
            CONTENT_TYPE,
            HeaderValue::from_static(match self {
                Self::Grpc => "application/grpc",
                Self::Json => "application/json",
            }),
        );
        let mut response = Response::new(body);
        *response.headers_mut() = headers;
        response
    }
}

/// Whether the client wants the call to fail if the node has no leader.
fn requires_leader(encoding: Encoding, headers: &HeaderMap) -> bool {
    let is_set = |name: &str| headers.get(name).is_some_and(|value| value == "true");
    is_set("hasleader") || encoding == Encoding::Json && is_set("grpc-metadata-hasleader")
}

/// How long the node works on a call with these headers.
pub(crate) fn request_timeout(service: &Service, headers: &HeaderMap) -> Duration {
    cap_timeout(service, headers.get("grpc-timeout").and_then(parse_grpc_timeout))
}

fn cap_timeout(service: &Service, limit: Option<Duration>) -> Duration {
    let millis = limit.map_or(0, |limit| u32::try_from(limit.as_millis()).unwrap_or(u32::MAX).max(1));
    service.request_timeout(millis)
}

/// Parses the value of a `grpc-timeout` header: a number and a unit, as in `5S` for 5 seconds.
fn parse_grpc_timeout(value: &HeaderValue) -> Option<Duration> {
    let (number, unit) = value.to_str().ok()?.split_at_checked(value.len().checked_sub(1)?)?;
    let number: u64 = number.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number.checked_mul(3600)?),
        "M" => Duration::from_secs(number.checked_mul(60)?),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_requires_a_unit() {
        let parse = |text| parse_grpc_timeout(&HeaderValue::from_static(text));
        assert_eq!(parse("5S"), Some(Duration::from_secs(5)));
        assert_eq!(parse("4999999u"), Some(Duration::from_micros(4_999_999)));
        assert_eq!(parse("2H"), Some(Duration::from_secs(7200)));
        for invalid in ["", "5", "S", "5x", "-5S"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
