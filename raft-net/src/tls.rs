//! Encrypts connections with TLS, and checks the certificates of both ends.
//!
//! All certificates come from one certificate authority (CA). Every node certificate contains the DNS name
//! [`NODE_NAME`]. Client certificates must not contain this name, so that a client cannot impersonate a node.
//! The connecting side verifies `NODE_NAME` instead of the node's host name. So a node can change its address
//! without a new certificate.
//!
//! For certificates without `NODE_NAME`, [`TlsOptions`] offers host name verification, name allowlists and CRLs.
//!
//! The certificate files are reloaded when they change. Existing connections keep their certificates. No session is
//! resumed, so each new connection is verified against the current files.

mod accepting;
mod algorithms;
mod cert_error;
mod client_certs;
pub(crate) mod expiries;
#[cfg(feature = "tls-fallback")]
mod fallback;
mod files;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod hosts;
mod loaded;
mod local_chains;
mod oids;
mod options;
mod paths;
pub(crate) mod pem;
mod rejection;
mod reverse_dns;
mod risks;
mod rules;
mod search;
mod signatures;
pub(crate) mod small_file;
mod source_address;
mod trust_store;
#[cfg(any(test, not(feature = "tls-fallback")))]
mod unconstrained;
mod verifier;
mod watched;
mod x509;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector as Handshake;

pub use client_certs::ClientCertificate;
pub use expiries::Expiry;
pub use files::{Tls, TlsError, TlsFiles};
pub use options::{Identity, Servers, TlsOptions, TlsVersion};
pub use paths::unusual_paths;
use pem::read_pem;
pub use watched::RefusedFile;

use crate::connector::{Accepted, Access, BoxStream, Connector, Listener, RefusalLog, UNIX_PREFIX};
use crate::host_port::{bare_host, split_host_port, without_port};
use accepting::{Handshaker, LazyTlsStream};
use rejection::{Explained, Presented};
use source_address::AddressCheck;
use x509::Certificate;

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
        self.encrypt(self.inner.connect(address).await?, address).await
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<String>> {
        self.inner.resolve(address).await
    }

    async fn connect_resolved(&self, address: &str, resolved: &str) -> io::Result<BoxStream> {
        self.encrypt(self.inner.connect_resolved(address, resolved).await?, address).await
    }

    fn is_encrypted(&self) -> bool {
        true
    }
}

impl<C: Connector> TlsConnector<C> {
    async fn encrypt(&self, stream: BoxStream, address: &str) -> io::Result<BoxStream> {
        let ((mut config, verifier), mut name) = (self.tls.client_config(), self.tls.server_name(address));
        if self.is_http2 {
            (config.alpn_protocols, name) = (vec![b"h2".to_vec()], host(address));
        }
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let presented = self.tls.current().dial_cert().and_then(Presented::new);
        let mut connected = Handshake::from(Arc::new(config)).connect(name, stream).await;
        if let Some(presented) = &presented {
            connected = connected.map_err(|error| presented.explain(error));
        }
        let stream = connected.map_err(|error| verifier.explain(error))?;
        let chain = Certificate::parse_all(stream.get_ref().1.peer_certificates().unwrap_or_default())?;
        rules::require_allowed(&self.tls, &chain)?;
        match presented {
            Some(presented) => Ok(Box::new(Explained { stream, presented })),
            None => Ok(Box::new(stream)),
        }
    }
}

impl Tls {
    /// The name that the certificate of the node at `address` must contain.
    fn server_name<'a>(&self, address: &'a str) -> &'a str {
        if self.options.servers == Servers::Host { host(address) } else { NODE_NAME }
    }
}

/// The host part of an address, without an IPv6 zone. For a Unix socket, this is `localhost` unless the file is named `HOST:PORT`.
fn host(address: &str) -> &str {
    let Some(path) = address.strip_prefix(UNIX_PREFIX) else { return bare_host(without_port(address)) };
    let file = path.rsplit_once('/').map_or(path, |(_directory, file)| file);
    split_host_port(file).map_or("localhost", |(host, _port)| bare_host(host))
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
///
/// Rejected certificates are logged (rate-limited), and the stream fails with
/// [`PermissionDenied`](io::ErrorKind::PermissionDenied).
pub struct TlsListener {
    inner: Box<dyn Listener>,
    tls: Arc<Tls>,
    callers: Callers,
    accepts_plain: bool,
    address_check: AddressCheck,
    refusal_log: Arc<RefusalLog>,
}

impl TlsListener {
    /// Accepts connections from `inner`.
    #[must_use]
    pub fn new(inner: Box<dyn Listener>, tls: Arc<Tls>, callers: Callers) -> Self {
        Self {
            inner,
            tls,
            callers,
            accepts_plain: false,
            address_check: AddressCheck::default(),
            refusal_log: Arc::default(),
        }
    }

    /// Also accepts plaintext connections, recognised by their first byte, and grants them access.
    #[must_use]
    pub fn or_plain(self) -> Self {
        Self { accepts_plain: true, ..self }
    }
}

#[async_trait]
impl Listener for TlsListener {
    async fn accept(&mut self) -> io::Result<Accepted> {
        let Accepted { stream, remote, .. } = self.inner.accept().await?;
        let source =
            remote.parse().ok().map(|address: SocketAddr| (address.ip(), self.address_check.clone()));
        let access = Access::encrypted(self.callers != Callers::Certified, &self.refusal_log, &remote);
        // The first read or write performs the TLS handshake, so that a slow client does not block the next
        // `accept`.
        let handshake =
            Handshaker { source, tls: Arc::clone(&self.tls), callers: self.callers, access: access.clone() };
        let stream = Box::new(LazyTlsStream::new(stream, handshake, self.accepts_plain));
        Ok(Accepted { stream, remote, access })
    }
}
