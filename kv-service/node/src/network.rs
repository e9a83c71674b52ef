//! The connections to and from this node, with or without TLS.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use raft_core::types::NodeId;
use raft_net::PeerConnectors;
use raft_net::connector::{Connector, Listener, PeerConnector, TcpListener};
#[cfg(feature = "tls")]
use raft_net::tls::{Callers, Tls, TlsConnector, TlsError, TlsFiles, TlsListener, TlsOptions};
use raft_net::{ConnectionError, Local};
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::address::Address;

/// How long to wait for a proxy to close a connection. Must be shorter than a node's handshake timeout, after which a
/// running node would close the connection too.
const PROXY_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How connections are encrypted.
#[cfg(feature = "tls")]
#[derive(Clone, Debug)]
pub struct Encryption {
    /// The certificates and the key.
    pub options: TlsOptions,
    /// Whether clients need a certificate on the client port. The peer port accepts only nodes.
    pub clients: Callers,
}

/// Opens and accepts connections. Clones share the same certificates.
#[derive(Clone)]
pub struct Network {
    connector: Arc<dyn Connector>,
    /// Chooses a connector for each member. Set when some members use TLS and others do not.
    pub per_member: Option<Arc<dyn PeerConnectors>>,
    #[cfg(feature = "tls")]
    peer_tls: Option<Arc<Tls>>,
    #[cfg(feature = "tls")]
    client_tls: Option<Arc<Tls>>,
}

impl Network {
    /// Uses TCP without encryption.
    pub fn plain() -> Self {
        Self::from_connector(Arc::new(PeerConnector))
    }

    /// Opens connections with `connector`, without encryption.
    pub const fn from_connector(connector: Arc<dyn Connector>) -> Self {
        Self {
            connector,
            per_member: None,
            #[cfg(feature = "tls")]
            peer_tls: None,
            #[cfg(feature = "tls")]
            client_tls: None,
        }
    }

    /// Returns the connector that dials the peer port or the client port of a node.
    pub fn connector(&self) -> Arc<dyn Connector> {
        Arc::clone(&self.connector)
    }

    /// Listens for other nodes only.
    pub async fn listen_for_peers(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        Ok(self.wrap_peer_listener(Box::new(TcpListener::bind_for_peers(address.as_str()).await?)))
    }

    /// Adds TLS to a listener, if the node uses it.
    pub fn wrap_peer_listener(&self, listener: Box<dyn Listener>) -> Box<dyn Listener> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.peer_tls {
            return Box::new(TlsListener::new(listener, Arc::clone(tls), Callers::Nodes));
        }
        listener
    }

    /// Replaces TCP with `connector` for outgoing connections. TLS, if enabled, is layered on top.
    pub fn with_connector(mut self, connector: Arc<dyn Connector>) -> Self {
        self.connector = connector;
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.peer_tls {
            self.connector = Arc::new(TlsConnector::new(self.connector, Arc::clone(tls)));
        }
        self
    }
}

#[cfg(feature = "tls")]
impl Network {
    /// Reads the certificates, if the node uses TLS.
    pub fn new(encryption: Option<&Encryption>) -> Result<Self, TlsError> {
        let Some(Encryption { options, .. }) = encryption else { return Ok(Self::plain()) };
        let tls = Arc::new(Tls::load(options.clone())?);
        let connector = Arc::new(TlsConnector::new(PeerConnector, Arc::clone(&tls)));
        Ok(Self::with_certificates(connector, Some(tls), None))
    }

    pub const fn with_certificates(
        connector: Arc<dyn Connector>,
        peer_tls: Option<Arc<Tls>>,
        client_tls: Option<Arc<Tls>>,
    ) -> Self {
        Self { connector, per_member: None, peer_tls, client_tls }
    }

    /// The certificates of the ports that use TLS.
    pub fn tls(&self) -> Vec<Arc<Tls>> {
        self.peer_tls.iter().chain(&self.client_tls).cloned().collect()
    }

    /// The network of a node without a client port.
    pub fn for_peers(files: Option<TlsFiles>) -> Result<Self, TlsError> {
        Self::new(files.map(|files| Encryption { options: files.into(), clients: Callers::Nodes }).as_ref())
    }
}

/// A placeholder identity for tools that query nodes. A tool cannot use the node id in its data directory, which may have
/// been copied from a running node.
pub fn anonymous_identity(name: &str) -> Local {
    let node_id = NodeId::new(u64::MAX).expect("not zero");
    let (peer_address, client_address, cluster_id, join) = Default::default();
    Local { node_id, name: name.to_owned(), peer_address, client_address, cluster_id, join }
}

/// Whether the `error` of a handshake with `address` means that no node runs there.
pub async fn is_absent(connector: &dyn Connector, address: &str, error: &ConnectionError) -> bool {
    is_unreachable(error) || is_proxy_without_backend(connector, address).await
}

pub(crate) fn is_unreachable(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::HandshakeTimeout(_) | ConnectionError::Stalled(_) => true,
        ConnectionError::Connect { source, .. } => !is_tls_handshake_error(source),
        _ => false,
    }
}

/// A TLS handshake error proves that something is listening.
pub fn is_tls_handshake_error(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

/// Detects a proxy whose backend node is down: it accepts a connection and closes it before any data is sent. A running
/// node always waits for the caller to send first.
pub async fn is_proxy_without_backend(connector: &dyn Connector, address: &str) -> bool {
    let read = async {
        let mut stream = match connector.connect(address).await {
            // The TLS handshake was cut off, either by a proxy or by a running node that does not use TLS. To tell them
            // apart, reconnect over plain TCP and send nothing.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                PeerConnector.connect(address).await?
            }
            connected => connected?,
        };
        stream.read(&mut [0]).await
    };
    match timeout(PROXY_CLOSE_TIMEOUT, read).await {
        Ok(Ok(bytes)) => bytes == 0,
        Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionReset,
        Err(_elapsed) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::{PeerConnector, is_proxy_without_backend};

    async fn counts_as_proxy(serve: fn(TcpStream)) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || serve(listener.accept().unwrap().0));
        is_proxy_without_backend(&PeerConnector, &address).await
    }

    #[tokio::test]
    async fn only_a_close_without_data_indicates_a_proxy_without_backend() {
        assert!(counts_as_proxy(drop).await);
        assert!(!counts_as_proxy(|mut caller| drop(caller.read_exact(&mut [0]))).await);
        assert!(!counts_as_proxy(|mut caller| drop(caller.write_all(b"no"))).await);
    }
}
