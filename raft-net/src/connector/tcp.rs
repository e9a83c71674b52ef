//! Byte streams over TCP.

use std::io;
use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use async_trait::async_trait;
use tokio::net::{TcpSocket, TcpStream, UnixStream, lookup_host};

use super::{Accepted, BoxStream, Connector, Listener, UNIX_PREFIX};
use crate::host_port::split_host_port;

/// The kernel closes a connection between nodes if the other node accepts no data for this long. By default,
/// the kernel would retry for about 15 minutes, at growing intervals. With such long intervals, the
/// connection would stay unusable long after a network partition has ended.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// Like `PEER_TIMEOUT`, for the accepting side. It is longer because keepalive ACKs queue behind the peer's bulk data,
/// and can be seconds late even on a healthy link.
const ACCEPTED_PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// Like `PEER_TIMEOUT`, for a connection between a client and a node. This timeout is longer, because either
/// end may stop reading for a while. Client and node also have their own timeouts for a stalled connection.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval of keepalive probes on an idle connection. The probes detect a peer that has failed without
/// closing the connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Limits the unsent bytes in the kernel. By default, a blocked writer wakes only when a third of a multi-megabyte send
/// buffer is free, so a slow connection would look stalled.
#[cfg(target_os = "linux")]
const MAX_UNSENT_BYTES: u32 = 256 << 10;

/// The listen backlog. It is large because a failed node's clients all reconnect at once. If the backlog overflows, the
/// kernel drops a client's SYN, and the client resends it only after a second.
const BACKLOG: i32 = 4096;

/// Connects a client to a node over TCP, or over a Unix socket if the address is `unix://PATH`.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpConnector;

#[async_trait]
impl Connector for TcpConnector {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        connect(address, CLIENT_TIMEOUT).await
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<String>> {
        resolve(address).await
    }
}

/// Connects a node to another node over TCP. Detects a failed connection sooner than [`TcpConnector`].
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerConnector;

#[async_trait]
impl Connector for PeerConnector {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let connecting = connect(address, PEER_TIMEOUT);
        if address.parse::<SocketAddr>().is_err() && ZonedAddress::parse(address).is_none() {
            return connecting.await;
        }
        // Without a DNS lookup, only the kernels take part, so a slow process needs no extra time. Waiting longer
        // would leave the end of a partition to the kernel's growing retransmission intervals.
        let connected = tokio::time::timeout(PEER_TIMEOUT, connecting).await;
        connected.map_err(|_elapsed| {
            io::Error::new(io::ErrorKind::TimedOut, format!("no response within {PEER_TIMEOUT:?}"))
        })?
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<String>> {
        resolve(address).await
    }
}

async fn resolve(address: &str) -> io::Result<Vec<String>> {
    if address.starts_with(UNIX_PREFIX) {
        return Ok(vec![address.to_owned()]);
    }
    Ok(look_up(address).await?.iter().map(SocketAddr::to_string).collect())
}

/// Resolves `HOST:PORT` as the connectors and listeners do, and blocks during a DNS lookup. An IPv6 address may have a zone,
/// as in `[fe80::1%eth0]:7101`, or as in a URL, `[fe80::1%25eth0]:7101`.
///
/// # Errors
/// The address is invalid, or its host or network interface is unknown.
pub fn socket_addresses(address: &str) -> io::Result<Vec<SocketAddr>> {
    match ZonedAddress::parse(address) {
        Some(zoned) => zoned.resolve(),
        None => Ok(address.to_socket_addrs()?.collect()),
    }
}

async fn look_up(address: &str) -> io::Result<Vec<SocketAddr>> {
    match ZonedAddress::parse(address) {
        Some(zoned) => zoned.resolve(),
        None => Ok(lookup_host(address).await?.collect()),
    }
}

/// An IPv6 address with a zone, which is a network interface. The standard library parses only the interface's index.
struct ZonedAddress<'a> {
    ip: Ipv6Addr,
    zone: &'a str,
    port: u16,
}

impl<'a> ZonedAddress<'a> {
    fn parse(address: &'a str) -> Option<Self> {
        let (host, port) = split_host_port(address)?;
        let (ip, zone) = host.strip_circumfix('[', ']')?.split_once('%')?;
        Some(Self { ip: ip.parse().ok()?, zone, port: port.parse().ok()? })
    }

    /// A URL writes `%` as `%25`, and an address keeps the spelling of its URL. So a zone that starts with `25` has two
    /// readings, and both are tried. `[RFC 6874 §2]`
    fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        let Self { ip, zone, port } = *self;
        let mut resolved = Vec::new();
        for zone in [Some(zone), zone.strip_prefix("25")].into_iter().flatten() {
            // The C library reads the zone of a numeric host without a DNS lookup.
            resolved.extend((format!("{ip}%{zone}"), port).to_socket_addrs().into_iter().flatten());
        }
        if resolved.is_empty() {
            let text =
                format!("the zone {zone:?} of {ip} is not a network interface of this machine (see ip link)");
            return Err(io::Error::new(io::ErrorKind::NotFound, text));
        }
        Ok(resolved)
    }
}

async fn connect(address: &str, timeout: Duration) -> io::Result<BoxStream> {
    if let Some(path) = address.strip_prefix(UNIX_PREFIX) {
        return Ok(Box::new(UnixStream::connect(path).await?));
    }
    let stream = TcpStream::connect(&*look_up(address).await?).await?;
    set_socket_options(&stream, timeout)?;
    Ok(Box::new(stream))
}

