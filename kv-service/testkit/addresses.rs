//! Hands out loopback addresses that no other test uses, in this process or in another.
//!
//! Outgoing connections use 127.0.0.1, so they cannot take the ports of a node while it is stopped.

use std::net::{Ipv4Addr, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Below the ephemeral range, so a test that binds `0.0.0.0:0` cannot take one of these ports.
const PORTS: Range<usize> = 18_300..19_000;

/// Reserves a loopback network until this process ends, and returns its first three bytes.
pub(crate) fn reserve_network() -> String {
    // The network is derived from a port number, which is unique because the kernel binds each port only once.
    let claim = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let [high, low] = claim.local_addr().expect("it is bound").port().to_be_bytes();
    std::mem::forget(claim);
    format!("127.{high}.{low}")
}

/// Returns a new IP address on each call.
pub(crate) fn unique_host() -> String {
    static UNUSED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let mut unused = UNUSED.lock().expect("no code panics with this lock");
    if unused.is_empty() {
        let network = reserve_network();
        unused.extend((1..255).rev().map(|host| format!("{network}.{host}")));
    }
    unused.pop().expect("a network has hosts")
}

/// Returns ports on a new host. They are free, because only the caller knows the host.
pub(crate) fn free_addresses(count: usize) -> Vec<String> {
    static USED: AtomicUsize = AtomicUsize::new(0);
    let host = unique_host();
    let ports = PORTS.cycle().skip(USED.fetch_add(count, Ordering::Relaxed));
    ports.take(count).map(|port| format!("{host}:{port}")).collect()
}
