//! Encrypts connections with TLS, and checks the certificates of both ends.
//!
//! All certificates come from one certificate authority (CA). Every node certificate contains the DNS name
//! [`NODE_NAME`]. Client certificates must not contain this name, so that a client cannot impersonate a node.
//! The connecting side verifies `NODE_NAME` instead of the node's host name. So a node can change its address
//! without a new certificate.
//!
//! The certificate files are reloaded when they change. Existing connections keep their certificates.

mod accepting;
mod files;
mod pem;
mod validity;

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use rustls::pki_types::ServerName;
use tokio_rustls::{TlsAcceptor, TlsConnector as Handshake};

pub use files::{Tls, TlsError, TlsFiles};
#[doc(hidden)]
pub use pem::read_pem;

use crate::connector::{Accepted, Access, BoxStream, Connector, Listener};
use accepting::Accepting;

/// The DNS name that the certificate of each node must contain.
pub const NODE_NAME: &str = "node.kvd";

/// Connects to nodes over another connector, and encrypts the connection.
pub struct TlsConnector<C> {
    inner: C,
    tls: Arc<Tls>,
    /// Whether the other end is an HTTP/2 server, and not a node.
    is_http2: bool,
}

impl<C: Connector> TlsConnector<C> {
    /// Creates a connector that runs TLS over the streams that `inner` opens.
    pub const fn new(inner: C, tls: Arc<Tls>) -> Self {
        Self { inner, tls, is_http2: false }
    }

    /// Connects to HTTP/2 servers. Their certificates must contain the host name of the address that is
    /// passed to `connect`.
    pub const fn for_http2(inner: C, tls: Arc<Tls>) -> Self {
        Self { inner, tls, is_http2: true }
    }
}

#[async_trait]
impl<C: Connector> Connector for TlsConnector<C> {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let stream = self.inner.connect(address).await?;
        let (mut config, mut name) = (self.tls.for_connecting(), NODE_NAME);
        if self.is_http2 {
            Arc::make_mut(&mut config).alpn_protocols = vec![b"h2".to_vec()];
            name = address.rsplit_once(':').map_or(address, |(host, _port)| host);
        }
        let name = name.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let stream = Handshake::from(config).connect(name, stream).await;
        Ok(Box::new(stream.map_err(explained)?))
    }
}

/// Which connecting peers (*callers*) a [`TlsListener`] accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Callers {
    /// Only nodes.
    Nodes,
    /// All callers may connect, but [`Access`] is granted only to those with a certificate that the CA has
    /// signed.
    Certified,
    /// All callers may connect, and [`Access`] is granted with or without a certificate.
    All,
}

/// Accepts encrypted connections.
pub struct TlsListener {
    inner: Box<dyn Listener>,
    tls: Arc<Tls>,
    callers: Callers,
}

impl TlsListener {
    /// Accepts connections from `inner`.
    #[must_use]
    pub fn new(inner: Box<dyn Listener>, tls: Arc<Tls>, callers: Callers) -> Self {
        Self { inner, tls, callers }
    }
}

#[async_trait]
impl Listener for TlsListener {
    async fn accept(&mut self) -> io::Result<Accepted> {
        let Accepted { stream, remote, .. } = self.inner.accept().await?;
        let handshake = TlsAcceptor::from(self.tls.for_accepting(self.callers)).accept(stream);
        let access = if self.callers == Callers::Certified { Access::refused() } else { Access::default() };
        // The first read or write performs the TLS handshake, so that a slow client does not block the next
        // `accept`.
        let stream = Box::new(Accepting::new(handshake, self.callers, access.clone()));
        Ok(Accepted { stream, remote, access })
    }
}

/// Adds a troubleshooting hint to a TLS handshake error.
fn explained(error: io::Error) -> io::Error {
    let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
        return match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                let text = "the other end has ended the TLS handshake; it may not use TLS";
                io::Error::new(error.kind(), text)
            }
            _ => error,
        };
    };
    let advice = match tls {
        rustls::Error::InvalidMessage(_) => "the other end does not use TLS; use it on both or on none",
        rustls::Error::InvalidCertificate(_) => "the other end needs a certificate of the same authority",
        rustls::Error::AlertReceived(_) | rustls::Error::NoCertificatesPresented => {
            "each end needs a certificate of the same authority"
        }
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{tls}: {advice}"))
}
