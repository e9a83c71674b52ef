//! Declares and validates the listener settings: URLs, TLS certificates, and which clients and peers are accepted.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use raft_net::tls::{Callers, Identity, Servers, TlsOptions, TlsVersion};

use super::NetworkConfig;
use super::headings::{AUTH, CLIENT_TLS, CLUSTER, ETCD, NETWORK, PEER_TLS, TLS};
use super::url::{Advertised, DialSchemes, Url, Urls};
use crate::node::address::Address;

/// Listener settings: multiple URLs per port, and per-port TLS.
#[derive(Clone, Debug, Default, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct ListenSettings {
    /// URLs to listen on for client traffic, overriding --client. The schemes are http and unix, or https and unixs for
    /// TLS
    #[arg(long, env = "KV_LISTEN_CLIENT", value_name = "URL,..", value_delimiter = ',', help_heading = NETWORK)]
    pub listen_client: Vec<Url>,
    /// URLs to listen on for peer traffic, overriding --peer
    #[arg(long, env = "KV_LISTEN_PEER", value_name = "URL,..", value_delimiter = ',', help_heading = NETWORK)]
    pub listen_peer: Vec<Url>,
    /// Additional URLs that serve only metrics and health probes, without password authentication. TLS URLs use the
    /// client port's TLS settings
    #[arg(long, env = "KV_LISTEN_METRICS", value_name = "URL,..", value_delimiter = ',', help_heading = NETWORK)]
    pub listen_metrics: Vec<Url>,
    /// Client URLs to publish in the etcd member list. One of them must match --advertise-client
    #[arg(long, env = "KV_CLIENT_URLS", value_name = "URL,..", value_delimiter = ',', help_heading = NETWORK)]
    pub client_urls: Vec<Url>,
    /// Peer URLs to publish in the etcd member list. One of them must match --advertise-peer, and its scheme is assumed
    /// for members whose URL is unknown
    #[arg(long, env = "KV_PEER_URLS", value_name = "URL,..", value_delimiter = ',', help_heading = NETWORK)]
    pub peer_urls: Vec<Url>,
    /// Full URLs for those --join addresses whose scheme differs from this node's. A URL recorded in the cluster takes
    /// precedence
    #[arg(long, env = "KV_JOIN_URLS", value_name = "URL,..", value_delimiter = ',', help_heading = CLUSTER)]
    pub join_urls: Vec<Url>,
    /// Server certificate for the client port (PEM), overriding --tls-cert
    #[arg(long, env = "KV_CLIENT_CERT", value_name = "FILE", help_heading = CLIENT_TLS)]
    pub client_cert: Option<PathBuf>,
    /// Private key for --client-cert (PEM)
    #[arg(long, env = "KV_CLIENT_KEY", value_name = "FILE", help_heading = CLIENT_TLS)]
    pub client_key: Option<PathBuf>,
    /// CA that verifies client certificates (PEM), overriding --tls-ca. Without either CA, clients need no certificate
    #[arg(long, env = "KV_CLIENT_CA", value_name = "FILE", help_heading = CLIENT_TLS)]
    pub client_ca: Option<PathBuf>,
    /// Certificate revocation list (CRL) for client certificates (PEM or DER)
    #[arg(long, env = "KV_CLIENT_CRL", value_name = "FILE", help_heading = CLIENT_TLS)]
    pub client_crl: Option<PathBuf>,
    /// Accept only client certificates that are valid for one of these hostnames or IP addresses
    #[arg(long, env = "KV_CLIENT_ALLOWED_HOST", value_name = "NAME,..", value_delimiter = ',',
          help_heading = CLIENT_TLS)]
    pub client_allowed_host: Vec<String>,
    /// Generate a self-signed certificate at every startup if the client port has none. Clients cannot verify it
    #[arg(long, env = "KV_CLIENT_SELF_SIGNED", help_heading = CLIENT_TLS)]
    pub client_self_signed: bool,
    /// If a client does not log in, use its certificate's common name (CN) as the user name
    #[arg(long, env = "KV_CLIENT_CERT_USERS", help_heading = AUTH)]
    pub client_cert_users: bool,
    /// Certificate for the peer port (PEM), overriding --tls-cert. It must be valid for the host in the peer address,
    /// but does not need the name node.kvd
    #[arg(long, env = "KV_PEER_CERT", value_name = "FILE", help_heading = PEER_TLS)]
    pub peer_cert: Option<PathBuf>,
    /// Private key for --peer-cert (PEM)
    #[arg(long, env = "KV_PEER_KEY", value_name = "FILE", help_heading = PEER_TLS)]
    pub peer_key: Option<PathBuf>,
    /// CA that verifies peer certificates (PEM), overriding --tls-ca. Without either CA, anyone can connect to the peer
    /// port
    #[arg(long, env = "KV_PEER_CA", value_name = "FILE", help_heading = PEER_TLS)]
    pub peer_ca: Option<PathBuf>,
    /// Certificate revocation list (CRL) for peer certificates (PEM or DER)
    #[arg(long, env = "KV_PEER_CRL", value_name = "FILE", help_heading = PEER_TLS)]
    pub peer_crl: Option<PathBuf>,
    /// Client certificate for outgoing peer connections [default: the peer port's certificate]
    #[arg(long, env = "KV_PEER_DIAL_CERT", value_name = "FILE", help_heading = PEER_TLS)]
    pub peer_dial_cert: Option<PathBuf>,
    /// Private key for --peer-dial-cert (PEM)
    #[arg(long, env = "KV_PEER_DIAL_KEY", value_name = "FILE", help_heading = PEER_TLS)]
    pub peer_dial_key: Option<PathBuf>,
    /// Accept only peer certificates with one of these common names
    #[arg(long, env = "KV_PEER_ALLOWED_CN", value_name = "NAME,..", value_delimiter = ',', help_heading = PEER_TLS)]
    pub peer_allowed_cn: Vec<String>,
    /// Accept only peer certificates that are valid for one of these hostnames or IP addresses
    #[arg(long, env = "KV_PEER_ALLOWED_HOST", value_name = "NAME,..", value_delimiter = ',', help_heading = PEER_TLS)]
    pub peer_allowed_host: Vec<String>,
    /// With --peer-cert, do not check a peer's source address against its certificate
    #[arg(long, env = "KV_PEER_ANY_ADDRESS", help_heading = PEER_TLS)]
    pub peer_any_address: bool,
    /// Generate a self-signed certificate at every startup if the peer port has none. Peers then do not verify each
    /// other
    #[arg(long, env = "KV_PEER_SELF_SIGNED", help_heading = PEER_TLS)]
    pub peer_self_signed: bool,
    /// Always connect to peers over TLS, even if their URLs are plaintext. Implied by --tls-ca
    #[arg(long, env = "KV_PEER_TLS_ONLY", help_heading = PEER_TLS)]
    pub peer_tls_only: bool,
    /// Minimum TLS version on all ports: TLS1.2 or TLS1.3 [default: TLS1.2]
    #[arg(long, env = "KV_TLS_MIN_VERSION", value_name = "VERSION", help_heading = TLS)]
    pub tls_min_version: Option<TlsVersion>,
    /// Maximum TLS version on all ports [default: TLS1.3]
    #[arg(long, env = "KV_TLS_MAX_VERSION", value_name = "VERSION", help_heading = TLS)]
    pub tls_max_version: Option<TlsVersion>,
    /// Allowed TLS 1.2 cipher suites, by IANA name [default: all ECDHE suites with AES-GCM or ChaCha20]
    #[arg(long, env = "KV_TLS_CIPHERS", value_name = "NAME,..", value_delimiter = ',', help_heading = TLS)]
    pub tls_ciphers: Vec<String>,
    /// Hostnames allowed in plaintext HTTP/1 requests, to prevent DNS rebinding [default: all]
    #[arg(long, env = "KV_ALLOWED_HOSTS", value_name = "NAME,..", value_delimiter = ',', help_heading = AUTH)]
    pub allowed_hosts: Vec<String>,
    /// Origins allowed to make cross-origin (CORS) requests, or * for all [default: none]
    #[arg(long, env = "KV_ALLOWED_ORIGINS", value_name = "ORIGIN,..", value_delimiter = ',', help_heading = AUTH)]
    pub allowed_origins: Vec<String>,
    /// Disable the JSON gateway to the etcd API
    #[arg(long, env = "KV_NO_JSON_GATEWAY", help_heading = ETCD)]
    pub no_json_gateway: bool,
    /// Serve /metrics on the client port without credentials, even when authentication is enabled
    #[arg(long, env = "KV_METRICS_WITHOUT_LOGIN", help_heading = AUTH)]
    pub metrics_without_login: bool,
}

