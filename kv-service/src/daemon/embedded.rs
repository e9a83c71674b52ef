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
use tokio::io::{DuplexStream, duplex};
use tokio::sync::{mpsc, oneshot};

use super::launch::{Launch, invalid_settings};
use super::{Ports, RunError, StartError, threads};
use crate::config::{Address, Config, Settings, memory};
use crate::node::network::Network;
use crate::service::Health;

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
        let mut settings = Settings::new(STANDALONE_NAME, dir, client, peer.clone(), [peer]);
        // A new node normally waits before bootstrapping, in case an existing cluster contacts it. A node without ports
        // cannot be contacted, so it skips the wait.
        settings.create_at_once = true;
        Self::run(settings, false).await
    }

    /// Starts a node like `kvd run`. The node listens on its ports, and can be a member of a
    /// cluster. This method returns before the cluster has a leader.
    ///
    /// The node has no memory limit unless you set [`Settings::memory_limit`], which counts the whole process.
    ///
    /// # Errors
    /// [`StartError`]: the settings are invalid, or the directory or a port cannot be used.
    pub async fn start(settings: Settings) -> Result<Self, StartError> {
        Self::run(settings, true).await
    }

    async fn run(settings: Settings, has_ports: bool) -> Result<Self, StartError> {
        let limit = memory::configured_limit(&settings);
        let config = Config::resolve(settings, limit).map_err(invalid_settings)?;
        let threads = config.threads;
        let network = Network::new(config.network.encryption.as_ref())?;
        let connector = network.connector();
        let (clients, incoming) = mpsc::channel(1);
        let (started_tx, started_rx) = oneshot::channel();
        let (stop, stopped) = oneshot::channel::<()>();
        let (exit_tx, exit_rx) = oneshot::channel();
        let serve = async move |workers| {
            let mut launch =
                if has_ports { Launch::bind(config).await? } else { without_ports(config, network) };
            let address = launch.config.network.client_address.clone();
            launch.ports.client = Box::new(EmbeddedListener { port: launch.ports.client, incoming });
            let daemon = launch.start(workers).await?;
            drop(started_tx.send(address));
            // `stopped` completes when its sender is dropped: by `Node::stop`, or together with the `Node`.
            daemon.serve(async { drop(stopped.await) }).await
        };
        // Tasks hold the ports, so the result is sent only after the node's runtimes have shut down.
        let run_node = move || drop(exit_tx.send(threads::block_on(threads, serve)));
        thread::Builder::new().name("kv-node".to_owned()).spawn(run_node).map_err(StartError::Threads)?;
        let Ok(address) = started_rx.await else {
            return Err(match exit_rx.await {
                Ok(Err(RunError::Start(error))) => *error,
                _ => StartError::Panicked,
            });
        };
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
        let client = client.expect("there is an endpoint");
        // With certificates for each port, the client may be unable to reach another member that leads.
        client.allow_relays();
        client
    }

    /// Stops the node, and waits until it has released its ports and its directory. A leader first transfers leadership.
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

fn without_ports(config: Config, network: Network) -> Launch {
    let ports =
        Ports { client: Box::new(NoPort), peer: Box::new(NoPort), network, health: Health::default() };
    Launch { config, ports, metrics: None, sockets: Vec::new() }
}

struct NoPort;

#[async_trait]
impl Listener for NoPort {
    async fn accept(&mut self) -> io::Result<Accepted> {
        pending().await
    }
}

/// A listener that accepts both in-memory streams from this program and connections to a network port.
struct EmbeddedListener {
    port: Box<dyn Listener>,
    incoming: mpsc::Receiver<DuplexStream>,
}

#[async_trait]
impl Listener for EmbeddedListener {
    async fn accept(&mut self) -> io::Result<Accepted> {
        tokio::select! {
            Some(stream) = self.incoming.recv() => Ok(Accepted::new(stream, "this program".to_owned())),
            accepted = self.port.accept() => accepted,
        }
    }
}
