//! The port for clients: accepts connections, and runs one task for each connection. The first
//! bytes of a connection determine its protocol.
//!
//! ```text
//!  accept ─► handshake ─► native ────────────────► Service
//!                └──────► http ─► rpc ─► etcd ───► Service
//! ```
//! `http` serves connections and routes requests, `rpc` encodes and decodes gRPC and JSON messages, and `etcd` holds
//! the RPC handlers.
//!
//! Invariant (bounded-client): one client never uses more resources than [`limits`](crate::limits) allows,
//! and does not delay other clients. All clients together stay within the [`Budget`](crate::service::Budget).

mod close;
mod error;
mod etcd;
mod handshake;
mod http;
mod metered;
mod native;
mod placement;
mod rpc;
mod shutdown;
pub(crate) mod startup;

pub(crate) use etcd::kv::admitted_transaction;
pub(crate) use shutdown::await_candidate_removal;

use std::collections::VecDeque;
use std::future::pending;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use raft_net::connector::{Accepted, Access, BoxStream, Listener};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use error::ConnectionError;
use handshake::{Capacity, Negotiated, negotiate};
use native::Connection;
pub(crate) use rpc::policy::Policy;
use rpc::{Api, Scope};

use crate::limits::eviction::OPERATOR_CONNECTION_TIMEOUT;
use crate::limits::guards::GUARD_REMINDER_INTERVAL;
use crate::limits::{ACCEPT_BACKOFF, MIN_CONNECTIONS_WITHOUT_MEMORY, RESTRICTED_CONNECTION_TIMEOUT};
use crate::service::{Client, Service};

/// The data that all connections share.
#[derive(Clone)]
pub(crate) struct ServerContext {
    pub(crate) service: Arc<Service>,
    /// When this value changes, the connections accept no more requests.
    pub(crate) stopping: watch::Receiver<bool>,
}

pub(crate) struct Server {
    context: ServerContext,
    listener: Box<dyn Listener>,
    max_clients: u32,
    policy: Arc<Policy>,
    monitoring: Option<Monitoring>,
    clients: Clients,
    /// When the server last warned about refusing connections for lack of memory.
    warned_at: Option<Instant>,
    /// Whether connections or memory are running out, so that idle HTTP/1 clients must make way for new ones.
    is_crowded: Arc<AtomicBool>,
}

/// The port for metrics and probes.
pub(crate) struct Monitoring {
    listener: Box<dyn Listener>,
    connections: NewestConnections,
}

impl Monitoring {
    pub(crate) fn new(listener: Box<dyn Listener>, limit: usize) -> Self {
        Self { listener, connections: NewestConnections { limit, ..NewestConnections::default() } }
    }

    async fn accept(port: Option<&mut Self>) -> io::Result<Accepted> {
        let Some(port) = port else { return pending().await };
        port.connections.wait_within_limit().await;
        port.listener.accept().await
    }
}

/// A bounded set of connections. When it is full, a new connection replaces the oldest, so that idle connections cannot
/// make a probe fail. Connections on which a request was refused are replaced first, because their clients keep
/// reconnecting and would otherwise displace an operator who is logging in.
#[derive(Default)]
struct NewestConnections {
    limit: usize,
    tasks: JoinSet<()>,
    /// The tasks that are not aborted, from the oldest to the newest.
    order: VecDeque<Restricted>,
}

struct Restricted {
    task: AbortHandle,
    was_refused: Arc<AtomicBool>,
}

impl NewestConnections {
    /// Waits for excess tasks to exit, because an aborted task holds its file descriptor until then.
    async fn wait_within_limit(&mut self) {
        while self.tasks.len() > self.limit {
            self.tasks.join_next().await;
        }
    }

    fn admit(&mut self, connection: impl Future<Output = ()> + Send + 'static, was_refused: Arc<AtomicBool>) {
        self.order.retain(|open| !open.task.is_finished());
        let refused = self.order.iter().position(|open| open.was_refused.load(Relaxed));
        self.order.push_back(Restricted { task: self.tasks.spawn(connection), was_refused });
        if self.order.len() > self.limit
            && let Some(replaced) = self.order.remove(refused.unwrap_or(0))
        {
            replaced.task.abort();
        }
    }
}

/// The tasks that serve the connections.
#[derive(Default)]
pub(crate) struct Clients {
    connections: JoinSet<()>,
    /// The connections beyond the limit, which serve only probes and operators.
    overflow: NewestConnections,
}

impl Server {
    pub(crate) fn new(
        context: ServerContext,
        listener: Box<dyn Listener>,
        max_clients: u32,
        max_overflow: usize,
        policy: Policy,
        monitoring: Option<Monitoring>,
    ) -> Self {
        let policy = Arc::new(policy);
        let mut clients = Clients::default();
        clients.overflow.limit = max_overflow;
        let is_crowded = Arc::default();
        Self { context, listener, max_clients, policy, monitoring, clients, warned_at: None, is_crowded }
    }

    /// Accepts clients until the node begins to stop, and then returns their connections.
    pub(crate) fn start(self) -> impl Future<Output = Option<Clients>> {
        self.context.service.workers().clone().run(self.accept())
    }

    async fn accept(mut self) -> Clients {
        let mut stopping = self.context.stopping.clone();
        let workers = self.context.service.workers().clone();
        loop {
            self.clients.overflow.wait_within_limit().await;
            self.is_crowded.store(self.is_near_limit(), Relaxed);
            let shared = placement::shared_thread(&workers, self.clients.connections.len());
            tokio::select! {
                _ = stopping.changed() => return self.clients,
                accepted = placement::accept_for(shared, self.listener.accept()) => match accepted {
                    Ok(accepted) => self.admit(accepted, shared),
                    Err(error) => back_off(error).await,
                },
                accepted = Monitoring::accept(self.monitoring.as_mut()) => match accepted {
                    Ok(accepted) => self.admit_monitor(accepted),
                    Err(error) => back_off(error).await,
                },
                Some(_) = self.clients.connections.join_next() => {}
            }
        }
    }

