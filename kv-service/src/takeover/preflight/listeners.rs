//! Finds listen URLs that overlap. etcd can bind those with `--socket-reuse-port`, but kvd cannot.

use std::net::SocketAddr;

use anyhow::{Result, bail};

use crate::config::listen::{ListenPlan, Port};

pub(super) fn check(plan: &ListenPlan) -> Result<()> {
    let metrics = Port { urls: plan.metrics.clone(), ..plan.client.clone() };
    let ports = [&plan.client, &plan.peer, &metrics];
    let mut seen = Vec::new();
    for (address, _) in ports.iter().flat_map(|port| port.sockets()) {
        let Ok(address) = address.as_str().parse() else { continue };
        if let Some(other) = seen.iter().find(|other| overlap(**other, address)) {
            bail!(
                "the listen addresses {other} and {address} overlap, and kvd ignores --socket-reuse-port: \
                 remove one of them from the --listen-*-urls flags"
            );
        }
        seen.push(address);
    }
    Ok(())
}

/// In a listen URL, both `0.0.0.0` and `[::]` mean all IPv4 and IPv6 addresses.
fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let has_wildcard = one.ip().is_unspecified() || other.ip().is_unspecified();
    let is_same_ip = one.ip().to_canonical() == other.ip().to_canonical();
    one.port() != 0 && one.port() == other.port() && (has_wildcard || is_same_ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_and_mapped_addresses_overlap_on_the_same_port() {
        for (one, other, expected) in [
            ("127.0.0.1:1", "[::ffff:127.0.0.1]:1", true),
            ("127.0.0.1:1", "[::]:1", true),
            ("0.0.0.0:1", "[::1]:1", true),
            ("127.0.0.1:1", "[::1]:1", false),
            ("0.0.0.0:1", "127.0.0.1:2", false),
            ("0.0.0.0:0", "127.0.0.1:0", false),
        ] {
            assert_eq!(overlap(one.parse().unwrap(), other.parse().unwrap()), expected, "{one} {other}");
        }
    }
}
