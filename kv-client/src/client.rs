//! The client, which finds the leader and sends requests to it.

mod access;
mod decode;
pub(crate) mod lease;
mod leases;
pub(crate) mod lock;
mod members;
mod perform;
mod reads;
mod relay;
pub(crate) mod scan;
mod serializable;
mod session;
mod sessions;
pub(crate) mod stamped;
pub(crate) mod watch;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::time::timeout_at;

use self::sessions::Sessions;
use self::watch::poll::ConnectionPools;
use crate::connection::deadline::Deadline;
use crate::error::{Error, NoEndpoints, NodeError};
use crate::options::Options;
use crate::protocol::{Body, Member, NodeStatus, Refusal, Welcome};
use crate::response::ReadOptions;
use crate::routing::attempts::Attempts;
use crate::routing::cluster::Cluster;
use raft_net::connector::{Connector, TcpConnector};

/// A client of a cluster. All clones of a client share its connections and its session.
///
/// The client opens at most one connection to each node for reads and writes, and sends many
/// requests on it at the same time. Watches use separate connections. To use more connections for
/// reads and writes, create more clients.
///
/// * **Linearizable reads and writes** go to the leader. Failed requests are retried until the call's deadline. While the
///   leader is unknown, one caller searches for it and the others wait for the result.
/// * **Serializable reads** are served from the first endpoint's local state. With [`Options::serializable_anywhere`],
///   the client tries the next endpoint after an error, or if no response starts arriving within a round trip plus 100
///   ms. That endpoint may be further behind; set [`ReadOptions::min_revision`] to bound the staleness.
/// * **Writes** belong to a session, which the first write opens. All attempts of a write have the same tag
///   (session id and sequence number), so the store applies the write only once. If the cluster has removed
///   the session, the client repeats the write in a new session. However, if an attempt in the old session may have been applied,
///   the write fails with [`Cause::SessionLost`](crate::Cause::SessionLost) instead.
///
/// Call [`close`](Self::close) when the client is no longer needed, because a cluster keeps a
/// limited number of sessions. At that limit, a new session evicts the one that was idle for the
/// longest time. The client needs a tokio runtime with I/O and time enabled.
#[derive(Clone, Debug)]
pub struct Client {
    cluster: Arc<Cluster>,
    sessions: Arc<Sessions>,
    pools: Arc<ConnectionPools>,
    /// Each background lease revocation holds a receiver, so `close` can wait until all of them have finished.
    revoking: tokio::sync::watch::Sender<()>,
    deadline: Duration,
    /// See [`for_bulk_transfer`](Self::for_bulk_transfer).
    is_bulk: bool,
    /// See [`paced`](Self::paced).
    on_rate_wait: Option<fn(&Refusal)>,
    read_options: ReadOptions,
}

impl Client {
    /// Creates a client for a cluster. The endpoints are the client addresses (`host:port`) of some
    /// nodes. One reachable node is enough, because each node returns the addresses of all members.
    /// The client opens a connection when it sends the first request.
    ///
    /// # Errors
    /// [`NoEndpoints`] if the list is empty.
    pub fn new(
        endpoints: impl IntoIterator<Item = impl AsRef<str>>,
        options: Options,
    ) -> Result<Self, NoEndpoints> {
        Self::with_connector(endpoints, options, TcpConnector)
    }

    /// Like [`new`](Self::new), but opens connections through `connector` instead of plain TCP.
    ///
    /// # Errors
    /// [`NoEndpoints`] if the list is empty.
    pub fn with_connector(
        endpoints: impl IntoIterator<Item = impl AsRef<str>>,
        options: Options,
        connector: impl Connector,
    ) -> Result<Self, NoEndpoints> {
        let deadline = options.deadline;
        let cluster = Arc::new(Cluster::new(endpoints, options, connector)?);
        Ok(Self {
            cluster,
            sessions: Arc::default(),
            pools: Arc::default(),
            revoking: tokio::sync::watch::Sender::new(()),
            deadline,
            is_bulk: false,
            on_rate_wait: None,
            read_options: ReadOptions::default(),
        })
    }

