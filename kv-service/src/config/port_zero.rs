//! Replaces port 0 in the settings with the ports that the OS assigned.

use std::net::SocketAddr;

use raft_net::internal::{join_host_port, split_host_port};

use super::{Address, Config, Url};

/// A socket on which the node listens.
#[derive(Clone, Debug)]
pub(crate) struct Socket {
    /// "client", "peer" or "metrics".
    pub(crate) port: &'static str,
    /// The URL in the settings.
    pub(crate) url: Url,
    /// `None` for a Unix socket.
    pub(crate) local: Option<SocketAddr>,
}

/// Replaces port 0 in `address` with `number`. Returns `None` if `address` does not use port 0.
pub(super) fn with_port(address: &Address, number: u16) -> Option<Address> {
    let (host, port) = split_host_port(address.as_str()).filter(|_| address.socket_path().is_none())?;
    (port.parse() == Ok(0_u16)).then(|| Address::unchecked(join_host_port(host, number)))
}

/// Replaces port 0 in every address with the port of the best-matching socket.
pub(crate) fn resolve(config: &mut Config, sockets: &[Socket]) {
    let network = &mut config.network;
    let listen = &mut network.settings;
    // Resolve an address through its matching URL, so that both end up with the same port.
    let resolve_address = |port, address: &Address, urls: &[Url]| {
        let url = urls.iter().find(|url| url.address() == address).cloned();
        resolve_url(sockets, port, &url.unwrap_or_else(|| Url::new(address.clone(), false))).address().clone()
    };
    let peer = resolve_address("peer", &network.peer_address, &listen.peer_urls);
    for entry in network.join.iter_mut().filter(|address| **address == network.peer_address) {
        entry.clone_from(&peer);
    }
    network.peer_address = peer;
    network.peer_listen = resolve_address("peer", &network.peer_listen, &listen.listen_peer);
    network.client_address = resolve_address("client", &network.client_address, &listen.client_urls);
    network.client_listen = resolve_address("client", &network.client_listen, &listen.listen_client);
    for (port, urls) in [
        ("client", &mut listen.listen_client),
        ("client", &mut listen.client_urls),
        ("peer", &mut listen.listen_peer),
        ("peer", &mut listen.peer_urls),
        ("metrics", &mut listen.listen_metrics),
    ] {
        for url in urls {
            *url = resolve_url(sockets, port, url);
        }
    }
    config.membership.peer_urls = listen.peer_urls.iter().map(Url::to_string).collect();
    config.membership.client_urls = listen.client_urls.iter().map(Url::to_string).collect();
}

/// Resolves port 0 in `url`. Prefers a socket with the same URL, then the same scheme, then one configured with port 0.
pub(crate) fn resolve_url(sockets: &[Socket], port: &str, url: &Url) -> Url {
    let distance = |socket: &&Socket| {
        let has_fixed_port = with_port(socket.url.address(), 0).is_none();
        (socket.url != *url, socket.url.is_encrypted() != url.is_encrypted(), has_fixed_port)
    };
    let best =
        sockets.iter().filter(|socket| socket.port == port && socket.local.is_some()).min_by_key(distance);
    let address = best.and_then(|socket| with_port(url.address(), socket.local?.port()));
    address.map_or_else(|| url.clone(), |address| Url::new(address, url.is_encrypted()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_0_resolves_to_the_best_matching_socket() {
        let socket = |port, url: &str, number| Socket {
            port,
            url: url.parse().unwrap(),
            local: Some(SocketAddr::from(([127, 0, 0, 1], number))),
        };
        let sockets = [
            socket("peer", "http://a:0", 1),
            socket("client", "http://a:2", 2),
            socket("client", "https://a:0", 3),
            socket("client", "http://0.0.0.0:0", 4),
            socket("client", "http://[::1]:0", 5),
        ];
        for (input, expected) in [
            ("http://a:0", "http://a:4"),
            ("https://b:00", "https://b:3"),
            ("http://[::1]:0", "http://[::1]:5"),
            ("http://a:10", "http://a:10"),
            ("unix://a:0", "unix://a:0"),
        ] {
            assert_eq!(resolve_url(&sockets, "client", &input.parse().unwrap()).to_string(), expected);
        }
    }
}
