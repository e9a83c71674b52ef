//! Replica configuration: the required [`Options`], and the optional [`ExtraOptions`].

use std::fmt;
use std::io::{self, Read};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kv_service_node::address::Address;
use kv_service_node::network::Network;
use raft_core::driver::SnapshotPolicy;
use raft_log::LogOptions;
use raft_net::connector::Connector;

use super::StartError;

/// The basic settings for a [`Replica`](super::Replica). See also [`ExtraOptions`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The directory for the log and the snapshots. Each replica needs its own directory.
    pub dir: PathBuf,
    /// The replica's name, which must be unique in the cluster. [`new`](Self::new) sets it to the address.
    pub name: String,
    /// The address at which the other replicas reach this replica. The replica also listens on it, unless
    /// [`ExtraOptions::listen`] is set.
    pub address: Address,
    /// The addresses of the initial members, including this replica. The cluster is created once all of them have
    /// started. After that, the list is used only to find members whose address has changed. A replica that is not in its
    /// own list waits to be added by an existing member.
    pub replicas: Vec<String>,
    /// The Raft settings, which must be the same on all replicas.
    pub raft: raft_core::Options,
    /// Determines when the replica takes snapshots.
    pub snapshots: SnapshotPolicy,
}

impl Options {
    /// Creates the default options.
    pub fn new(
        dir: impl Into<PathBuf>,
        address: Address,
        replicas: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        Self {
            dir: dir.into(),
            name: address.to_string(),
            address,
            replicas: replicas.into_iter().map(Into::into).collect(),
            raft: raft_core::Options::default(),
            snapshots: SnapshotPolicy::default(),
        }
    }

    /// Creates options for a local test cluster of `count` replicas, each with its own subdirectory of `dir` and a
    /// loopback port. On Linux, the ports stay reserved for a minute.
    ///
    /// # Errors
    /// The system has no free port.
    pub fn on_loopback(dir: impl AsRef<Path>, count: usize) -> io::Result<Vec<Self>> {
        let ports = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<io::Result<Vec<_>>>()?;
        let addresses = ports.into_iter().map(reserve).collect::<io::Result<Vec<_>>>()?;
        let replicas = || addresses.iter().map(ToString::to_string);
        let options = (1_u32..).zip(&addresses);
        Ok(options
            .map(|(number, address)| {
                Self::new(dir.as_ref().join(number.to_string()), (*address).into(), replicas())
            })
            .collect())
    }
}

/// Closes the listener, but reserves its port by leaving a connection in TIME_WAIT. The kernel will not hand the port out
/// as an ephemeral port, but an explicit bind still succeeds.
fn reserve(listener: TcpListener) -> io::Result<SocketAddr> {
    let address = listener.local_addr()?;
    let mut caller = TcpStream::connect(address)?;
    // Close the server side first, so that it is the side that enters TIME_WAIT.
    listener.accept()?.0.shutdown(Shutdown::Both)?;
    // Shut down explicitly: a child process being spawned by another thread may hold a copy of the socket.
    _ = rustix::net::shutdown(&listener, rustix::net::Shutdown::Both);
    caller.read_to_end(&mut Vec::new())?;
    Ok(address)
}

