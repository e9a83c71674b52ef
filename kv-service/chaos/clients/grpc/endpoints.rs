//! The connections of one gRPC client, and its choice of a node for each call.

use std::sync::Arc;
use std::time::Duration;

use kv_client::TcpConnector;
use kv_client::grpc::{Call, Grpc, GrpcError};
use prost::Message;
use raft_core::rng::Rng;
use tokio::time::{sleep, timeout};

use crate::clients::Shared;
use crate::nodes::NODES;

const CONNECT_LIMIT: Duration = Duration::from_millis(300);
/// The time for which a client prefers other nodes after a failure. Some endpoints are spare nodes, at which
/// every call fails.
const AVOID: Duration = Duration::from_secs(1);
/// The pause after all nodes have failed.
const PAUSE: Duration = Duration::from_millis(100);

/// The gRPC code `Unavailable`.
const UNAVAILABLE: u16 = 14;
/// The gRPC codes `InvalidArgument`, `NotFound`, `ResourceExhausted`, `FailedPrecondition` and `OutOfRange`.
const REFUSALS: [u16; 5] = [3, 5, 8, 9, 11];

/// Why a call has no answer.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("gRPC: {0}")]
    Grpc(#[from] GrpcError),
    #[error("gRPC: no answer within {0:?}")]
    Timeout(Duration),
    #[error("gRPC: the node has ended the stream without an error")]
    Ended,
}

impl Failure {
    /// Whether the call can succeed at another node.
    pub(super) const fn is_unavailable(&self) -> bool {
        match self {
            Self::Grpc(GrpcError::Status { code, .. }) => *code == UNAVAILABLE,
            Self::Grpc(_) | Self::Timeout(_) => true,
            Self::Ended => false,
        }
    }

    /// Whether the store has not applied the call, and never will.
    pub(super) fn is_refusal(&self) -> bool {
        matches!(self, Self::Grpc(GrpcError::Status { code, .. }) if REFUSALS.contains(code))
    }
}

pub(super) struct Endpoints {
    shared: Arc<Shared>,
    rng: Rng,
    connections: [Option<Grpc>; NODES],
    avoided_until: [Duration; NODES],
}

impl Endpoints {
    pub(super) fn new(shared: &Arc<Shared>, seed: u64) -> Self {
        let (shared, rng) = (Arc::clone(shared), Rng::new(seed));
        Self { shared, rng, connections: Default::default(), avoided_until: Default::default() }
    }

    /// Connects to a random node. Returns `None` after a pause if all nodes have failed recently.
    pub(super) async fn choose(&mut self) -> Option<usize> {
        let mut nodes: Vec<_> =
            (0..NODES).filter(|node| self.avoided_until[*node] <= self.shared.now()).collect();
        while !nodes.is_empty() {
            let node = nodes.swap_remove(self.rng.below(nodes.len() as u64) as usize);
            if self.connections[node].is_none() {
                let connecting = Grpc::connect(&TcpConnector, &self.shared.addresses[node]);
                self.connections[node] = timeout(CONNECT_LIMIT, connecting).await.ok().and_then(Result::ok);
            }
            if self.connections[node].is_some() {
                return Some(node);
            }
            self.avoided_until[node] = self.shared.now() + AVOID;
        }
        sleep(PAUSE).await;
        self.avoided_until = Default::default();
        None
    }

    /// Starts a call at the node that [`choose`](Self::choose) has just returned. `needs_leader` is the Go
    /// client's `WithRequireLeader`.
    pub(super) fn open<Q, A>(&self, node: usize, path: &str, needs_leader: bool) -> Call<Q, A> {
        let grpc = self.connections[node].clone().expect("a chosen node has a connection");
        let grpc = if needs_leader { grpc.with_header("hasleader", "true".to_owned()) } else { grpc };
        grpc.open(path).expect("the paths and the header are valid")
    }

    /// Makes a call with one answer at the node that [`choose`](Self::choose) has just returned.
    pub(super) async fn call_at<Q: Message, A: Message + Default>(
        &mut self,
        node: usize,
        path: &str,
        request: &Q,
        patience: Duration,
    ) -> Result<A, Failure> {
        let needs_leader = self.rng.below(3) == 0;
        let mut call = self.open(node, path, needs_leader);
        call.send(request);
        call.end();
        self.next(node, &mut call, patience).await
    }

    /// Makes a call with one answer at any node. Returns `None` if the call has failed.
    pub(super) async fn call<Q: Message, A: Message + Default>(
        &mut self,
        path: &str,
        request: &Q,
        patience: Duration,
    ) -> Option<A> {
        let node = self.choose().await?;
        self.call_at(node, path, request, patience).await.ok()
    }

    /// Waits for the next answer of a call at `node`.
    pub(super) async fn next<Q: Message, A: Message + Default>(
        &mut self,
        node: usize,
        call: &mut Call<Q, A>,
        patience: Duration,
    ) -> Result<A, Failure> {
        let failure = match timeout(patience, call.next()).await {
            Ok(Ok(Some(answer))) => return Ok(answer),
            Ok(Ok(None)) => Failure::Ended,
            Ok(Err(error)) => error.into(),
            Err(_elapsed) => Failure::Timeout(patience),
        };
        if matches!(failure, Failure::Grpc(GrpcError::Connection(_))) {
            self.connections[node] = None;
        }
        if !failure.is_refusal() {
            self.avoided_until[node] = self.shared.now() + AVOID;
        }
        Err(failure)
    }
}
