//! Binds the client, peer and metrics ports, warns about insecure settings, and builds the connector for dialling
//! peers.

mod client_port;

use std::fs::{Permissions, set_permissions};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::task::Poll;

use async_trait::async_trait;
use raft_net::connector::{Accepted, Connector, Listener, PeerConnector, TcpListener, UnixListener};
use raft_net::tls::{Servers, Tls, TlsConnector, TlsError, TlsListener};

use super::StartError;
use super::certificates::{load, load_for_serving, warn_of_certificate_problems};
use crate::config::listen::{ListenPlan, Port};
use crate::config::port_zero::{Socket, resolve_url};
use crate::config::url::{DialSchemes, Url};
use crate::membership::schemes::Schemes;
use crate::node::address::Address;
use crate::node::network::Network;
use crate::service::Health;
use client_port::ClientPort;

/// The sockets on which the node listens.
pub(crate) struct Ports {
    pub(crate) client: Box<dyn Listener>,
    pub(crate) peer: Box<dyn Listener>,
    /// Used for outgoing connections to other nodes.
    pub(crate) network: Network,
    /// The condition of the node that will use these ports, which `client` follows.
    pub(crate) health: Health,
}

impl Ports {
    /// Binds all ports. Also returns the metrics listener, if configured, and the addresses of all sockets.
    pub(super) async fn bind(
        plan: ListenPlan,
        socket_mode: Option<u32>,
    ) -> Result<(Self, Option<Box<dyn Listener>>, Vec<Socket>), StartError> {
        let mut sockets = Vec::new();
        let load_if_used = |port: &Port| port.uses_tls.then(|| load_for_serving(port)).transpose();
        let (client_tls, peer_tls) = (load_if_used(&plan.client)?, load_if_used(&plan.peer)?);
        warn_of_certificate_problems(&plan, client_tls.as_deref(), peer_tls.as_deref());
        let network = build_network(&plan, peer_tls.clone(), client_tls.clone());
        let ListenPlan { client, peer, metrics, .. } = plan;
        warn_of_plain_urls(&client);
        warn_of_plain_urls(&peer);
        warn_of_open_client_port(&client);
        if let Some(peer_tls) = &peer_tls {
            warn_of_open_peer_port(
                &peer,
                client_tls.as_ref().is_some_and(|tls| peer_tls.trusts_authority_of(tls)),
            );
        }
        let client_sockets = listen(&client, client_tls.as_ref(), socket_mode, &mut sockets).await?;
        let peer = listen(&peer, peer_tls.as_ref(), socket_mode, &mut sockets).await?;
        let metrics = Port { name: "metrics", urls: metrics, has_explicit_urls: true, ..client.clone() };
        let metrics = match metrics.urls.is_empty() {
            true => None,
            false => Some(listen(&metrics, client_tls.as_ref(), socket_mode, &mut sockets).await?),
        };
        let health = Health::default();
        let urls = client.urls.iter().map(|url| resolve_url(&sockets, client.name, url)).collect();
        let client = Box::new(ClientPort {
            sockets: Some(client_sockets),
            health: health.clone(),
            port: Port { urls, ..client },
            tls: client_tls,
            socket_mode,
        });
        Ok((Self { client, peer, network, health }, metrics, sockets))
    }

    /// Builds the connector for dialling peers, without binding any port.
    pub(crate) fn connector(plan: &ListenPlan) -> Result<Arc<dyn Connector>, TlsError> {
        let tls = plan.peer.uses_tls.then(|| load(&plan.peer)).transpose()?;
        Ok(build_network(plan, tls, None).connector())
    }
}

/// `peer_tls` and `client_tls` are `None` for a port without TLS.
fn build_network(plan: &ListenPlan, peer_tls: Option<Arc<Tls>>, client_tls: Option<Arc<Tls>>) -> Network {
    // With a plaintext peer port, certificates are only needed to dial members that use TLS, so they are optional.
    let dial_only_tls = || {
        let unusable =
            |error: &TlsError| tracing::warn!("{error}; this node cannot reach a member that uses TLS");
        (plan.dials == DialSchemes::Both).then(|| load(&plan.peer).inspect_err(unusable).ok())?
    };
    let (connector, schemes): (Arc<dyn Connector>, _) =
        match (peer_tls.clone().or_else(dial_only_tls), plan.dials) {
            (None, DialSchemes::Plain) => (Arc::new(PeerConnector), None),
            (Some(tls), DialSchemes::Tls) => (Arc::new(TlsConnector::new(PeerConnector, tls)), None),
            (tls, _) => {
                let schemes = Schemes::new(tls, plan.join_urls.clone(), plan.peer_url.is_encrypted());
                (Arc::clone(&schemes).for_any_node(), Some(schemes as _))
            }
        };
    let mut network = Network::with_certificates(connector, peer_tls, client_tls);
    network.per_member = schemes;
    network
}

