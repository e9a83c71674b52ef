//! Splits and joins addresses of the form `HOST:PORT`, where an IPv6 host is written in brackets.

use std::fmt::Display;

/// Splits an address into its host and its port, and validates neither. The host keeps its brackets. Returns `None` if
/// the address has no port.
#[must_use]
pub fn split_host_port(address: &str) -> Option<(&str, &str)> {
    // In `[::1]`, the last colon belongs to the host.
    address.rsplit_once(':').filter(|_| !address.ends_with(']'))
}

/// The host of an address that may have no port. The host keeps its brackets.
#[must_use]
pub fn without_port(address: &str) -> &str {
    split_host_port(address).map_or(address, |(host, _port)| host)
}

/// Removes the brackets and the zone of an IPv6 host, which gives the host as a certificate lists it.
#[must_use]
pub fn bare_host(host: &str) -> &str {
    let host = host.trim_matches(['[', ']']);
    host.split_once('%').map_or(host, |(ip, _zone)| ip)
}

/// Joins a host and a port. Puts an IPv6 host in brackets, unless it has them already.
#[must_use]
pub fn join_host_port(host: &str, port: impl Display) -> String {
    let needs_brackets = host.contains(':') && !host.starts_with('[');
    if needs_brackets { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joining_reverses_splitting() {
        for (address, host, bare) in [
            ("db.example:7101", "db.example", "db.example"),
            ("10.0.0.1:7101", "10.0.0.1", "10.0.0.1"),
            ("[::1]:7101", "[::1]", "::1"),
            ("[fe80::1%eth0]:7101", "[fe80::1%eth0]", "fe80::1"),
        ] {
            assert_eq!(split_host_port(address), Some((host, "7101")));
            assert_eq!(without_port(address), host);
            assert_eq!(bare_host(host), bare);
            assert_eq!(join_host_port(host, 7101), address);
        }
    }

    #[test]
    fn an_address_without_a_port_is_not_split() {
        for address in ["", "db.example", "[::1]"] {
            assert_eq!(split_host_port(address), None);
            assert_eq!(without_port(address), address);
        }
    }

    #[test]
    fn joining_puts_an_ipv6_host_in_brackets() {
        assert_eq!(join_host_port("::1", 7101), "[::1]:7101");
    }
}
