//! Authorises the other end's certificate: checks the allowed names, and whether it is a node certificate. These
//! checks run after the handshake has verified the chain, and before any application data.

use std::io;

use super::hosts::is_valid_for;
use super::x509::Certificate;
use super::{NODE_NAME, Servers, Tls, TlsOptions};

/// Rejects the chain if the leaf's name is not allowed.
pub(super) fn require_allowed(tls: &Tls, chain: &[Certificate]) -> io::Result<()> {
    let Some(leaf) = chain.first() else { return Ok(()) };
    let TlsOptions { allowed_common_names: names, allowed_hosts: hosts, .. } = &tls.options;
    let found = leaf.common_name();
    if !names.is_empty() && !found.as_ref().is_some_and(|found| names.contains(found)) {
        let found = found.unwrap_or_default();
        return Err(permission_denied(format!(
            "the certificate has the common name {found:?}, but only {names:?} are allowed"
        )));
    }
    if !hosts.is_empty() && !hosts.iter().any(|host| is_valid_for(leaf, host)) {
        let found = leaf.hosts();
        return Err(permission_denied(format!(
            "the certificate has the hosts {found:?}, but must be valid for one of the allowed hosts {hosts:?}"
        )));
    }
    Ok(())
}

/// Rejects a client certificate that cannot belong to a node.
pub(super) fn require_node(tls: &Tls, certificate: Option<&Certificate>) -> io::Result<()> {
    let options = &tls.options;
    // A peer may present a client-only certificate if this node also connects with one, or if an allowlist of names
    // already restricts who can connect.
    let may_be_client_only = tls.has_client_only_dial_cert()
        || !options.allowed_common_names.is_empty()
        || !options.allowed_hosts.is_empty();
    let expected = match (certificate, options.servers) {
        (None, _) => "a certificate signed by the CA".to_owned(),
        (Some(certificate), Servers::Node) if is_valid_for(certificate, NODE_NAME) => return Ok(()),
        (Some(_), Servers::Node) => format!("the DNS name {NODE_NAME}"),
        (Some(certificate), _) if may_be_client_only || certificate.is_for_servers() => return Ok(()),
        (Some(_), _) => "a host in subjectAltName and the extended key usage serverAuth".to_owned(),
    };
    Err(permission_denied(format!("the peer's certificate is not a node certificate (expected {expected})")))
}

pub(super) fn permission_denied(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}