/// The listener settings are inconsistent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{found} needs {needed}")]
#[non_exhaustive]
pub struct ListenError {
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
    /// Whether any connection on this port uses TLS.
    pub(crate) uses_tls: bool,
    /// Who may connect over TLS.
    pub(crate) callers: Callers,
}

impl NetworkConfig {
    pub(crate) fn plan(&self) -> Result<ListenPlan, ListenError> {
        let Advertised { peer: Urls(mut peer_urls), dial_schemes: dials, .. } = self.advertised();
        if let Some((url, needed)) =
            self.listen.join_urls.iter().find_map(|url| Some(url).zip(dials.unmet_requirement(url)))
        {
            return unmet_requirement(format!("the member at {url}"), needed);
        }
        Ok(ListenPlan {
            client: self.client_port()?,
            peer: self.peer_port()?,
            metrics: self.listen.listen_metrics.clone(),
            peer_url: peer_urls.remove(0),
            join_urls: self.listen.join_urls.clone(),
            dials,
        })
    }

    pub(crate) fn advertised(&self) -> Advertised {
        let client =
            advertised_urls(&self.listen.client_urls, &self.client_address, &self.client_listeners());
        let peer = advertised_urls(&self.listen.peer_urls, &self.peer_address, &self.peer_listeners());
        // If `--tls-ca` is set but the advertised peer URL is plaintext, the cluster is still migrating to TLS, so
        // outgoing connections may use either scheme.
        let dials = if self.listen.peer_tls_only || (self.encryption.is_some() && peer.is_encrypted()) {
            DialSchemes::Tls
        } else if self.has_peer_certificate() {
            DialSchemes::Both
        } else {
            DialSchemes::Plain
        };
        Advertised { client, peer, dial_schemes: dials }
    }

