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
//! does not delay other clients. All clients together stay within the [`Budget`](crate::service::Budget).

mod close;
mod error;
mod etcd;
mod handshake;
mod http;
mod limits;
mod metered;
mod native;
mod placement;
mod rpc;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raft_net::connector::{Accepted, Access, BoxStream, Listener};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use error::ConnectionError;
use handshake::{Caller, Capacity, introduce};
pub(crate) use limits::LARGEST_FRAME;
use native::Connection;
use rpc::{Api, Scope};

use crate::service::{Client, Service};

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
    /// When this value changes, the connections accept no more requests.
    pub(crate) stopping: watch::Receiver<bool>,
}

/// Accepts the connections of clients.
pub(crate) struct Server {
    context: ServerContext,
    listener: Box<dyn Listener>,
    max_clients: u32,
    /// The maximum number of further connections that get a refusal. All others are closed without an answer.
    max_turned_away: usize,
    clients: Clients,
}

/// The tasks that serve the connections.
#[derive(Default)]
pub(crate) struct Clients {
    connections: JoinSet<()>,
    turned_away: JoinSet<()>,
}

impl Server {
    pub(crate) fn new(
        context: ServerContext,
        listener: Box<dyn Listener>,
        max_clients: u32,
        max_turned_away: usize,
    ) -> Self {
        Self { context, listener, max_clients, max_turned_away, clients: Clients::default() }
    }

    /// Accepts clients until the node begins to stop, and then returns their connections.
    pub(crate) fn start(self) -> impl Future<Output = Option<Clients>> {
        // A socket reports its events to the runtime that has accepted it.
        self.context.service.workers().for_connections().run(self.accept())
    }

    async fn accept(mut self) -> Clients {
        let mut stopping = self.context.stopping.clone();
        loop {
            tokio::select! {
                _ = stopping.changed() => return self.clients,
                accepted = self.listener.accept() => match accepted {
                    Ok(accepted) => self.admit(accepted),
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a client's connection; retrying");
                        sleep(ACCEPT_PAUSE).await;
                    }
                },
                Some(_) = self.clients.connections.join_next() => {}
                Some(_) = self.clients.turned_away.join_next() => {}
            }
        }
    }

    fn admit(&mut self, Accepted { stream, remote, access }: Accepted) {
        let most = self.max_clients;
        let (capacity, tasks) = if self.clients.connections.len() < most as usize {
            (Capacity::Free, &mut self.clients.connections)
        } else if self.clients.turned_away.len() < self.max_turned_away {
            (Capacity::Full { most }, &mut self.clients.turned_away)
        } else {
            return tracing::debug!(%remote, "too many clients: connection closed");
        };
        let context = self.context.clone();
        let source = remote.parse().ok().map(|address: SocketAddr| address.ip());
        let client = Client::new(&context.service.parts().budget, source);
        let connection = Box::pin(async move {
            let ended = tokio::select! {
                biased;
                () = client.memory.evicted() => Err(ConnectionError::Evicted),
                ended = serve(stream, access, capacity, Arc::clone(&client), context) => ended,
            };
            match ended {
                Err(error) if error.is_strange() => {
                    tracing::warn!(%remote, %error, "client's connection closed")
                }
                Err(error) => tracing::debug!(%remote, %error, "client's connection ended"),
                Ok(()) => {}
            }
        });
        match self.context.service.workers() {
            workers if workers.shares_consensus_thread() => {
                tasks.spawn(placement::share_thread(workers.clone(), connection))
            }
            _ => tasks.spawn(connection),
        };
    }
}

impl Clients {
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
    client: Arc<Client>,
    context: ServerContext,
) -> Result<(), ConnectionError> {
    let stream = Box::new(metered::Metered { stream, account: Arc::clone(&client.memory) });
    match introduce(stream, &access, &context.service, capacity, client.source).await? {
        Caller::Native(introduced) => {
            Connection::new(introduced, &context, client).run(context.stopping).await
        }
        Caller::Http { version, stream, first } => {
            let ServerContext { service, stopping } = context;
            let scope = match capacity {
                _ if !access.is_granted() => Scope::NoCertificate,
                Capacity::Full { .. } => Scope::Full,
                Capacity::Free => Scope::All,
            };
            let served = http::serve(stream, first, version, Api::new(service, client, scope, stopping));
            match scope {
                Scope::All => served.await,
                _ => timeout(LIMITED_TIME, served).await.unwrap_or(Ok(())),
            }
        }
    }
}