/// Optional settings that supplement [`Options`]. Set them in [`ReplicaBuilder::extra`](super::ReplicaBuilder::extra).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ExtraOptions {
    /// The address on which to listen, such as `0.0.0.0:7200`, if it differs from [`Options::address`].
    pub listen: Option<Address>,
    /// Certificates for mutual TLS between replicas. Each certificate must contain the DNS name `node.kvd`.
    #[cfg(feature = "tls")]
    pub tls: Option<raft_net::tls::TlsFiles>,
    /// The WAL settings.
    pub log: LogOptions,
    /// How long a command, a read or a membership change waits for a leader. The default is 10 seconds.
    /// [`with_call_timeout`](super::with_call_timeout) overrides it for one call.
    pub timeout: Duration,
    /// Creates a single-member cluster immediately. By default, a new replica that lists only itself first waits about a
    /// second, and does not create a cluster if an existing one expects a member at its address.
    pub create_at_once: bool,
    /// Holds the cluster at or below this [application version](super::Application::VERSION). While the cluster stays
    /// at the old version, any replica can roll back to the old binary.
    pub hold_version: Option<u32>,
    /// Starts to compress snapshots once every member sets this option, and none sets `hold_version`. That is permanent:
    /// binaries with release 0.1.10 of this crate can then neither start nor join. By default, compression starts when
    /// the application version next rises.
    pub compress_snapshots: bool,
    /// The minimum interval between [state comparisons](super::Replica::difference), or `None` to disable them. The
    /// default is 2 seconds. Use the same value on all replicas: the leader's setting determines the interval, and a
    /// reported divergence clears only after a comparison that includes every member.
    pub compare_interval: Option<Duration>,
    /// Whether to detect types that changed without a version bump. The check feeds sample values and errors to the
    /// `Deserialize` implementations of the command and the state, and catches any panics. It is enabled by default,
    /// except in builds with `panic = "abort"`. In such a build, enable it only if those implementations cannot panic.
    pub check_types: bool,
    /// Makes this replica a preferred leader. Once it has been caught up for a while, it asks the leader to transfer
    /// leadership to it, unless that leader is preferred too. Elections are unaffected. The default is `false`.
    pub preferred_leader: bool,
    /// Where your clients reach this replica, such as a URL. The library does not interpret the text, so it can hold any
    /// data about the replica, up to 4096 bytes. [`members`](super::Replica::members) and
    /// [`leaders`](super::Replica::leaders) return it on every replica, as [`Member::client_address`](super::Member). To
    /// change it, restart the replica. The default is [`Options::address`].
    pub client_address: Option<String>,
    pub(super) connector: Option<CustomConnector>,
}

/// The text is part of every handshake and of every configuration.
const MAX_CLIENT_ADDRESS_BYTES: usize = 4096;

#[derive(Clone)]
pub(super) struct CustomConnector(Arc<dyn Connector>);

impl fmt::Debug for CustomConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connector")
    }
}

impl Default for ExtraOptions {
    fn default() -> Self {
        Self {
            listen: None,
            #[cfg(feature = "tls")]
            tls: None,
            log: LogOptions::default(),
            timeout: Duration::from_secs(10),
            create_at_once: false,
            hold_version: None,
            compress_snapshots: false,
            compare_interval: Some(Duration::from_secs(2)),
            check_types: cfg!(panic = "unwind"),
            preferred_leader: false,
            client_address: None,
            connector: None,
        }
    }
}

impl ExtraOptions {
    /// Sets the [connector](super::ReplicaBuilder::connector), which restores and recoveries use too.
    #[must_use]
    pub fn with_connector(mut self, connector: impl Connector) -> Self {
        self.connector = Some(CustomConnector(Arc::new(connector)));
        self
    }

    pub(super) fn client_address_or(&self, peer_address: &Address) -> Result<String, StartError> {
        match self.client_address.as_deref() {
            None | Some("") => Ok(peer_address.to_string()),
            Some(text) if text.len() <= MAX_CLIENT_ADDRESS_BYTES => Ok(text.to_owned()),
            Some(text) => {
                Err(StartError::ClientAddress { found: text.len(), limit: MAX_CLIENT_ADDRESS_BYTES })
            }
        }
    }

    /// Reads the certificates, if the replica uses TLS.
    pub(super) fn network(&self) -> Result<Network, StartError> {
        #[cfg(feature = "tls")]
        let network = Network::for_peers(self.tls.clone())?;
        #[cfg(not(feature = "tls"))]
        let network = Network::plain();
        Ok(match &self.connector {
            Some(CustomConnector(connector)) => network.with_connector(Arc::clone(connector)),
            None => network,
        })
    }
}
