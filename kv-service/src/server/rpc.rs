//! The RPC layer: reads requests and writes responses, as gRPC or as JSON over HTTP.
//!
//! ```text
//!  exchange: requests ─► handler ─► call ─► Service
//!            responses ◄───┘
//! ```
//! Invariant (bounded memory): requests, responses, streams and watches count towards the memory of the [`Client`].
//! Each stream has its own [`Backpressure`](crate::service::Backpressure), so an unread stream delays no other call. A
//! watch does not queue changes in memory. It reads the next changes from the history of the store when its client has
//! read enough of the earlier changes.

pub(super) mod body;
pub(super) mod call;
pub(super) mod errors;
pub(super) mod exchange;
pub(super) mod framing;
mod gzip;
mod json;
pub(super) mod login;
pub(super) mod policy;
pub(super) mod requests;
pub(super) mod responses;
pub(super) mod retries;
pub(super) mod status;
pub(super) mod tokens;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::{Semaphore, watch};

use kv_client::command::UserId;
use raft_net::connector::Access;

use crate::limits::MAX_READ_RETRIES_PER_CONNECTION;
use crate::service::{Client, Service, Share, Use};
use policy::Policy;
use status::{Code, Status};
use tokens::InUse;

/// Which requests a connection may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// All requests.
    All,
    /// Only health checks, because the client has no certificate.
    NoCertificate,
    /// Only health checks and metrics, because the node has reached its connection limit.
    Full,
    /// Like `Full`, plus the requests that an operator needs to free memory. Used when there is no memory for more
    /// clients.
    NoMemory,
    /// Only requests for the health, the version and the metrics, which need no login.
    Monitoring,
}

impl Scope {
    /// Whether a connection may request this path.
    pub(super) fn check(self, path: &str, is_for_operators: impl FnOnce(&str) -> bool) -> Result<(), Status> {
        match (self, path) {
            (Self::All, _) => Ok(()),
            (Self::NoCertificate, "/health") => Err(login::no_certificate()),
            _ if framing::is_probe(path) => Ok(()),
            (Self::Full | Self::NoMemory | Self::Monitoring, "/metrics" | "/version") => Ok(()),
            (Self::Full | Self::NoMemory, "/grpc.health.v1.Health/Check") => Ok(()),
            (Self::NoMemory, _) if is_for_operators(path) => Ok(()),
            (Self::NoMemory, _) => Err(errors::no_memory_for_clients()),
            (Self::Monitoring, _) => {
                Err(Status::new(Code::NotFound, "this port serves only metrics and probes"))
            }
            (Self::NoCertificate, _) => Err(login::no_certificate()),
            (Self::Full, _) => Err(errors::too_many_clients()),
        }
    }
}

/// The state that all calls of one connection share.
#[derive(Clone)]
pub(crate) struct Api {
    pub(super) service: Arc<Service>,
    /// The user whose permissions apply to the call.
    pub(super) user: UserId,
    pub(super) scope: Scope,
    pub(super) policy: Arc<Policy>,
    /// The result of TLS client authentication.
    pub(super) connection: Access,
    /// Whether the client's certificate names no user, and the call is one that such a client may make.
    is_guest: bool,
    /// The cluster's token-signing secret at the time of the login. The cluster logs out all clients by replacing its
    /// secret.
    secret: Option<[u8; 32]>,
    /// Whether the connection's last `Range` read the key that `etcdctl endpoint health` uses.
    is_health_check: Arc<AtomicBool>,
    /// Keeps the token of the call from expiring.
    _token: Option<InUse>,
    pub(super) client: Arc<Client>,
    /// The memory category for a partially received request.
    partial_request_use: Use,
    /// Limits concurrent retries of reads that were refused for lack of response memory.
    retries: Arc<Semaphore>,
    /// Becomes `true` when the node begins to stop.
    pub(super) stopping: watch::Receiver<bool>,
}

impl Api {
    pub(crate) fn new(
        service: Arc<Service>,
        client: Arc<Client>,
        scope: Scope,
        policy: Arc<Policy>,
        connection: Access,
        stopping: watch::Receiver<bool>,
    ) -> Self {
        Self {
            service,
            user: UserId::NONE,
            scope,
            policy,
            connection,
            is_guest: false,
            secret: None,
            is_health_check: Arc::default(),
            _token: None,
            client,
            partial_request_use: Use::Arriving,
            retries: Arc::new(Semaphore::new(MAX_READ_RETRIES_PER_CONNECTION)),
            stopping,
        }
    }

    /// Returns whether a read of `key` is a health check, and records that.
    pub(super) fn detect_health_check(&self, key: &[u8]) -> bool {
        let is_health_check = key == b"health";
        self.is_health_check.store(is_health_check, Ordering::Relaxed);
        is_health_check
    }

    /// Returns and clears the flag that marks a health check. etcd's tools read the key `health`, then list the alarms on
    /// the same connection, and report the endpoint as unhealthy if there are any.
    pub(super) fn take_health_check(&self) -> bool {
        self.is_health_check.swap(false, Ordering::Relaxed)
    }

    /// Reserves memory, or refuses the call.
    pub(super) fn reserve(&self, purpose: Use, bytes: usize) -> Result<Share, Status> {
        self.client.memory.try_take(purpose, bytes).ok_or_else(errors::too_many_requests)
    }
}
