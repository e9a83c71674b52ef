//! Connects to `kvd` or etcd with mutual TLS.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use kv_client::tls::{Identity, Servers, Tls, TlsConnector, TlsOptions};
use kv_client::{Connector, TcpConnector};

/// The PEM files of a client or a node.
#[derive(Clone, Debug)]
pub(crate) struct PemFiles {
    pub(crate) ca: PathBuf,
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

/// How one client connects, with each protocol.
#[derive(Clone)]
pub(crate) struct Connectors {
    /// For the native protocol and HTTP/1.
    pub(crate) native: Arc<dyn Connector>,
    /// Negotiates HTTP/2 with ALPN, which etcd requires.
    pub(crate) grpc: Arc<dyn Connector>,
}

impl Connectors {
    pub(crate) fn plaintext() -> Self {
        Self { native: Arc::new(TcpConnector), grpc: Arc::new(TcpConnector) }
    }

    /// The server's certificate must name the host that the client connects to.
    pub(crate) fn mutual_tls(files: &PemFiles) -> Result<Self> {
        let mut options = TlsOptions::default();
        options.authority = Some(files.ca.clone());
        options.identity = Some(Identity::from_files(files.certificate.clone(), files.key.clone()));
        options.servers = Servers::Host;
        let tls = Arc::new(Tls::load(options)?);
        Ok(Self {
            native: Arc::new(TlsConnector::new(TcpConnector, Arc::clone(&tls))),
            grpc: Arc::new(TlsConnector::for_http2(TcpConnector, tls)),
        })
    }
}
