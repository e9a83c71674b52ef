//! Replica configuration: the required [`Options`], and the optional [`ExtraOptions`].

use std::fmt;
use std::io::{self, Read};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raft_core::driver::SnapshotPolicy;
use raft_log::LogOptions;
use raft_net::connector::Connector;

use crate::node::StartError;
use crate::node::address::Address;
use crate::node::network::Network;

/// The options of a [`Replica`](super::Replica). [`ExtraOptions`] has further ones.
#[derive(Clone, Debug)]
pub struct Options {
    /// The directory for the log and the snapshots. Each replica needs its own directory.
    pub dir: PathBuf,
    /// The name of the replica, which must be unique in the cluster. The function
    /// [`new`](Self::new) uses the address as the name.
    pub name: String,
    /// The address at which the other replicas reach this replica. The replica also listens on it, unless
    /// [`ExtraOptions::listen`] is set.
    pub address: Address,
    /// The addresses of the replicas that create the cluster, including this replica. The replicas
    /// create the cluster when all of them have started. A replica that already belongs to a cluster
    /// only looks there for members that have moved. If the list lacks this replica, the replica waits until a member adds it.
    pub replicas: Vec<String>,
    /// The options of the consensus module, which must be the same on all replicas.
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

    /// Creates the options of `count` replicas on this machine, for a test. Each one gets a directory in `dir`, and a
    /// loopback port. Linux gives that port to no other program within a minute.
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

/// Closes the listener, and leaves a connection of its port in the state TIME_WAIT. The kernel then assigns the port to
/// no other socket, while a listener that asks for it by number gets it.
fn reserve(listener: TcpListener) -> io::Result<SocketAddr> {
    let address = listener.local_addr()?;
    let mut caller = TcpStream::connect(address)?;
    // TIME_WAIT is the state of the end that closes first.
    listener.accept()?.0.shutdown(Shutdown::Both)?;
    // A process that another thread is starting has a copy of the listener, which must not keep the port.
    _ = rustix::net::shutdown(&listener, rustix::net::Shutdown::Both);
    caller.read_to_end(&mut Vec::new())?;
    Ok(address)
}

/// Further [`Options`]. Start with the default, and set the fields that you need.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ExtraOptions {
    /// The address on which to listen, such as `0.0.0.0:7200`, if it differs from [`Options::address`].
    pub listen: Option<Address>,
    /// The certificates with which the replicas encrypt their connections and identify each other. The
    /// certificate of each replica must contain the DNS name `node.kvd`.
    #[cfg(feature = "tls")]
    pub tls: Option<raft_net::tls::TlsFiles>,
    /// The options of the log.
    pub log: LogOptions,
    /// How long a command, a read or a membership change waits for a leader. The default is 10 seconds.
    pub timeout: Duration,
    /// A new replica that lists only itself waits for about a second, and creates no cluster if another cluster expects
    /// a member at its address. With this option, it creates its cluster at once.
    pub create_at_once: bool,
    /// Holds the cluster at or below this [application version](super::Application::VERSION). While the cluster stays
    /// at the old version, any replica can roll back to the old binary.
    pub hold_version: Option<u32>,
    /// The shortest time between two [comparisons of the states](super::Replica::difference). The default is 2 seconds.
    /// `None` turns them off. Use the same value on all replicas, because the leader's value counts, and a difference
    /// ends only when all members take part.
    pub compare_interval: Option<Duration>,
    /// Whether the replica looks for types that have changed without a new version. The check passes sample values and
    /// errors to the `Deserialize` of the command and the state, and catches a panic there. The default is `true`, except
    /// with `panic = "abort"`: turn it on there only if no `Deserialize` can panic.
    pub check_types: bool,
    pub(super) connector: Option<OwnConnector>,
}

#[derive(Clone)]
pub(super) struct OwnConnector(Arc<dyn Connector>);

// `ExtraOptions` has these traits in earlier releases, and only passes the connector on.
impl UnwindSafe for OwnConnector {}
impl RefUnwindSafe for OwnConnector {}

impl fmt::Debug for OwnConnector {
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
            compare_interval: Some(Duration::from_secs(2)),
            check_types: cfg!(panic = "unwind"),
            connector: None,
        }
    }
}

impl ExtraOptions {
    /// Opens the connections to other replicas with `connector` instead of TCP, also in a recovery. It gets their
    /// [`Options::address`]. Its streams must arrive at the listener of [`start_on`](super::Replica::start_on).
    #[must_use]
    pub fn with_connector(mut self, connector: impl Connector) -> Self {
        self.connector = Some(OwnConnector(Arc::new(connector)));
        self
    }

    /// Reads the certificates, if the replica uses TLS.
    pub(super) fn network(&self) -> Result<Network, StartError> {
        #[cfg(feature = "tls")]
        let network = Network::for_peers(self.tls.clone())?;
        #[cfg(not(feature = "tls"))]
        let network = Network::plain();
        Ok(match &self.connector {
            Some(OwnConnector(connector)) => network.dialing(Arc::clone(connector)),
            None => network,
        })
    }
}
