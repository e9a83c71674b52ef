//! Validates the listener settings: URLs, TLS certificates, and which clients and peers are accepted.

use std::net::SocketAddr;
use std::path::PathBuf;

use raft_net::tls::{Callers, Identity, Servers, TlsOptions};

use super::NetworkConfig;
use super::url::{Advertised, DialSchemes, Url, Urls};
use crate::node::address::Address;

/// The listener settings are inconsistent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{found} needs {needed}")]
#[non_exhaustive]
pub(crate) struct ListenError {
    /// The setting that cannot take effect.
    pub found: String,
    /// What the operator must add or change.
    pub needed: String,
}

fn unmet_requirement<T>(setting: impl ToString, needed: impl ToString) -> Result<T, ListenError> {
    Err(ListenError { found: setting.to_string(), needed: needed.to_string() })
}

/// The checked settings of all ports.
pub(crate) struct ListenPlan {
    pub(crate) client: Port,
    pub(crate) peer: Port,
    pub(crate) metrics: Vec<Url>,
    /// The URL at which other nodes reach this one.
    pub(crate) peer_url: Url,
    pub(crate) join_urls: Vec<Url>,
    /// Whether outgoing peer connections may use TLS, plaintext or both.
    pub(crate) dials: DialSchemes,
}

/// The checked settings of one port.
#[derive(Clone)]
pub(crate) struct Port {
    /// "client", "peer" or "metrics".
    pub(crate) name: &'static str,
    pub(crate) urls: Vec<Url>,
    /// Whether the listen URLs were set explicitly. If so, their hosts are interpreted as in etcd: for example,
    /// `localhost` means `127.0.0.1`.
    pub(crate) has_explicit_urls: bool,
    /// If no identity is set, a self-signed certificate is generated.
    pub(crate) tls: TlsOptions,
    /// Where a self-signed certificate is kept, as in etcd.
    pub(crate) self_signed_dir: PathBuf,
    pub(crate) advertised: Address,
    /// Whether any connection on this port uses TLS.
    pub(crate) uses_tls: bool,
    /// Who may connect over TLS.
    pub(crate) callers: Callers,
}

impl NetworkConfig {
    pub(crate) fn plan(&self) -> Result<ListenPlan, ListenError> {
        let Advertised { peer: Urls(mut peer_urls), dial_schemes: dials, .. } = self.advertised();
        if let Some((url, needed)) =
            self.settings.join_urls.iter().find_map(|url| Some(url).zip(dials.unmet_requirement(url)))
        {
            return unmet_requirement(format!("the member at {url}"), needed);
        }
        Ok(ListenPlan {
            client: self.client_port()?,
            peer: self.peer_port()?,
            metrics: self.settings.listen_metrics.clone(),
            peer_url: peer_urls.remove(0),
            join_urls: self.settings.join_urls.clone(),
            dials,
        })
    }

    pub(crate) fn advertised(&self) -> Advertised {
        let client =
            advertised_urls(&self.settings.client_urls, &self.client_address, &self.client_listeners());
        let peer = advertised_urls(&self.settings.peer_urls, &self.peer_address, &self.peer_listeners());
        // If `--tls-ca` is set but the advertised peer URL is plaintext, the cluster is still migrating to TLS, so
        // outgoing connections may use either scheme.
        let dials = if self.settings.peer_tls_only || (self.encryption.is_some() && peer.is_encrypted()) {
            DialSchemes::Tls
        } else if self.has_peer_certificate() {
            DialSchemes::Both
        } else {
            DialSchemes::Plain
        };
        Advertised { client, peer, dial_schemes: dials }
    }

    pub(crate) fn has_certificate_users(&self) -> bool {
        self.settings.client_cert_users && self.client_listeners().iter().any(Url::is_encrypted)
    }

    const fn has_peer_certificate(&self) -> bool {
        self.encryption.is_some() || self.settings.peer_cert.is_some() || self.settings.peer_self_signed
    }

    fn client_listeners(&self) -> Vec<Url> {
        let has_tls = self.encryption.is_some()
            || self.settings.client_cert.is_some()
            || self.settings.client_self_signed;
        urls_or_default(&self.settings.listen_client, Url::new(self.client_listen.clone(), has_tls))
    }

