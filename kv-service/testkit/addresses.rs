//! Hands out loopback addresses that no other test uses, in this process or in another.
//!
//! Outgoing connections use 127.0.0.1, so they cannot take the ports of a node while it is stopped.

use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::Mutex;

/// Reserves a loopback network until this process ends, and returns its first three bytes.
pub(crate) fn own_network() -> String {
    // The number of a port names the network, because the kernel gives each port to only one socket.
    let claim = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let [high, low] = claim.local_addr().expect("it is bound").port().to_be_bytes();
    std::mem::forget(claim);
    format!("127.{high}.{low}")
}

/// Returns a new IP address on each call.
pub(crate) fn own_host() -> String {
    static UNUSED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let mut unused = UNUSED.lock().expect("no code panics with this lock");
    if unused.is_empty() {
        let network = own_network();
        unused.extend((1..255).rev().map(|host| format!("{network}.{host}")));
    }
    unused.pop().expect("a network has hosts")
}

/// Returns free ports on a new host.
pub(crate) fn free_addresses(count: usize) -> Vec<String> {
    let host = own_host();
    let bind = |_| TcpListener::bind((&*host, 0)).or_else(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)));
    let ports: Vec<_> = (0..count).map(|at| bind(at).expect("a free port")).collect();
    ports.into_iter().map(release).collect()
}

/// Returns the address. A process that another test is starting has a copy of the socket, which must not keep the port.
fn release(port: TcpListener) -> String {
    let address = port.local_addr().expect("it is bound").to_string();
    drop(TcpStream::from(OwnedFd::from(port)).shutdown(Shutdown::Both));
    address
}