/// Listens on a TCP port.
#[derive(Debug)]
pub struct TcpListener {
    listener: tokio::net::TcpListener,
    timeout: Duration,
}

impl TcpListener {
    /// Listens for clients on `address` (`host:port`). With port 0, the operating system chooses a port.
    ///
    /// # Errors
    /// The operating system's error: the port is in use, the address does not exist, or permission is denied.
    pub async fn bind(address: &str) -> io::Result<Self> {
        let listener = tokio::net::TcpListener::bind(&*look_up(address).await?).await?;
        rustix::net::listen(&listener, BACKLOG)?;
        Ok(Self { listener, timeout: CLIENT_TIMEOUT })
    }

    /// Like [`bind`](Self::bind), for connections from other nodes. Detects a failed connection sooner.
    ///
    /// # Errors
    /// See [`bind`](Self::bind).
    pub async fn bind_for_peers(address: &str) -> io::Result<Self> {
        Self::bind(address).await.map(Self::for_peers)
    }

    /// Listens for clients on all IPv4 addresses and, if available, all IPv6 addresses.
    ///
    /// # Errors
    /// See [`bind`](Self::bind).
    pub async fn bind_all(port: u16) -> io::Result<Self> {
        let dual_stack = TcpSocket::new_v6().and_then(|socket| {
            rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
            socket.set_reuseaddr(true)?;
            socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
            socket.listen(BACKLOG.cast_unsigned())
        });
        match dual_stack {
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                Self::bind(&format!("0.0.0.0:{port}")).await
            }
            dual_stack => Ok(Self { listener: dual_stack?, timeout: CLIENT_TIMEOUT }),
        }
    }

    /// Switches to the peer timeout, as used by [`bind_for_peers`](Self::bind_for_peers).
    #[must_use]
    pub fn for_peers(mut self) -> Self {
        self.timeout = ACCEPTED_PEER_TIMEOUT;
        self
    }

    /// The local address of the listener.
    ///
    /// # Errors
    /// The operating system's error.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

#[async_trait]
impl Listener for TcpListener {
    async fn accept(&mut self) -> io::Result<Accepted> {
        let (stream, remote) = self.listener.accept().await?;
        set_socket_options(&stream, self.timeout)?;
        // An IPv6 socket reports an IPv4 client as `::ffff:a.b.c.d`.
        let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
        Ok(Accepted::new(stream, remote.to_string()))
    }
}

impl Drop for TcpListener {
    fn drop(&mut self) {
        // Shut down explicitly, or a forked child would keep the port bound until it calls `exec`.
        _ = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both);
    }
}

/// Sets socket options, so that small messages are sent without delay and unreachable peers are detected.
fn set_socket_options(stream: &TcpStream, timeout: Duration) -> io::Result<()> {
    use rustix::net::sockopt;
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(stream, timeout.as_millis() as u32)?;
    // Best effort: some sandboxes do not support this option.
    #[cfg(target_os = "linux")]
    drop(socket2::SockRef::from(stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES));
    // Without `TCP_USER_TIMEOUT`, only idle connections time out. Allow at least two probes, in case one is lost.
    #[cfg(not(target_os = "linux"))]
    sockopt::set_tcp_keepcnt(stream, (timeout.div_duration_f32(KEEPALIVE_INTERVAL) as u32).max(2))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn unsent_bytes_in_the_kernel_are_bounded() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        rustix::net::sockopt::set_socket_recv_buffer_size(&listener.listener, 64 << 10)
            .expect("a known option");
        let stream =
            TcpStream::connect(listener.local_addr().expect("an address")).await.expect("a listener");
        set_socket_options(&stream, PEER_TIMEOUT).expect("known options");
        stream.writable().await.expect("an empty buffer");
        let accepted: usize = std::iter::from_fn(|| stream.try_write(&[0; 16 << 10]).ok()).sum();
        assert!(accepted <= 3 * MAX_UNSENT_BYTES as usize, "{accepted} bytes");
    }

    /// The loopback interface has index 1 in every network namespace.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_zone_is_a_name_or_an_index_in_either_spelling() {
        for zone in ["lo", "25lo", "1", "251"] {
            let resolved = TcpConnector.resolve(&format!("[fe80::1%{zone}]:7")).await.expect("an interface");
            assert!(resolved.contains(&"[fe80::1%1]:7".to_owned()), "{zone}: {resolved:?}");
        }
        let unknown = socket_addresses("[fe80::1%absent]:7").expect_err("no such interface");
        assert!(unknown.to_string().contains("not a network interface"), "{unknown}");
    }

    #[tokio::test]
    async fn dropping_a_listener_frees_the_port_despite_a_duplicated_fd() {
        // Keep a socket bound to the port, so that the kernel does not assign the port to another test. `SO_REUSEADDR`
        // still lets the listeners below bind to it.
        let reserved = TcpSocket::new_v4().expect("a socket");
        reserved.set_reuseaddr(true).expect("a known option");
        reserved.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        let address = reserved.local_addr().expect("an address").to_string();
        let listener = TcpListener::bind(&address).await.expect("the reserved port");
        let _inherited_fd = listener.listener.as_fd().try_clone_to_owned().expect("a free descriptor");
        drop(listener);
        TcpListener::bind(&address).await.expect("the port is free");
    }
}
