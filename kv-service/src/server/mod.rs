//! The port for clients: accepts connections, and runs one task for each connection. The first
//! bytes of a connection determine its protocol.
//!
//! ```text
//!  accept ─► handshake ─► native ────────────────► Service
//!                └──────► http ─► rpc ─► etcd ───► Service
//! ```
//! `http` serves connections, pages and routes. `rpc` reads and writes the messages of gRPC and JSON. `etcd` has
//! the handlers of the calls.
//!
//! Invariant (bounded-client): one client never uses more resources than [`limits`] allows, and
//! does not delay other clients. The requests of all clients together never use more memory than
//! the [`Budget`].

mod error;
mod etcd;
mod handshake;
mod http;
mod limits;
mod native;
mod rpc;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use raft_net::connector::{Accepted, Access, BoxStream, Listener};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use error::ConnectionError;
use handshake::{Caller, Capacity, introduce};
pub(crate) use limits::LARGEST_FRAME;
use limits::MAX_TURNED_AWAY;
use native::Connection;
pub(crate) use rpc::OPEN_BYTES;
use rpc::{Api, Scope};

use crate::service::{Budget, Service};

/// The pause before the next `accept` after one has failed, for example because of too many open
/// files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The maximum lifetime of a connection that is restricted to health checks. The number of
/// connections is limited, so long-lived restricted connections could lock out other clients.
const LIMITED_TIME: Duration = Duration::from_secs(5);

/// The data that all connections share.
#[derive(Clone)]
pub(crate) struct ServerContext {
    pub(crate) service: Arc<Service>,
    /// The memory for the requests of all clients.
    pub(crate) budget: Budget,
    /// The memory for the open streams and watches of all HTTP clients.
    pub(crate) open: Budget,
    /// The maximum number of connected clients.
    pub(crate) max_clients: u32,
    /// When this value changes, the connections accept no more requests.
    pub(crate) stopping: watch::Receiver<bool>,
}

/// Accepts the connections of clients, and owns the tasks that serve them.
pub(crate) struct Server {
    context: ServerContext,
    connections: JoinSet<()>,
    turned_away: JoinSet<()>,
}

impl Server {
    /// Creates a server without clients.
    pub(crate) fn new(context: ServerContext) -> Self {
        Self { context, connections: JoinSet::new(), turned_away: JoinSet::new() }
    }

    /// Accepts clients until the caller cancels the call. Existing connections continue after the
    /// cancellation.
    pub(crate) async fn accept(&mut self, listener: &mut dyn Listener) -> Infallible {
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok(accepted) => self.admit(accepted),
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a client's connection; retrying");
                        sleep(ACCEPT_PAUSE).await;
                    }
                },
                Some(_) = self.connections.join_next() => {}
                Some(_) = self.turned_away.join_next() => {}
            }
        }
    }

    fn admit(&mut self, Accepted { stream, remote, access }: Accepted) {
        let most = self.context.max_clients;
        let (capacity, tasks) = if self.connections.len() < most as usize {
            (Capacity::Free, &mut self.connections)
        } else if self.turned_away.len() < MAX_TURNED_AWAY {
            (Capacity::Full { most }, &mut self.turned_away)
        } else {
            return tracing::debug!(%remote, "too many clients: connection closed");
        };
        let context = self.context.clone();
        tasks.spawn(async move {
            match serve(stream, access, capacity, context).await {
                Err(error) if error.is_strange() => {
                    tracing::warn!(%remote, %error, "client's connection closed")
                }
                Err(error) => tracing::debug!(%remote, %error, "client's connection ended"),
                Ok(()) => {}
            }
        });
    }

    /// Waits until all clients have received their answers, but at most for `limit`. The caller
    /// must first signal the shutdown through `ServerContext::stopping`.
    pub(crate) async fn drain(&mut self, limit: Duration) {
        let all_left = async { while self.connections.join_next().await.is_some() {} };
        if timeout(limit, all_left).await.is_err() {
            tracing::debug!(clients = self.connections.len(), "clients still wait for replies");
        }
    }
}

async fn serve(
    stream: BoxStream,
    access: Access,
    capacity: Capacity,
    context: ServerContext,
) -> Result<(), ConnectionError> {
    match introduce(stream, &access, &context.service, capacity).await? {
        Caller::Native(introduced) => Connection::new(introduced, &context).run(context.stopping).await,
        Caller::Http { version, stream, first } => {
            let ServerContext { service, budget, open, stopping, .. } = context;
            let scope = match capacity {
                _ if !access.is_granted() => Scope::NoCertificate,
                Capacity::Full { .. } => Scope::Full,
                Capacity::Free => Scope::All,
            };
            let served =
                http::serve(stream, first, version, Api::new(service, budget, open, scope, stopping));
            match scope {
                Scope::All => Ok(served.await?),
                _ => Ok(timeout(LIMITED_TIME, served).await.unwrap_or(Ok(()))?),
            }
        }
    }
}
