//! Checks the certificate of the other end after the handshake has verified its signatures. These checks also
//! apply to a resumed session, and precede all data.

use std::io;
use std::net::IpAddr;

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use tokio::net::lookup_host;
use tokio::task::spawn_blocking;

use super::x509::Certificate;
use super::{NODE_NAME, Servers, Tls, TlsOptions};

/// Refuses a revoked certificate, and one without an allowed name.
pub(super) fn require_allowed(tls: &Tls, chain: &[CertificateDer<'_>]) -> io::Result<()> {
    for certificate in chain {
        let serial = parse(certificate)?.serial;
        if tls.is_revoked(serial) {
            let serial: String = serial.iter().map(|byte| format!("{byte:02x}")).collect();
            return Err(refused(format!("the certificate with the serial number {serial} is revoked")));
        }
    }
    let Some(own) = chain.first() else { return Ok(()) };
    let TlsOptions { allowed_common_names: names, allowed_hosts: hosts, .. } = &tls.options;
    let found = parse(own)?.common_name();
    if !names.is_empty() && !found.as_ref().is_some_and(|found| names.contains(found)) {
        let found = found.unwrap_or_default();
        return Err(refused(format!(
            "the certificate has the common name {found:?} (expected one of {names:?})"
        )));
    }
    if !hosts.is_empty() && !hosts.iter().any(|host| is_valid_for(own, host)) {
        let found = parse(own)?.hosts();
        return Err(refused(format!("the certificate has the hosts {found:?} (expected one of {hosts:?})")));
    }
    Ok(())
}

/// Refuses a caller whose certificate cannot be that of a node.
pub(super) fn require_node(tls: &Tls, certificate: Option<&CertificateDer<'_>>) -> io::Result<()> {
    let options = &tls.options;
    // Other nodes call with the same kind of certificate as this one, unless the options name their certificates.
    let may_be_client_only = tls.dials_as_client()
        || !options.allowed_common_names.is_empty()
        || !options.allowed_hosts.is_empty();
    let expected = match (certificate, options.servers) {
        (None, _) => "a certificate of the authority".to_owned(),
        (Some(certificate), Servers::Node) if is_valid_for(certificate, NODE_NAME) => return Ok(()),
        (Some(_), Servers::Node) => format!("the DNS name {NODE_NAME}"),
        (Some(certificate), _) if may_be_client_only || parse(certificate)?.is_for_servers() => return Ok(()),
        (Some(_), _) => "a host, and the extended key usage serverAuth".to_owned(),
    };
    Err(refused(format!("the caller's certificate is not that of a node (expected {expected})")))
}

/// Refuses a caller whose certificate names only other machines. As in etcd, a host matches if it resolves to the
/// caller's address, or if it covers the name that a reverse lookup of this address returns.
pub(super) async fn require_address(certificate: &CertificateDer<'_>, source: IpAddr) -> io::Result<()> {
    let hosts = parse(certificate)?.hosts();
    if hosts.is_empty() || hosts.contains(&source.to_string()) {
        return Ok(());
    }
    for host in hosts.iter().filter(|host| !host.starts_with("*.")) {
        let found = lookup_host((host.as_str(), 0)).await;
        if found.is_ok_and(|mut addresses| addresses.any(|address| address.ip() == source)) {
            return Ok(());
        }
    }
    let name = match spawn_blocking(move || dns_lookup::lookup_addr(&source)).await? {
        Ok(name) if hosts.iter().any(|host| covers(host, &name)) => return Ok(()),
        Ok(name) => format!("the name {name}"),
        Err(_) => "no name".to_owned(),
    };
    Err(refused(format!(
        "the caller connects from {source}, which has {name} (expected a host of its certificate, {hosts:?}): add \
         the address to the certificate, or disable the check of addresses"
    )))
}

/// Whether a host of a certificate covers a DNS name. As in etcd, a wildcard stands for any number of labels.
fn covers(host: &str, name: &str) -> bool {
    let (host, name) = (host.to_ascii_lowercase(), name.trim_end_matches('.').to_ascii_lowercase());
    match host.strip_prefix('*') {
        Some(suffix) => suffix.starts_with('.') && name.ends_with(suffix),
        None => host == name && host.parse::<IpAddr>().is_err(),
    }
}

fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    match (ParsedCertificate::try_from(certificate), ServerName::try_from(host)) {
        (Ok(parsed), Ok(name)) => verify_server_name(&parsed, &name).is_ok(),
        _ => false,
    }
}

fn parse(certificate: &[u8]) -> io::Result<Certificate<'_>> {
    Certificate::parse(certificate).ok_or_else(|| refused("a certificate cannot be decoded".to_owned()))
}

fn refused(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

#[cfg(test)]
mod tests {
    use super::covers;

    #[test]
    fn a_wildcard_covers_only_names_below_its_domain() {
        for name in ["a.etcd.test", "A.Etcd.test.", "a.b.etcd.test"] {
            assert!(covers("*.etcd.test", name), "{name}");
        }
        for name in ["etcd.test", "not-etcd.test", "a.etcd.test.other"] {
            assert!(!covers("*.etcd.test", name) && !covers("*", name), "{name}");
        }
    }

    #[test]
    fn another_host_covers_only_itself_unless_it_is_an_address() {
        assert!(covers("a.test", "a.test."));
        assert!(!covers("a.test", "b.a.test"));
        assert!(!covers("10.0.0.1", "10.0.0.1"));
    }
}
