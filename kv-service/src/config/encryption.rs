//! Turns the `--tls-…` files into the certificates of a node, which the node issues itself if it has the CA's key.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use kv_client::internal::authority::{Authority, Issued, Subject};
use raft_net::internal::expiries_in;
use raft_net::tls::{Callers, Identity, NODE_NAME, TlsOptions};

use super::{ConfigError, Settings, TlsSettings, Url};
use crate::node::network::Encryption;

/// An issued certificate is valid for this long before and after its issue, and is replaced a third of this time
/// later. The 40 days that are always left exceed the warning time, and cover any other machine's wrong clock.
const HALF_VALIDITY: Duration = Duration::from_hours(60 * 24);

impl Settings {
    pub(super) fn encryption(&self) -> Result<Option<Encryption>, ConfigError> {
        let urls = self
            .client_urls
            .iter()
            .chain(&self.peer_urls)
            .chain(&self.listen_client)
            .chain(&self.listen_metrics);
        let addresses = [self.client_address(), self.peer_address(), &self.client]
            .into_iter()
            .chain(urls.map(Url::address));
        let addresses =
            addresses.filter(|address| address.socket_path().is_none() && !address.is_unspecified());
        let mut hosts = Vec::from_iter(addresses.map(|address| address.parts().0.to_owned()));
        // Loopback is what a port-forward or an SSH tunnel connects to.
        hosts.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
        hosts.extend_from_slice(&self.tls_hosts);
        self.tls.encryption(&self.name, hosts)
    }
}

impl TlsSettings {
    /// Returns `None` if none of the files is set. `name` and `hosts` are for a certificate that the node issues.
    pub(crate) fn encryption(
        &self,
        name: &str,
        mut hosts: Vec<String>,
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
        options.identity = Some(match self.tls_ca_key.clone() {
            None => Identity::from_files(
                require(&self.tls_cert, "--tls-cert")?,
                require(&self.tls_key, "--tls-key")?,
            ),
            Some(key) => {
                // Clients may depend on any name in the certificate that the node had before it got the key.
                let earlier = self.tls_cert.iter().filter_map(|path| expiries_in(path).into_iter().next());
                hosts.extend(
                    earlier.flat_map(|certificate| certificate.hosts).filter(|host| host != NODE_NAME),
                );
                hosts.sort();
                hosts.dedup();
                let subject = Subject::Node(name.to_owned(), hosts);
                Identity::issued(ca, key, move |ca, key| issue(ca, key, &subject))
            }
        });
        let clients = if self.tls_any_client { Callers::All } else { Callers::Certified };
        Ok(Some(Encryption { options, clients }))
    }
}

fn issue(ca: &str, key: &str, subject: &Subject) -> Result<String, String> {
    let now = SystemTime::now();
    // A machine that has lost its clock starts in 1970, and a certificate cannot have an earlier date.
    let half = HALF_VALIDITY.min(now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
    let validity = now - half..now + half;
    let issued = Authority::new(ca, key).and_then(|authority| authority.issue(subject, validity));
    issued.map(|Issued { certificate, key }| certificate + &key).map_err(|error| error.to_string())
}