    fn is_near_limit(&self) -> bool {
        self.clients.connections.len() > self.max_clients as usize / 2
            || !self.context.service.parts().memory.admits_connections()
    }

    fn capacity(&mut self) -> Capacity {
        let open = self.clients.connections.len() as u32;
        if open >= self.max_clients {
            return Capacity::Full { max_connections: self.max_clients };
        }
        if open < MIN_CONNECTIONS_WITHOUT_MEMORY || self.context.service.parts().memory.admits_connections() {
            return Capacity::Available;
        }
        if self.warned_at.is_none_or(|at| at.elapsed() >= GUARD_REMINDER_INTERVAL) {
            self.warned_at = Some(Instant::now());
            tracing::warn!(
                open,
                "refusing new connections for lack of memory: close some client connections, or give the node \
                 more memory"
            );
        }
        Capacity::NoMemory
    }

    fn admit(&mut self, accepted: Accepted, shared: Option<&Handle>) {
        let capacity = self.capacity();
        let client = self.context.service.connect(accepted.remote.parse().ok());
        let was_refused = Arc::clone(&client.was_refused);
        let connection = self.connection(accepted, capacity, client);
        if capacity == Capacity::Available {
            let (tasks, workers) = (&mut self.clients.connections, self.context.service.workers());
            match shared {
                Some(thread) => {
                    let shared = placement::share_thread(workers.clone(), || true, connection);
                    tasks.spawn_on(async { _ = shared.await }, thread)
                }
                None => tasks.spawn(connection),
            };
        } else {
            self.clients.overflow.admit(connection, was_refused);
        }
    }

    fn admit_monitor(&mut self, accepted: Accepted) {
        let client = self.context.service.connect(accepted.remote.parse().ok());
        let was_refused = Arc::clone(&client.was_refused);
        let connection = self.connection(accepted, Capacity::Monitoring, client);
        if let Some(monitoring) = &mut self.monitoring {
            monitoring.connections.admit(connection, was_refused);
        }
    }

    fn connection(
        &self,
        accepted: Accepted,
        capacity: Capacity,
        client: Arc<Client>,
    ) -> Pin<Box<impl Future<Output = ()> + use<>>> {
        let Accepted { stream, remote, access } = accepted;
        let (context, policy) = (self.context.clone(), Arc::clone(&self.policy));
        let is_crowded = Arc::clone(&self.is_crowded);
        if capacity != Capacity::Available {
            client.memory.mark_restricted();
        }
        Box::pin(async move {
            let result = tokio::select! {
                biased;
                result = serve(stream, access, capacity, Arc::clone(&client), context, policy, is_crowded) => result,
                () = operator_timeout(&client.was_refused), if capacity == Capacity::NoMemory => Ok(()),
                () = client.memory.evicted() => Err(ConnectionError::Evicted),
            };
            match result {
                Err(error) if error.needs_warning() => {
                    tracing::warn!(%remote, %error, "client's connection closed")
                }
                Err(error) => tracing::debug!(%remote, %error, "client's connection ended"),
                Ok(()) => {}
            }
        })
    }
}

/// Times out an operator-only connection. Expires early if a request was refused, because the client must reconnect to
/// regain full service.
async fn operator_timeout(was_refused: &AtomicBool) {
    let began = Instant::now();
    loop {
        sleep(RESTRICTED_CONNECTION_TIMEOUT).await;
        if was_refused.load(Relaxed) || began.elapsed() >= OPERATOR_CONNECTION_TIMEOUT {
            return;
        }
    }
}

async fn back_off(error: io::Error) {
    tracing::warn!(%error, "cannot accept a client connection; retrying");
    sleep(ACCEPT_BACKOFF).await;
}

async fn serve(
    stream: BoxStream,
    access: Access,
    capacity: Capacity,
    client: Arc<Client>,
    context: ServerContext,
    policy: Arc<Policy>,
    is_crowded: Arc<AtomicBool>,
) -> Result<(), ConnectionError> {
    let stream = Box::new(metered::Metered { stream, client: Arc::clone(&client) });
    match negotiate(stream, &access, &context.service, &policy, capacity, client.source).await? {
        Negotiated::Native(connection) => {
            Connection::new(connection, &context, client).run(context.stopping).await
        }
        Negotiated::Http { version, stream, first } => {
            let ServerContext { service, stopping } = context;
            let scope = match capacity {
                _ if !access.is_granted() => Scope::NoCertificate,
                Capacity::Full { .. } => Scope::Full,
                Capacity::NoMemory => Scope::NoMemory,
                Capacity::Available => Scope::All,
                Capacity::Monitoring => Scope::Monitoring,
            };
            let api = Api::new(service, client, scope, policy, access, stopping);
            let served = http::serve(stream, first, version, api, is_crowded);
            match scope {
                Scope::All | Scope::Monitoring | Scope::NoMemory => served.await,
                _ => timeout(RESTRICTED_CONNECTION_TIMEOUT, served).await.unwrap_or(Ok(())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn refused_clients_that_reconnect_do_not_displace_an_operator() {
        let mut connections = NewestConnections { limit: 4, ..NewestConnections::default() };
        connections.admit(pending(), Arc::default());
        let operator = connections.order[0].task.id();
        for _ in 0..10 {
            connections.admit(pending(), Arc::new(true.into()));
        }
        assert_eq!(connections.order.len(), 4);
        assert_eq!(connections.order[0].task.id(), operator);
    }
}