fn warn_of_plain_urls(port: &Port) {
    let name = port.name;
    let remedy = match port.has_explicit_urls {
        true => "use an https URL and configure certificates",
        false => "create certificates with kvctl cert, and set --tls-ca, --tls-cert and --tls-key",
    };
    for address in port.urls.iter().filter(|url| !url.is_encrypted()).map(|url| url.address()) {
        if !address.is_loopback() {
            tracing::warn!(
                "the {name} port {address} is open to the network without TLS, so other machines can read and \
                 change the data: {remedy}"
            );
        } else if port.tls.authority.is_some() {
            tracing::warn!("the {name} port {address} has no TLS, so local processes need no certificate");
        }
    }
}

/// Warns if the client port looks protected by TLS but does not require client certificates.
fn warn_of_open_client_port(client: &Port) {
    let is_reachable = |url: &&Url| url.is_encrypted() && !url.address().is_loopback();
    if let Some(url) = client.urls.iter().find(is_reachable)
        && client.tls.authority.is_none()
    {
        tracing::warn!(
            "the client port {} has no CA, so it accepts clients without a certificate. If authentication is not \
             enabled, set --client-ca (etcd's --trusted-ca-file) to require client certificates",
            url.address()
        );
    }
}

/// Warns if the peer port cannot tell nodes from other callers.
fn warn_of_open_peer_port(peer: &Port, trusts_clients: bool) {
    if peer.tls.authority.is_none() {
        tracing::warn!(
            "the peer port has no CA, so anyone who can reach it can act as a member: set --peer-ca (etcd's \
             --peer-trusted-ca-file)"
        );
    } else if trusts_clients && peer.tls.servers != Servers::Node && !peer.has_allowed_names() {
        if peer.has_explicit_urls && peer.tls.dial_identity.is_none() {
            // This is how kubeadm sets up etcd. Its clients have client-only certificates, which the peer port rejects.
            tracing::info!(
                "clients and members share a CA, so the peer port accepts any server certificate from that CA. \
                 Client-only certificates are rejected. To restrict the port further, set --peer-allowed-cn \
                 (etcd's --peer-cert-allowed-cn)"
            );
            return;
        }
        let qualifier = if peer.tls.dial_identity.is_some() { "" } else { " that is also valid for servers" };
        tracing::warn!(
            "clients and nodes share a CA, so the peer port accepts any client certificate{qualifier}: use separate \
             CAs, or set --peer-allowed-cn (etcd's --peer-cert-allowed-cn)"
        );
    }
}

async fn listen(
    port: &Port,
    tls: Option<&Arc<Tls>>,
    socket_mode: Option<u32>,
    sockets: &mut Vec<Socket>,
) -> Result<Box<dyn Listener>, StartError> {
    let mut listeners = Vec::new();
    for (address, urls) in port.sockets() {
        let listener = bind(port, &address, socket_mode).await;
        let (mut listener, local) =
            listener.map_err(|source| StartError::Listen { port: port.name, address, source })?;
        sockets.extend(urls.iter().map(|url| Socket { port: port.name, url: url.clone(), local }));
        if urls.iter().any(Url::is_encrypted) {
            let tls = tls.expect("a port with an encrypted URL has certificates");
            let encrypted = TlsListener::new(listener, Arc::clone(tls), port.callers);
            listener =
                Box::new(if urls.iter().all(Url::is_encrypted) { encrypted } else { encrypted.or_plain() });
        }
        listeners.push(listener);
    }
    Ok(Box::new(Listeners(listeners)))
}

async fn bind(
    port: &Port,
    address: &Address,
    socket_mode: Option<u32>,
) -> io::Result<(Box<dyn Listener>, Option<SocketAddr>)> {
    if let Some(path) = address.socket_path() {
        let listener = UnixListener::bind(path.as_ref()).await?;
        if let Some(mode) = socket_mode {
            set_permissions(path, Permissions::from_mode(mode))?;
        }
        return Ok((Box::new(listener), None));
    }
    let listener = match address.as_str().parse::<SocketAddr>() {
        Ok(wildcard) if wildcard.ip().is_unspecified() && port.has_explicit_urls => {
            TcpListener::bind_all(wildcard.port()).await?
        }
        _ => TcpListener::bind(address.as_str()).await?,
    };
    let local = listener.local_addr()?;
    Ok((Box::new(if port.name == "peer" { listener.for_peers() } else { listener }), Some(local)))
}

/// The sockets of one port. There is at least one.
struct Listeners(Vec<Box<dyn Listener>>);

#[async_trait]
impl Listener for Listeners {
    async fn accept(&mut self) -> io::Result<Accepted> {
        // Rotate the polling order so that a busy socket cannot starve the others.
        self.0.rotate_left(1);
        let mut accepts: Vec<_> = self.0.iter_mut().map(|listener| listener.accept()).collect();
        poll_fn(|context| {
            let mut polled = accepts.iter_mut().map(|accept| accept.as_mut().poll(context));
            polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
        })
        .await
    }
}
