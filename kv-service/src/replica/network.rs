//! The connections to and from this node, with or without TLS.

use std::io;
use std::sync::Arc;

use raft_net::connector::{Connector, Listener, PeerConnector, TcpListener};
use raft_net::tls::{Callers, Tls, TlsConnector, TlsError, TlsFiles, TlsListener};

use super::address::Address;

/// How connections are encrypted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encryption {
    /// The certificates and the key.
    pub files: TlsFiles,
    /// Whether clients need a certificate on the client port. The peer port accepts only nodes.
    pub clients: Callers,
}

/// Opens and accepts connections. Clones share the same certificates.
#[derive(Clone)]
pub(crate) struct Network {
    connector: Arc<dyn Connector>,
    encryption: Option<(Arc<Tls>, Callers)>,
}

impl Network {
    /// Reads the certificates, if the node uses TLS.
    pub(crate) fn new(encryption: Option<&Encryption>) -> Result<Self, TlsError> {
        let Some(Encryption { files, clients }) = encryption else { return Ok(Self::plain()) };
        let tls = Arc::new(Tls::load(files.clone())?);
        let connector = Arc::new(TlsConnector::new(PeerConnector, Arc::clone(&tls)));
        Ok(Self { connector, encryption: Some((tls, *clients)) })
    }

    /// The certificates of the node, if it uses TLS.
    pub(crate) fn tls(&self) -> Option<Arc<Tls>> {
        self.encryption.as_ref().map(|(tls, _)| Arc::clone(tls))
    }

    /// Uses TCP without encryption.
    pub(crate) fn plain() -> Self {
        Self::over(Arc::new(PeerConnector))
    }

    /// Opens connections with `connector`, without encryption.
    pub(crate) const fn over(connector: Arc<dyn Connector>) -> Self {
        Self { connector, encryption: None }
    }

    /// Returns the connector that dials the peer port or the client port of a node.
    pub(crate) fn connector(&self) -> Arc<dyn Connector> {
        Arc::clone(&self.connector)
    }

    /// Listens on the client port.
    pub(crate) async fn listen_for_clients(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        self.protect(TcpListener::bind(address.as_str()).await?, |clients| clients)
    }

    /// Listens for other nodes only.
    pub(crate) async fn listen_for_peers(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        self.protect(TcpListener::bind_for_peers(address.as_str()).await?, |_clients| Callers::Nodes)
    }

    /// Adds TLS to a listener, if the node uses TLS.
    fn protect(
        &self,
        listener: TcpListener,
        callers: impl FnOnce(Callers) -> Callers,
    ) -> io::Result<Box<dyn Listener>> {
        let listener = Box::new(listener);
        Ok(match &self.encryption {
            Some((tls, clients)) => Box::new(TlsListener::new(listener, Arc::clone(tls), callers(*clients))),
            None => listener,
        })
    }
}
