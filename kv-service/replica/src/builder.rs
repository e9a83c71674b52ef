//! [`ReplicaBuilder`], which collects a replica's settings and starts the replica.

use std::fmt;

use raft_core::state_machine::StateMachine;
use raft_net::connector::{Connector, Listener};

use super::start::start;
use super::{Application, ExtraOptions, Options, Replica, Simple, StartError};

/// Starts a [`Replica`]. The methods choose how the replica connects to its peers and where its state lives. To tune
/// anything else, assign to the fields.
///
/// ```
/// # mod kv_service { pub use kv_service_replica as replica; }
/// use kv_service::replica::{Application, Options, Replica, ReplicaBuilder, Simple, StartError};
///
/// async fn start<A: Application>(options: Options, state: A) -> Result<Replica<Simple<A>>, StartError> {
///     let mut builder = ReplicaBuilder::new(options).preferred_leader(true);
///     builder.extra.log.segment_bytes = 16 << 20;
///     builder.start(state).await
/// }
/// ```
///
/// [`restore_backup`](super::restore_backup) and [`Survivor::examine`](super::Survivor::examine) take the same two fields.
#[must_use = "a builder does nothing until it starts a replica"]
#[non_exhaustive]
pub struct ReplicaBuilder {
    /// The directory, the addresses, and the Raft and snapshot settings.
    pub options: Options,
    /// All other settings.
    pub extra: ExtraOptions,
    pub(super) listener: Option<Box<dyn Listener>>,
}

impl ReplicaBuilder {
    /// Creates a builder for a replica that uses plain TCP on a port of its own.
    pub fn new(options: Options) -> Self {
        Self { options, extra: ExtraOptions::default(), listener: None }
    }

    /// Enables mutual TLS between replicas, unless `files` is `None`. Each certificate must contain the DNS name
    /// `node.kvd`. Requires the feature `tls`.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, files: impl Into<Option<super::TlsFiles>>) -> Self {
        self.extra.tls = files.into();
        self
    }

    /// Accepts peer connections from `listener` instead of binding a port, for example to share the application's port.
    /// Without TLS, the application must control who may connect. The listener is dropped when the replica stops.
    pub fn listener(mut self, listener: impl Listener) -> Self {
        self.listener = Some(Box::new(listener));
        self
    }

    /// Dials peers through `connector` instead of TCP. Given a peer's [`Options::address`], it must connect to that
    /// peer's [`listener`](Self::listener).
    pub fn connector(mut self, connector: impl Connector) -> Self {
        self.extra = self.extra.with_connector(connector);
        self
    }

    /// Sets whether this replica is a [preferred leader](ExtraOptions::preferred_leader).
    pub fn preferred_leader(mut self, is_preferred: bool) -> Self {
        self.extra.preferred_leader = is_preferred;
        self
    }

    /// Tells the other members [where your clients reach this replica](ExtraOptions::client_address).
    pub fn client_address(mut self, address: impl Into<String>) -> Self {
        self.extra.client_address = Some(address.into());
        self
    }

    /// Starts a replica that keeps its state in memory. `application` is the state before the first command, and must be
    /// the same on all replicas. Returns before the cluster has a leader.
    ///
    /// # Errors
    /// [`StartError`] if the directory, the address or the certificates cannot be used, or if the application's types
    /// would misread the data. A failed start can create or repair the directory, but changes no replicated data. It
    /// releases the port and the directory before returning.
    pub async fn start<A: Application>(self, application: A) -> Result<Replica<Simple<A>>, StartError> {
        self.start_state_machine(Simple(application)).await
    }

    /// Starts a replica of a raw [`StateMachine`], which applies encoded entries in batches.
    ///
    /// # Errors
    /// The errors of [`start`](Self::start).
    pub async fn start_state_machine<M: StateMachine>(
        self,
        state_machine: M,
    ) -> Result<Replica<M>, StartError> {
        start(self.options, self.extra, self.listener, state_machine, |_, _| Ok(())).await
    }
}

impl fmt::Debug for ReplicaBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicaBuilder")
            .field("options", &self.options)
            .field("extra", &self.extra)
            .finish_non_exhaustive()
    }
}
