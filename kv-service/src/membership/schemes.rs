//! Chooses TLS or plaintext for each peer connection, in a cluster whose members mix `http` and `https` peer URLs.
//!
//! Invariant (never lowered): if a member's recorded URL uses TLS, so does every connection to that member, at any
//! address. Only `member update` can change that; an announced address or a command-line flag cannot.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use raft_core::configuration::{Configuration, Member};
use raft_core::types::NodeId;
use raft_net::PeerConnectors;
use raft_net::connector::{BoxStream, Connector, PeerConnector};
use raft_net::tls::{Tls, TlsConnector};

use super::roster::Details;
use crate::config::url::Url;

/// Prefixes a resolved address that is retried with TLS after a plaintext attempt.
const TLS_PREFIX: &str = "tls+";

/// Tracks which peers require TLS. Used by nodes that are configured with certificates.
#[derive(Debug)]
pub(crate) struct Schemes {
    /// `None` if the certificate files are unusable, in which case only plaintext members are reachable.
    tls: Option<Arc<Tls>>,
    /// The peer URLs from the flags, used for members that have no recorded URL yet.
    listed: Vec<Url>,
    /// Whether this node's own URL uses TLS. This is the default for peers whose URL is unknown.
    is_encrypted: bool,
    members: Mutex<Option<Arc<Configuration>>>,
}

impl Schemes {
    pub(crate) fn new(tls: Option<Arc<Tls>>, listed: Vec<Url>, is_encrypted: bool) -> Arc<Self> {
        Arc::new(Self { tls, listed, is_encrypted, members: Mutex::default() })
    }

    /// Returns a connector for dialling an address without knowing which node is there.
    pub(crate) fn for_any_node(self: Arc<Self>) -> Arc<dyn Connector> {
        Arc::new(Route { schemes: self, peer: None })
    }

    fn needs_tls(&self, peer: Option<NodeId>, address: &str) -> bool {
        let listed = |address: &str| {
            self.listed.iter().find(|url| url.address().as_str() == address).map(Url::is_encrypted)
        };
        let member_uses_tls = self.members().as_ref().and_then(|configuration| {
            let is_target =
                |member: &&Member| peer.map_or(member.peer_address == address, |id| member.id == id);
            let member = configuration.members().iter().find(is_target)?;
            Details::for_member(configuration, member.id)
                .peer
                .is_encrypted()
                .or_else(|| listed(&member.peer_address))
                .or(Some(self.is_encrypted))
        });
        member_uses_tls.or_else(|| listed(address)).unwrap_or(self.is_encrypted)
    }

    fn members(&self) -> MutexGuard<'_, Option<Arc<Configuration>>> {
        self.members.lock()
    }
}

impl PeerConnectors for Schemes {
    fn follow(&self, configuration: &Arc<Configuration>) {
        *self.members() = Some(Arc::clone(configuration));
    }

    fn connector(self: Arc<Self>, peer: NodeId) -> Arc<dyn Connector> {
        Arc::new(Route { schemes: self, peer: Some(peer) })
    }
}

struct Route {
    schemes: Arc<Schemes>,
    peer: Option<NodeId>,
}

#[async_trait]
impl Connector for Route {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        self.connect_resolved(address, address).await
    }

    /// If the peer's URL is plaintext, returns each address twice, so that plaintext is tried first and then TLS.
    /// Without this fallback, a node that missed the leader's move to TLS could not respond to that leader, and would
    /// never learn the new URL.
    async fn resolve(&self, address: &str) -> io::Result<Vec<String>> {
        let mut addresses = PeerConnector.resolve(address).await?;
        if self.schemes.tls.is_some() && !self.schemes.needs_tls(self.peer, address) {
            addresses.extend(addresses.clone().iter().map(|resolved| format!("{TLS_PREFIX}{resolved}")));
        }
        Ok(addresses)
    }

    async fn connect_resolved(&self, address: &str, resolved: &str) -> io::Result<BoxStream> {
        let resolved = match resolved.strip_prefix(TLS_PREFIX) {
            Some(resolved) => resolved,
            // Enforces invariant `never lowered`.
            None if self.schemes.needs_tls(self.peer, address) => resolved,
            None => return PeerConnector.connect_resolved(address, resolved).await,
        };
        let unusable = || {
            io::Error::other(
                "the member needs TLS, but this node has no usable peer certificate: fix the certificate and \
                 restart this node",
            )
        };
        TlsConnector::new(PeerConnector, self.schemes.tls.clone().ok_or_else(unusable)?)
            .connect_resolved(address, resolved)
            .await
    }
}