    /// Returns this client with a different timeout for its calls. Other clones are not affected.
    #[must_use]
    pub fn with_deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Returns this client with a deadline that does not interrupt a transfer in progress. The deadline still
    /// bounds the leader search and the retries. Other clones are not affected.
    #[must_use]
    pub const fn for_bulk_transfer(mut self) -> Self {
        self.is_bulk = true;
        self
    }

    /// Returns this client with writes that wait for the [write rate](crate::command::RoleLimits::write_rate) of the
    /// user's roles instead of failing. `on_wait` gets the refusal before each wait, after which the deadline starts again.
    /// Other clones are not affected.
    #[must_use]
    pub const fn paced(mut self, on_wait: fn(&Refusal)) -> Self {
        self.on_rate_wait = Some(on_wait);
        self
    }

    /// Returns this client with different read options. Other clones are not affected.
    #[must_use]
    pub const fn with_reads(mut self, options: ReadOptions) -> Self {
        self.read_options = options;
        self
    }

    /// Requests the status of the node with this client address (`host:port`). The client sends one
    /// request, and only to this node.
    ///
    /// # Errors
    /// The reason why the node did not respond.
    pub async fn status(&self, address: &str) -> Result<NodeStatus, NodeError> {
        self.status_as(address).await
    }

    /// Like [`Self::status`], for `kvd`, which also reads the fields that nodes add for each other.
    #[doc(hidden)]
    pub async fn status_as<T: DeserializeOwned>(&self, address: &str) -> Result<T, NodeError> {
        if self.withholds_password_from(address) {
            // The member list may lift the restriction. If it does not, the connection attempt below says so.
            drop(self.members().await);
        }
        let node = self.cluster.node_at(address);
        let result = self.send(&node, &Body::Status, Deadline::after(self.deadline)).await;
        let status = result.map_err(|failed| failed.problem).and_then(|response| {
            let (answer, tail) = response.value;
            decode::status(answer, tail)
        });
        status.map_err(|problem| node.failure(problem))
    }

    /// Connects to the node with this client address, and returns its name and ids. A client without credentials gets
    /// them even if the cluster requires a login.
    ///
    /// # Errors
    /// The reason why the node did not respond.
    pub async fn identify(&self, address: &str) -> Result<Welcome, NodeError> {
        let node = self.cluster.node_at(address);
        match self.connect(&node, Deadline::after(self.deadline)).await {
            Ok(connection) => Ok(connection.welcome().clone()),
            Err(failed) => Err(node.failure(failed.problem)),
        }
    }

    /// Returns the member list of the first node to respond. The list may be stale.
    ///
    /// # Errors
    /// [`Error::NotApplied`]: no node responded in time.
    pub async fn members(&self) -> Result<Vec<Member>, Error> {
        let members = self.call(&mut self.attempts(), &Body::Members, &Bytes::new(), decode::members).await?;
        self.cluster.compare_endpoints(&members.value);
        Ok(members.value)
    }

    /// Whether the client keeps its password from this address, as [`Options::credentials`] describes. Only a
    /// [member list](Self::members) can lift the restriction.
    #[must_use]
    pub fn withholds_password_from(&self, address: &str) -> bool {
        self.cluster.withholds_password_from(address)
    }

    /// Closes the session. First waits until the leases of dropped `Lease` guards are revoked, and until the
    /// writes in flight have ended. Later writes fail with [`Cause::Closed`](crate::Cause::Closed). A closed
    /// client can still read.
    ///
    /// # Errors
    /// Fails if the session could not be closed in time. It then stays open until the cluster evicts it.
    pub async fn close(&self) -> Result<(), Error> {
        let attempts = self.attempts();
        // A timeout here is not an error: a lease that was not revoked expires by itself.
        _ = timeout_at(attempts.deadline.ends_at, self.revoking.closed()).await;
        self.close_session(attempts).await
    }

    fn attempts(&self) -> Attempts {
        Attempts::new(Deadline::after(self.deadline), self.cluster.options().attempt_timeout)
    }
}