    fn peer_listeners(&self) -> Vec<Url> {
        urls_or_default(
            &self.settings.listen_peer,
            Url::new(self.peer_listen.clone(), self.has_peer_certificate()),
        )
    }

    fn client_port(&self) -> Result<Port, ListenError> {
        check_advertised("client", &self.settings.client_urls, &self.client_address)?;
        let mut tls = self.shared_tls();
        tls.identity =
            identity("client", &self.settings.client_cert, &self.settings.client_key)?.or(tls.identity);
        tls.authority = self.settings.client_ca.clone().or(tls.authority);
        tls.accepts_simple_certificates =
            self.settings.client_ca.is_some() || self.settings.client_cert.is_some();
        tls.revocations.clone_from(&self.settings.client_crl);
        tls.allowed_hosts.clone_from(&self.settings.client_allowed_host);
        let callers = match &self.encryption {
            Some(encryption) => encryption.clients,
            None if tls.authority.is_some() => Callers::Certified,
            None => Callers::All,
        };
        if self.encryption.is_some() && callers == Callers::All && !tls.allowed_hosts.is_empty() {
            return unmet_requirement(
                "--client-allowed-host",
                "a certificate from each client: remove --tls-any-client",
            );
        }
        let urls = self.client_listeners();
        let uses_tls = urls.iter().chain(&self.settings.listen_metrics).any(Url::is_encrypted);
        if uses_tls && self.settings.client_cert_users && tls.authority.is_none() {
            return unmet_requirement("--client-cert-users", "a CA for the client port: add --client-ca");
        }
        let has_explicit_urls = !self.settings.listen_client.is_empty();
        let self_signed_dir = self.settings.dir.join("fixtures/client");
        let advertised = self.client_address.clone();
        Port { name: "client", self_signed_dir, advertised, urls, has_explicit_urls, tls, uses_tls, callers }
            .validated(self.settings.client_self_signed)
    }

    fn peer_port(&self) -> Result<Port, ListenError> {
        check_advertised("peer", &self.settings.peer_urls, &self.peer_address)?;
        let mut tls = self.shared_tls();
        tls.identity = identity("peer", &self.settings.peer_cert, &self.settings.peer_key)?.or(tls.identity);
        tls.dial_identity =
            identity("peer-dial", &self.settings.peer_dial_cert, &self.settings.peer_dial_key)?;
        tls.authority = self.settings.peer_ca.clone().or(tls.authority);
        tls.revocations.clone_from(&self.settings.peer_crl);
        tls.allowed_hosts.clone_from(&self.settings.peer_allowed_host);
        tls.allowed_common_names.clone_from(&self.settings.peer_allowed_cn);
        if self.settings.peer_cert.is_some() {
            tls.servers = Servers::Host;
            tls.accepts_simple_certificates = true;
            tls.checks_caller_address = !self.settings.peer_any_address;
        } else if tls.identity.is_none() && self.settings.peer_self_signed {
            if tls.authority.is_some() {
                return unmet_requirement(
                    "--peer-ca",
                    "--peer-cert, because a self-signed certificate cannot be verified against a CA",
                );
            }
            tls.servers = Servers::Unverified;
        }
        let callers = if tls.authority.is_some() { Callers::Nodes } else { Callers::All };
        let urls = self.peer_listeners();
        let has_explicit_urls = !self.settings.listen_peer.is_empty();
        if self.settings.peer_tls_only && !urls.iter().all(Url::is_encrypted) {
            return unmet_requirement(
                "--peer-tls-only",
                "--peer-cert, and every URL in --listen-peer must use TLS",
            );
        }
        let uses_tls = urls.iter().any(Url::is_encrypted) || self.advertised().peer.is_encrypted();
        let self_signed_dir = self.settings.dir.join("fixtures/peer");
        let advertised = self.peer_address.clone();
        Port { name: "peer", self_signed_dir, advertised, urls, has_explicit_urls, tls, uses_tls, callers }
            .validated(self.settings.peer_self_signed)
    }

