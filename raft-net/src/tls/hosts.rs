//! Matches a host against a certificate's subject alternative names. `[RFC 6125 §6.4]`
//!
//! webpki's matching is too strict for private clusters: it rejects wildcards such as `*.etcd`, because they are
//! forbidden on the public web.

use std::net::IpAddr;

use super::NODE_NAME;
use super::x509::Certificate;

pub(super) fn is_valid_for(certificate: &Certificate, host: &str) -> bool {
    match host.parse::<IpAddr>() {
        Ok(ip) => certificate.addresses().any(|listed| listed == ip.to_canonical()),
        Err(_) => certificate.dns_names().any(|listed| matches(listed, host)),
    }
}

/// A wildcard matches exactly one label. It never matches [`NODE_NAME`], which identifies node certificates.
fn matches(listed: &str, host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    match (listed.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((label, rest))) => {
            !label.is_empty() && !rest.is_empty() && domain.eq_ignore_ascii_case(rest) && host != NODE_NAME
        }
        _ => !host.is_empty() && listed.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_one_whole_label() {
        for (listed, host) in [("*.etcd", "a.etcd"), ("*.Etcd.test", "A.etcd.test."), ("a.test", "A.test")] {
            assert!(matches(listed, host), "{listed} {host}");
        }
        for host in ["etcd", ".etcd", "a.b.etcd", "a.etcd.test", "a.not-etcd"] {
            assert!(!matches("*.etcd", host), "{host}");
        }
        for (listed, host) in [("*", "a"), ("*.", "a.."), ("a*.test", "ab.test"), ("*.*.test", "a.b.test")] {
            assert!(!matches(listed, host), "{listed} {host}");
        }
    }

    #[test]
    fn a_wildcard_never_matches_the_node_name() {
        assert!(matches(NODE_NAME, NODE_NAME) && !matches("*.kvd", NODE_NAME));
    }
}
