//! The etcd v3 API, so that clients of etcd work without changes: gRPC, and JSON over HTTP.
//!
//! ```text
//!  connection ─► routes ─► exchange: decode ─► kv, lease, watch, … ─► Service
//!                                    encode ◄─ answers ◄─┘
//! ```
//! The modules convert each call of an etcd client to requests for the [`Service`], and the answers
//! of the service to etcd responses. Every node serves every call.
//!
//! Invariant (bounded memory): requests of the etcd API and of the node's own protocol share one [`Budget`].
//! Open streams and watches use a second budget, because they can hold their memory indefinitely. [`unsent`]
//! limits the size of the answers that a client has not read. A watch does not queue changes in memory. It
//! reads the next changes from the history of the store when its client has read enough of the earlier
//! changes.

mod access;
mod answers;
mod call;
mod cluster;
mod connection;
mod errors;
mod exchange;
mod first_call;
mod health;
mod json;
mod kv;
mod lease;
mod maintenance;
mod queue;
mod requests;
mod routes;
mod snapshot;
mod status;
mod ui;
mod watch;

use std::sync::Arc;

use tokio::sync::watch as changing;

pub(crate) use connection::{Version, serve};

use kv_client::command::UserId;

use crate::service::{Budget, Service, Unsent};
use status::Status;

/// The memory for the open streams and watches of all clients, in bytes.
pub(crate) const OPEN_BYTES: usize = 256 << 20;

/// The etcd version that the node reports. Clients derive the available calls from this version.
const ETCD_VERSION: &str = "3.6.0";

/// Which requests a connection may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// All requests.
    All,
    /// Only requests for the health of the node, because the client has no certificate.
    NoCertificate,
    /// Only requests for the health and the metrics of the node, because the node already serves the maximum
    /// number of clients.
    Full,
}

impl Scope {
    /// Whether a connection may request this path.
    fn check(self, path: &str) -> Result<(), Status> {
        match (self, path) {
            (Self::All, _) | (_, "/livez" | "/readyz") | (Self::Full, "/metrics") => Ok(()),
            (Self::NoCertificate, _) => Err(access::no_certificate()),
            (Self::Full, _) => Err(errors::too_many_clients()),
        }
    }
}

/// The state that all calls of one connection share.
#[derive(Clone)]
pub(crate) struct Api {
    service: Arc<Service>,
    /// The user whose permissions apply to the call.
    user: UserId,
    scope: Scope,
    /// The memory for the requests of all clients.
    budget: Budget,
    /// Limits how much of `budget` the partly received requests of this connection can hold.
    arriving: Budget,
    /// The memory for the open streams and watches of all clients.
    open: Budget,
    /// Counts the bytes of answers that the client has not read. Watch events are counted separately.
    unsent: Unsent,
    /// Counts the bytes of watch events that the client has not read. Watches have their own
    /// counter, so that unread events do not delay other calls.
    unsent_changes: Unsent,
    /// Becomes `true` when the node begins to stop.
    stopping: changing::Receiver<bool>,
}

impl Api {
    pub(crate) fn new(
        service: Arc<Service>,
        budget: Budget,
        open: Budget,
        scope: Scope,
        stopping: changing::Receiver<bool>,
    ) -> Self {
        let (unsent, unsent_changes) = (Unsent::default(), Unsent::default());
        let arriving = budget.for_one_connection();
        Self { service, user: UserId::NONE, scope, budget, arriving, open, unsent, unsent_changes, stopping }
    }
}