    fn shared_tls(&self) -> TlsOptions {
        let mut tls =
            self.encryption.as_ref().map(|encryption| encryption.options.clone()).unwrap_or_default();
        tls.min_version = self.settings.tls_min_version;
        tls.max_version = self.settings.tls_max_version;
        tls.cipher_suites.clone_from(&self.settings.tls_ciphers);
        tls
    }
}

impl Port {
    /// Groups the URLs by socket address, keeping one URL per scheme.
    pub(crate) fn sockets(&self) -> Vec<(Address, Vec<Url>)> {
        let mut sockets = Vec::<(Address, Vec<Url>)>::new();
        for url in &self.urls {
            // In etcd, `localhost` means the IPv4 address, even if the resolver lists IPv6 first.
            let address = match url.address().as_str().strip_prefix("localhost:").map(str::parse) {
                Some(Ok(number)) if self.has_explicit_urls => {
                    SocketAddr::from(([127, 0, 0, 1], number)).into()
                }
                _ => url.address().clone(),
            };
            match sockets.iter_mut().find(|(known, _)| *known == address) {
                None => sockets.push((address, vec![url.clone()])),
                Some((_, urls)) if urls.iter().all(|known| known.is_encrypted() != url.is_encrypted()) => {
                    urls.push(url.clone());
                }
                Some(_) => {}
            }
        }
        sockets
    }

    /// Whether an allowlist or a CRL rejects some certificates that the CA signed.
    fn is_restricted(&self) -> bool {
        self.has_allowed_names() || self.tls.revocations.is_some()
    }

    pub(crate) fn has_allowed_names(&self) -> bool {
        !(self.tls.allowed_hosts.is_empty() && self.tls.allowed_common_names.is_empty())
    }

    fn validated(self, is_self_signed: bool) -> Result<Self, ListenError> {
        let name = self.name;
        // Like etcd, allow certificates to be configured with plaintext URLs. This only causes a warning.
        let wants_tls = self.uses_tls || (self.tls.authority.is_some() && !self.has_explicit_urls);
        if wants_tls && self.tls.identity.is_none() && !is_self_signed {
            let needed = format!("a certificate: add --{name}-cert and --{name}-key");
            return unmet_requirement(format!("TLS on the {name} port"), needed);
        }
        if self.is_restricted() && !(self.uses_tls && self.tls.authority.is_some()) {
            let setting = format!("a name allowlist or CRL for the {name} port");
            return unmet_requirement(
                setting,
                format!("a listen URL that uses TLS and a CA certificate in --{name}-ca"),
            );
        }
        Ok(self)
    }
}

fn identity(
    prefix: &str,
    certificate: &Option<PathBuf>,
    key: &Option<PathBuf>,
) -> Result<Option<Identity>, ListenError> {
    match (certificate.clone(), key.clone()) {
        (Some(certificate), Some(key)) => Ok(Some(Identity::from_files(certificate, key))),
        (Some(_), None) => unmet_requirement(format!("--{prefix}-cert"), format!("--{prefix}-key")),
        (None, Some(_)) => unmet_requirement(format!("--{prefix}-key"), format!("--{prefix}-cert")),
        (None, None) => Ok(None),
    }
}

fn urls_or_default(configured: &[Url], default: Url) -> Vec<Url> {
    if configured.is_empty() { vec![default] } else { configured.to_vec() }
}

fn check_advertised(port: &str, configured: &[Url], address: &Address) -> Result<(), ListenError> {
    if configured.is_empty() || configured.iter().any(|url| url.address() == address) {
        return Ok(());
    }
    unmet_requirement(
        format!("--{port}-urls"),
        format!("a URL with the address {address}, to match --advertise-{port}"),
    )
}

/// Returns the URLs to advertise, starting with the one for `address`. If none are configured, uses `address` with the
/// scheme of the matching listener or, failing that, the first listener.
fn advertised_urls(configured: &[Url], address: &Address, listening: &[Url]) -> Urls {
    let listener = listening.iter().find(|url| url.address() == address).or(listening.first());
    let mut urls =
        urls_or_default(configured, Url::new(address.clone(), listener.is_some_and(Url::is_encrypted)));
    urls.sort_by_key(|url| url.address() != address);
    Urls(urls)
}
