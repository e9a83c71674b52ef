//! Embeds a key-value store node in an application or a test.

use std::fmt;
use std::future::pending;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use async_trait::async_trait;
use kv_client::{BoxStream, Client, Connector, Options};
use raft_net::connector::{Accepted, Listener};
use raft_net::tls::TlsError;
use tokio::io::{DuplexStream, duplex};
use tokio::sync::{mpsc, oneshot};

use super::{Daemon, Ports, RunError, StartError, threads};
use crate::config::{Address, Config, ExtraSettings, NodeConfig};
use crate::node::Os;
use crate::node::network::Network;

const STANDALONE_NAME: &str = "embedded";

/// Buffer size of an in-memory client connection, per direction.
const STREAM_BYTES: usize = 64 << 10;

/// A running node. If the program drops this value, the node stops in the background, and no
/// acknowledged write is lost.
///
/// The embedded node behaves like `kvd run`, and the program accesses it with the usual [`Client`]:
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let node = kv_service::embedded::Node::alone("data").await?;
/// let client = node.client();
/// client.put("greeting", "hello").await?;
/// client.close().await?;
/// node.stop().await?;
/// # Ok(())
/// # }
/// ```
/// The node runs on its own threads, so a busy program does not delay its heartbeats.
pub struct Node {
    /// The address of the node. Clients in this program reach the node through an in-memory stream.
    address: Address,
    clients: mpsc::Sender<DuplexStream>,
    /// Connects to the other members.
    connector: Arc<dyn Connector>,
    stop: oneshot::Sender<()>,
    exit_rx: oneshot::Receiver<Result<(), RunError>>,
}

impl Node {
    /// Starts a single-node cluster. The node opens no ports, so only this process can use it.
    ///
    /// # Errors
    /// [`StartError`]: the directory cannot be used, for example because another node uses it.
    pub async fn alone(dir: impl Into<PathBuf>) -> Result<Self, StartError> {
        let [client, peer] = ["client", "peer"].map(|port| {
            format!("{STANDALONE_NAME}-{port}:1").parse::<Address>().expect("the address is valid")
        });
        let config = Config::new(STANDALONE_NAME, dir, client, peer.clone(), [peer]);
        Self::run(config, false).await
    }

    /// Starts a node like `kvd run`. The node listens on its ports, and can be a member of a
    /// cluster. This method returns before the cluster has a leader.
    ///
    /// # Errors
    /// [`StartError`]: the directory or a port cannot be used.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        Self::run(config, true).await
    }

    async fn run(config: Config, has_ports: bool) -> Result<Self, StartError> {
        let mut config = NodeConfig::resolve(config, &ExtraSettings::default());
        // A new node normally waits before bootstrapping, in case an existing cluster contacts it. A node without ports
        // cannot be contacted, so it skips the wait.
        config.membership.bootstraps_immediately = !has_ports;
        let threads = config.threads;
        let network = Network::new(config.network.encryption.as_ref())?;
        let connector = network.connector();
        let plan = config.network.plan().map_err(|error| TlsError::Options { reason: error.to_string() })?;
        let address = config.network.client_address.clone();
        let (clients, incoming) = mpsc::channel(1);
        let (started_tx, started_rx) = oneshot::channel();
        let (stop, stopped) = oneshot::channel::<()>();
        let (exit_tx, exit_rx) = oneshot::channel();
        let serve = async move |workers| {
            let started_daemon = async {
                let bound = match has_ports {
                    true => Some(Ports::bind(plan, None).await?.0),
                    false => None,
                };
                let health = bound.as_ref().map(|ports| ports.health.clone()).unwrap_or_default();
                let (client, peer) =
                    bound.map_or((None, None), |ports| (Some(ports.client), Some(ports.peer)));
                let client = Box::new(EmbeddedListener { port: client, incoming: Some(incoming) });
                let peer = Box::new(EmbeddedListener { port: peer, incoming: None });
                Daemon::start(&Os, config, Ports { client, peer, network, health }, None, workers).await
            };
            match started_daemon.await {
                Err(error) => drop(started_tx.send(Err(error))),
                Ok(daemon) => {
                    drop(started_tx.send(Ok(())));
                    // `stopped` completes when its sender is dropped: by `Node::stop`, or together
                    // with the `Node`.
                    let result = daemon.serve(async { drop(stopped.await) }).await;
                    drop(exit_tx.send(result));
                }
            }
            Ok(())
        };
        let thread = thread::Builder::new().name("kv-node".to_owned());
        thread.spawn(move || threads::block_on(threads, serve)).map_err(StartError::Threads)?;
        started_rx.await.unwrap_or_else(|_| Err(StartError::Runtime(io::ErrorKind::Other.into())))?;
        Ok(Self { address, clients, connector, stop, exit_rx })
    }

    /// Creates a client that reaches this node through an in-memory stream, and other members over the
    /// network.
    #[must_use]
    pub fn client(&self) -> Client {
        let dialer = Dialer {
            address: self.address.clone(),
            clients: self.clients.clone(),
            remote: Arc::clone(&self.connector),
        };
        let client = Client::with_connector([self.address.as_str()], Options::default(), dialer);
        client.expect("there is an endpoint")
    }

    /// Stops the node, and waits until it has stopped. A leader first transfers leadership.
    ///
    /// # Errors
    /// [`RunError`]: the node had already stopped because of an error.
    pub async fn stop(self) -> Result<(), RunError> {
        drop(self.stop);
        self.exit_rx.await.unwrap_or(Err(RunError::Ended))
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("address", &self.address).finish_non_exhaustive()
    }
}

/// Connects the clients of this program to the node through in-memory streams, and to other members
/// over the network.
struct Dialer {
    address: Address,
    clients: mpsc::Sender<DuplexStream>,
    remote: Arc<dyn Connector>,
}

#[async_trait]
impl Connector for Dialer {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        if address != self.address.as_str() {
            return self.remote.connect(address).await;
        }
        let (client, node) = duplex(STREAM_BYTES);
        self.clients.send(node).await.map_err(|_stopped| io::ErrorKind::ConnectionRefused)?;
        Ok(Box::new(client))
    }
}

/// A listener that accepts both in-memory streams from this program and connections to a network port.
struct EmbeddedListener {
    port: Option<Box<dyn Listener>>,
    incoming: Option<mpsc::Receiver<DuplexStream>>,
}

#[async_trait]
impl Listener for EmbeddedListener {
    async fn accept(&mut self) -> io::Result<Accepted> {
        let in_memory = async {
            match &mut self.incoming {
                Some(incoming) => incoming.recv().await,
                None => None,
            }
        };
        let from_port = async {
            match &mut self.port {
                Some(port) => port.accept().await,
                None => pending().await,
            }
        };
        tokio::select! {
            Some(stream) = in_memory => Ok(Accepted::new(stream, "this program".to_owned())),
            accepted = from_port => accepted,
        }
    }
}
