//! Turns the `--tls-…` settings into a node's certificate and the CA that verifies its callers.
//!
//! An operator can supply the certificate, and must then renew it and keep its host names current. To spare that work,
//! a node that has the CA's key (`--tls-ca-key`) issues its own certificate, for every name under which it can be
//! reached, and renews it while running.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use kv_client::internal::authority::{Authority, Issued, Subject};
use raft_net::internal::expiries_in;
use raft_net::tls::{Callers, Identity, NODE_NAME, TlsOptions};

use super::{ConfigError, Settings, TlsSettings, Url};
use crate::node::network::Encryption;

/// How long a self-issued certificate is valid before and after the moment of issue.
///
/// Other machines check the certificate against their own clocks, which may be behind or ahead, so its validity extends
/// in both directions. [`Identity::issued`] renews it on leaving the middle third of those 120 days, which is after 20
/// days. That leaves a margin of 40 days on both sides, so the warning 30 days before an expiry never appears.
const HALF_VALIDITY: Duration = Duration::from_hours(60 * 24);

impl Settings {
    pub(super) fn encryption(&self) -> Result<Option<Encryption>, ConfigError> {
        self.tls.encryption(&self.name, self.certificate_hosts())
    }

    /// The host names and IP addresses under which clients and peers may reach this node.
    fn certificate_hosts(&self) -> Vec<String> {
        let urls = [&self.client_urls, &self.peer_urls, &self.listen_client, &self.listen_metrics];
        let mut addresses = vec![self.client_address(), self.peer_address(), &self.client];
        addresses.extend(urls.into_iter().flatten().map(Url::address));
        // A Unix socket or a wildcard address names no host.
        addresses.retain(|address| address.socket_path().is_none() && !address.is_unspecified());
        let mut hosts = Vec::from_iter(addresses.iter().map(|address| address.parts().0.to_owned()));
        // Loopback is what a port-forward or an SSH tunnel connects to.
        hosts.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
        hosts.extend_from_slice(&self.tls_hosts);
        hosts
    }
}

impl TlsSettings {
    /// Returns `None` if none of these settings is set. `name` and `hosts` matter only for a self-issued certificate.
    pub(crate) fn encryption(
        &self,
        name: &str,
        hosts: Vec<String>,
    ) -> Result<Option<Encryption>, ConfigError> {
        let files = [&self.tls_ca, &self.tls_ca_key, &self.tls_cert, &self.tls_key];
        if files.iter().all(|file| file.is_none()) && !self.tls_any_client {
            return Ok(None);
        }
        let require =
            |file: &Option<PathBuf>, missing| file.clone().ok_or(ConfigError::IncompleteTls { missing });
        let ca = require(&self.tls_ca, "--tls-ca")?;
        let mut options = TlsOptions::default();
        options.authority = Some(ca.clone());
        options.host_setting = Some("--peer-cert");
        options.identity = Some(match self.tls_ca_key.clone() {
            None => Identity::from_files(
                require(&self.tls_cert, "--tls-cert")?,
                require(&self.tls_key, "--tls-key")?,
            ),
            Some(key) => {
                let subject = Subject::Node(name.to_owned(), self.with_earlier_hosts(hosts));
                Identity::issued(ca, key, move |ca, key| issue(ca, key, &subject))
            }
        });
        let clients = if self.tls_any_client { Callers::All } else { Callers::Certified };
        Ok(Some(Encryption { options, clients }))
    }

    /// Adds the host names of `--tls-cert`. A node that has received the CA's key no longer presents that certificate,
    /// but its clients may still connect under any of those names.
    fn with_earlier_hosts(&self, mut hosts: Vec<String>) -> Vec<String> {
        if let Some(path) = &self.tls_cert
            && let Some(certificate) = expiries_in(path).into_iter().next()
        {
            hosts.extend(certificate.hosts.into_iter().filter(|host| host != NODE_NAME));
        }
        hosts.sort();
        hosts.dedup();
        hosts
    }
}

/// Returns a new certificate followed by its private key, in PEM. `ca` and `key` are the CA's PEM texts.
fn issue(ca: &str, key: &str, subject: &Subject) -> Result<String, String> {
    let now = SystemTime::now();
    // A machine that has lost its clock starts in 1970, and a certificate cannot have an earlier date.
    let half = HALF_VALIDITY.min(now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
    let validity = now - half..now + half;
    let issued = Authority::new(ca, key).and_then(|authority| authority.issue(subject, validity));
    issued.map(|Issued { certificate, key }| certificate + &key).map_err(|error| error.to_string())
}