    pub(crate) fn has_certificate_users(&self) -> bool {
        self.listen.client_cert_users && self.client_listeners().iter().any(Url::is_encrypted)
    }

    const fn has_peer_certificate(&self) -> bool {
        self.encryption.is_some() || self.listen.peer_cert.is_some() || self.listen.peer_self_signed
    }

    fn client_listeners(&self) -> Vec<Url> {
        let has_tls =
            self.encryption.is_some() || self.listen.client_cert.is_some() || self.listen.client_self_signed;
        urls_or_default(&self.listen.listen_client, Url::new(self.client_listen.clone(), has_tls))
    }

    fn peer_listeners(&self) -> Vec<Url> {
        urls_or_default(
            &self.listen.listen_peer,
            Url::new(self.peer_listen.clone(), self.has_peer_certificate()),
        )
    }

    fn client_port(&self) -> Result<Port, ListenError> {
        check_advertised("client", &self.listen.client_urls, &self.client_address)?;
        let mut tls = self.shared_tls();
        tls.identity =
            identity("client", &self.listen.client_cert, &self.listen.client_key)?.or(tls.identity);
        tls.authority = self.listen.client_ca.clone().or(tls.authority);
        tls.accepts_simple_certificates =
            self.listen.client_ca.is_some() || self.listen.client_cert.is_some();
        tls.revocations.clone_from(&self.listen.client_crl);
        tls.allowed_hosts.clone_from(&self.listen.client_allowed_host);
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
        let uses_tls = urls.iter().chain(&self.listen.listen_metrics).any(Url::is_encrypted);
        if uses_tls && self.listen.client_cert_users && tls.authority.is_none() {
            return unmet_requirement("--client-cert-users", "a CA for the client port: add --client-ca");
        }
        let has_explicit_urls = !self.listen.listen_client.is_empty();
        Port { name: "client", urls, has_explicit_urls, tls, uses_tls, callers }
            .validated(self.listen.client_self_signed)
    }

    fn peer_port(&self) -> Result<Port, ListenError> {
        check_advertised("peer", &self.listen.peer_urls, &self.peer_address)?;
        let mut tls = self.shared_tls();
        tls.identity = identity("peer", &self.listen.peer_cert, &self.listen.peer_key)?.or(tls.identity);
        tls.dial_identity = identity("peer-dial", &self.listen.peer_dial_cert, &self.listen.peer_dial_key)?;
        tls.authority = self.listen.peer_ca.clone().or(tls.authority);
        tls.revocations.clone_from(&self.listen.peer_crl);
        tls.allowed_hosts.clone_from(&self.listen.peer_allowed_host);
        tls.allowed_common_names.clone_from(&self.listen.peer_allowed_cn);
        if self.listen.peer_cert.is_some() {
            tls.servers = Servers::Host;
            tls.accepts_simple_certificates = true;
            tls.checks_caller_address = !self.listen.peer_any_address;
        } else if tls.identity.is_none() && self.listen.peer_self_signed {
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
        let has_explicit_urls = !self.listen.listen_peer.is_empty();
        if self.listen.peer_tls_only && !urls.iter().all(Url::is_encrypted) {
            return unmet_requirement(
                "--peer-tls-only",
                "--peer-cert, and every URL in --listen-peer must use TLS",
            );
        }
        let uses_tls = urls.iter().any(Url::is_encrypted) || self.advertised().peer.is_encrypted();
        Port { name: "peer", urls, has_explicit_urls, tls, uses_tls, callers }
            .validated(self.listen.peer_self_signed)
    }

    fn shared_tls(&self) -> TlsOptions {
        let files = self.encryption.as_ref().map(|encryption| encryption.files.clone());
        let mut tls = files.map(TlsOptions::from).unwrap_or_default();
        tls.min_version = self.listen.tls_min_version;
        tls.max_version = self.listen.tls_max_version;
        tls.cipher_suites.clone_from(&self.listen.tls_ciphers);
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
