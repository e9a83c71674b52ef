//! A test client that imitates etcd's Go client (`clientv3`). This file handles connections and retry rules.
//!
//! A call can go to any node, and is sent once. The module uses only tokio's clock and the caller's random
//! numbers, so a simulation stays deterministic.

pub(crate) mod calls;
pub(crate) mod requests;
pub(crate) mod watch;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use kv_client::Connector;
use kv_client::grpc::{Call, Grpc, GrpcError};
use prost::Message;
use raft_core::rng::Rng;
use tokio::time::{Instant, sleep, timeout, timeout_at};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// The time for which [`choose`] prefers other nodes after a failure.
const AVOID_DURATION: Duration = Duration::from_secs(1);
/// The delay after all nodes have failed.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A gRPC status code.
pub(crate) type Code = u16;
pub(crate) const INVALID_ARGUMENT: Code = 3;
pub(crate) const NOT_FOUND: Code = 5;
const RESOURCE_EXHAUSTED: Code = 8;
const FAILED_PRECONDITION: Code = 9;
pub(crate) const OUT_OF_RANGE: Code = 11;
pub(crate) const UNAVAILABLE: Code = 14;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("gRPC: {0}")]
    Grpc(#[from] GrpcError),
    #[error("gRPC: the request timed out")]
    Timeout,
    #[error("gRPC: the node closed the stream without an error")]
    Ended,
}

impl Failure {
    pub(crate) const fn code(&self) -> Code {
        if let Self::Grpc(GrpcError::Status { code, .. }) = self { *code } else { UNAVAILABLE }
    }

    /// Whether the request may succeed on another node. The Go client resumes a watch only after such a failure, and
    /// never after [`Ended`](Self::Ended).
    pub(crate) const fn is_unavailable(&self) -> bool {
        self.code() == UNAVAILABLE
    }

    /// Whether the store has not applied the call, and never will.
    pub(crate) fn is_refusal(&self) -> bool {
        let refusals = [INVALID_ARGUMENT, NOT_FOUND, RESOURCE_EXHAUSTED, FAILED_PRECONDITION, OUT_OF_RANGE];
        refusals.contains(&self.code())
    }

    /// Whether the Go client would repeat even a write, because it believes that the call was never sent.
    pub(crate) fn is_repeatable(&self) -> bool {
        let Self::Grpc(GrpcError::Status { code: UNAVAILABLE, text }) = self else { return false };
        text == "there is no connection available"
    }
}

/// A node. Clones share one connection, which the next call replaces if it breaks.
#[derive(Clone)]
pub(crate) struct Endpoint {
    connector: Arc<dyn Connector>,
    address: String,
    connect_timeout: Duration,
    /// The `grpc-timeout` of each call.
    deadline: Option<Duration>,
    /// Whether each call has the header by which a node recognises the Go client.
    has_go_header: bool,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    connection: Option<Grpc>,
    avoided_until: Option<Instant>,
}

/// Connects to a random node, and returns its index. Returns `None` after a pause if all have failed recently.
pub(crate) async fn choose(endpoints: &[Endpoint], rng: &mut Rng) -> Option<usize> {
    let is_usable = |node: &usize| endpoints[*node].state().avoided_until <= Some(Instant::now());
    let mut nodes: Vec<_> = (0..endpoints.len()).filter(is_usable).collect();
    while !nodes.is_empty() {
        let node = nodes.swap_remove(rng.below(nodes.len() as u64) as usize);
        if endpoints[node].connect().await.is_ok() {
            return Some(node);
        }
    }
    sleep(RETRY_DELAY).await;
    endpoints.iter().for_each(|endpoint| endpoint.state().avoided_until = None);
    None
}

impl Endpoint {
    pub(crate) fn new(connector: Arc<dyn Connector>, address: String) -> Self {
        let (deadline, has_go_header, state) = Default::default();
        Self { connector, address, connect_timeout: CONNECT_TIMEOUT, deadline, has_go_header, state }
    }

    pub(crate) fn with_connect_timeout(self, connect_timeout: Duration) -> Self {
        Self { connect_timeout, ..self }
    }

    /// Makes the node end each call after this time.
    pub(crate) fn with_deadline(self, deadline: Duration) -> Self {
        Self { deadline: Some(deadline), ..self }
    }

    /// With the header, a node may refuse a write with a [repeatable](Failure::is_repeatable) error.
    pub(crate) fn with_go_header(self, has_go_header: bool) -> Self {
        Self { has_go_header, ..self }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no client panics with this lock")
    }

    async fn connect(&self) -> Result<Grpc, Failure> {
        if let Some(grpc) = &self.state().connection {
            return Ok(grpc.clone());
        }
        // The box keeps the handshake out of the future of each call.
        match timeout(self.connect_timeout, Box::pin(Grpc::connect(&*self.connector, &self.address))).await {
            Ok(Ok(grpc)) => Ok(self.state().connection.insert(grpc).clone()),
            Ok(Err(error)) => Err(self.record_failure(error.into())),
            Err(_elapsed) => Err(self.record_failure(Failure::Timeout)),
        }
    }

    /// Starts a call. `needs_leader` is the Go client's `WithRequireLeader`.
    async fn open<Q, A>(&self, path: &str, needs_leader: bool) -> Result<Stream<Q, A>, Failure> {
        let grpc = self.connect().await?;
        let grpc = if needs_leader { grpc.with_header("hasleader", "true".to_owned()) } else { grpc };
        let grpc =
            if self.has_go_header { grpc.with_header("client-api-version", "3.6".to_owned()) } else { grpc };
        let grpc = match self.deadline {
            Some(deadline) => grpc.with_header("grpc-timeout", format!("{}m", deadline.as_millis())),
            None => grpc,
        };
        Ok(Stream {
            call: grpc.open(path).expect("the path and the header are valid"),
            endpoint: self.clone(),
        })
    }

    fn record_failure(&self, failure: Failure) -> Failure {
        if let Failure::Grpc(error) = &failure {
            tracing::debug!(address = self.address, %error, "a call failed");
            self.state().connection.take_if(|_| matches!(error, GrpcError::Connection(_)));
        }
        if !failure.is_refusal() {
            self.state().avoided_until = Some(Instant::now() + AVOID_DURATION);
        }
        failure
    }
}

/// A call in progress.
pub(crate) struct Stream<Q, A> {
    call: Call<Q, A>,
    endpoint: Endpoint,
}

impl<Q: Message, A: Message + Default> Stream<Q, A> {
    /// Waits for the next response. Returns `None` at the deadline, after which the stream is still usable.
    pub(crate) async fn next(&mut self, deadline: Instant) -> Result<Option<A>, Failure> {
        let Ok(response) = timeout_at(deadline, self.call.next()).await else {
            self.endpoint.record_failure(Failure::Timeout);
            return Ok(None);
        };
        let response = response.map_err(|error| self.endpoint.record_failure(error.into()))?;
        response.map(Some).ok_or_else(|| self.endpoint.record_failure(Failure::Ended))
    }
}
