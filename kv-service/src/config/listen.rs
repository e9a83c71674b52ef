//! The settings of the ports: their URLs, their certificates, and the callers that they accept.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use raft_net::tls::{Callers, Identity, Servers, TlsOptions, TlsVersion};

use super::Config;
use crate::membership::url::{Advertised, Dials, Url, Urls};
use crate::node::address::Address;

/// The settings for ports with several URLs, or with certificates of their own.
#[derive(Clone, Debug, Default, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct ListenSettings {
    /// URLs on which to listen for clients, instead of --client. The schemes are http and unix, and with
    /// TLS https and unixs
    #[arg(long, env = "KV_LISTEN_CLIENT", value_name = "URL,..", value_delimiter = ',')]
    pub listen_client: Vec<Url>,
    /// URLs on which to listen for other nodes, instead of --peer
    #[arg(long, env = "KV_LISTEN_PEER", value_name = "URL,..", value_delimiter = ',')]
    pub listen_peer: Vec<Url>,
    /// URLs that serve only metrics and probes, without a login. With TLS, the rules of the client port
    /// apply
    #[arg(long, env = "KV_LISTEN_METRICS", value_name = "URL,..", value_delimiter = ',')]
    pub listen_metrics: Vec<Url>,
    /// URLs of the client port in etcd's list of members. One of them has the address of --advertise-client
    #[arg(long, env = "KV_CLIENT_URLS", value_name = "URL,..", value_delimiter = ',')]
    pub client_urls: Vec<Url>,
    /// URLs of the peer port in etcd's list of members. One of them has the address of --advertise-peer,
    /// and its scheme applies to each member whose URL is not known
    #[arg(long, env = "KV_PEER_URLS", value_name = "URL,..", value_delimiter = ',')]
    pub peer_urls: Vec<Url>,
    /// URLs of the addresses in --join that have another scheme than this node. A URL that the cluster has
    /// recorded takes priority
    #[arg(long, env = "KV_JOIN_URLS", value_name = "URL,..", value_delimiter = ',')]
    pub join_urls: Vec<Url>,
    /// Certificate of the client port, as a PEM file, instead of --tls-cert
    #[arg(long, env = "KV_CLIENT_CERT", value_name = "FILE")]
    pub client_cert: Option<PathBuf>,
    /// Private key of --client-cert, as a PEM file
    #[arg(long, env = "KV_CLIENT_KEY", value_name = "FILE")]
    pub client_key: Option<PathBuf>,
    /// Authority of the clients, as a PEM file, instead of --tls-ca. Without any authority, clients need no
    /// certificate
    #[arg(long, env = "KV_CLIENT_CA", value_name = "FILE")]
    pub client_ca: Option<PathBuf>,
    /// Revocation list for the certificates of clients, as a PEM or DER file
    #[arg(long, env = "KV_CLIENT_CRL", value_name = "FILE")]
    pub client_crl: Option<PathBuf>,
    /// Accept only clients whose certificate is valid for one of these host names or IP addresses
    #[arg(long, env = "KV_CLIENT_ALLOWED_HOST", value_name = "NAME,..", value_delimiter = ',')]
    pub client_allowed_host: Vec<String>,
    /// Create a certificate for the client port at each start, if it has none. Clients cannot verify it
    #[arg(long, env = "KV_CLIENT_SELF_SIGNED")]
    pub client_self_signed: bool,
    /// A client that does not log in gets the common name of its certificate as its user name
    #[arg(long, env = "KV_CLIENT_CERT_USERS")]
    pub client_cert_users: bool,
    /// Certificate of the peer port, as a PEM file, instead of --tls-cert. It must contain the host of the
    /// peer address, and does not need the name node.kvd
    #[arg(long, env = "KV_PEER_CERT", value_name = "FILE")]
    pub peer_cert: Option<PathBuf>,
    /// Private key of --peer-cert, as a PEM file
    #[arg(long, env = "KV_PEER_KEY", value_name = "FILE")]
    pub peer_key: Option<PathBuf>,
    /// Authority of the nodes, as a PEM file, instead of --tls-ca. Without any authority, the peer port
    /// accepts all callers
    #[arg(long, env = "KV_PEER_CA", value_name = "FILE")]
    pub peer_ca: Option<PathBuf>,
    /// Revocation list for the certificates of nodes, as a PEM or DER file
    #[arg(long, env = "KV_PEER_CRL", value_name = "FILE")]
    pub peer_crl: Option<PathBuf>,
    /// Certificate with which this node connects to other nodes [default: that of the peer port]
    #[arg(long, env = "KV_PEER_DIAL_CERT", value_name = "FILE")]
    pub peer_dial_cert: Option<PathBuf>,
    /// Private key of --peer-dial-cert, as a PEM file
    #[arg(long, env = "KV_PEER_DIAL_KEY", value_name = "FILE")]
    pub peer_dial_key: Option<PathBuf>,
    /// Accept only nodes whose certificate has one of these common names
    #[arg(long, env = "KV_PEER_ALLOWED_CN", value_name = "NAME,..", value_delimiter = ',')]
    pub peer_allowed_cn: Vec<String>,
    /// Accept only nodes whose certificate is valid for one of these host names or IP addresses
    #[arg(long, env = "KV_PEER_ALLOWED_HOST", value_name = "NAME,..", value_delimiter = ',')]
    pub peer_allowed_host: Vec<String>,
    /// With --peer-cert, also accept a node that connects from an address that its certificate does not
    /// name
    #[arg(long, env = "KV_PEER_ANY_ADDRESS")]
    pub peer_any_address: bool,
    /// Create a certificate for the peer port at each start, if it has none. Nodes then do not verify each
    /// other
    #[arg(long, env = "KV_PEER_SELF_SIGNED")]
    pub peer_self_signed: bool,
    /// Connect to other nodes only with TLS, even if their URLs have none. --tls-ca has the same effect
    #[arg(long, env = "KV_PEER_TLS_ONLY")]
    pub peer_tls_only: bool,
    /// Oldest version of TLS on all ports: TLS1.2 or TLS1.3 [default: TLS1.2]
    #[arg(long, env = "KV_TLS_MIN_VERSION", value_name = "VERSION")]
    pub tls_min_version: Option<TlsVersion>,
    /// Newest version of TLS on all ports [default: TLS1.3]
    #[arg(long, env = "KV_TLS_MAX_VERSION", value_name = "VERSION")]
    pub tls_max_version: Option<TlsVersion>,
    /// Permitted cipher suites of TLS 1.2, by their IANA names [default: all with ECDHE and AES-GCM or
    /// ChaCha20]
    #[arg(long, env = "KV_TLS_CIPHERS", value_name = "NAME,..", value_delimiter = ',')]
    pub tls_ciphers: Vec<String>,
    /// Host names that HTTP/1 requests without TLS may use, against DNS rebinding [default: all]
    #[arg(long, env = "KV_ALLOWED_HOSTS", value_name = "NAME,..", value_delimiter = ',')]
    pub allowed_hosts: Vec<String>,
    /// Origins of the web pages that may call the node (CORS), or * for all [default: none]
    #[arg(long, env = "KV_ALLOWED_ORIGINS", value_name = "ORIGIN,..", value_delimiter = ',')]
    pub allowed_origins: Vec<String>,
    /// Do not serve etcd's calls as JSON
    #[arg(long, env = "KV_NO_JSON_GATEWAY")]
    pub no_json_gateway: bool,
    /// Serve /metrics on the client port without a login, even if access control is enabled
    #[arg(long, env = "KV_METRICS_WITHOUT_LOGIN")]
    pub metrics_without_login: bool,
}

/// The settings of the ports contradict each other.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{found} needs {needed}")]
#[non_exhaustive]
pub struct ListenError {
    /// The setting that cannot take effect.
    pub found: String,
    /// What the operator must add or change.
    pub needed: String,
}

fn needs<T>(found: impl ToString, needed: impl ToString) -> Result<T, ListenError> {
    Err(ListenError { found: found.to_string(), needed: needed.to_string() })
}

/// The checked settings of all ports.
pub(crate) struct Plan {
    pub(crate) client: Port,
    pub(crate) peer: Port,
    pub(crate) metrics: Vec<Url>,
    /// The URL at which other nodes reach this one.
    pub(crate) own: Url,
    pub(crate) listed: Vec<Url>,
    pub(crate) dials: Dials,
}

/// The checked settings of one port.
pub(crate) struct Port {
    /// "client", "peer" or "metrics".
    pub(crate) name: &'static str,
    pub(crate) urls: Vec<Url>,
    /// Whether the operator has given URLs, whose hosts have the same meaning as in etcd.
    pub(crate) has_own_urls: bool,
    /// Options without an identity ask for a self-signed certificate.
    pub(crate) tls: TlsOptions,
    /// Whether a connection of this kind uses TLS.
    pub(crate) uses_tls: bool,
    pub(crate) callers: Callers,
}

impl ListenSettings {
    /// Checks that each setting can take effect. Reads no file.
    ///
    /// # Errors
    /// [`ListenError`] names the setting that is missing.
    pub fn check(&self, config: &Config) -> Result<(), ListenError> {
        self.plan(config).map(drop)
    }

    pub(crate) fn plan(&self, config: &Config) -> Result<Plan, ListenError> {
        let Advertised { peer: Urls(mut own), dials, .. } = self.advertised(config);
        if let Some((url, needed)) = self.join_urls.iter().find_map(|url| Some(url).zip(dials.lacks(url))) {
            return needs(format!("the member at {url}"), needed);
        }
        Ok(Plan {
            client: self.client_port(config)?,
            peer: self.peer_port(config)?,
            metrics: self.listen_metrics.clone(),
            own: own.remove(0),
            listed: self.join_urls.clone(),
            dials,
        })
    }

    pub(crate) fn advertised(&self, config: &Config) -> Advertised {
        let client = advertised(&self.client_urls, &config.client_address, &self.client_listeners(config));
        let peer = advertised(&self.peer_urls, &config.peer_address, &self.peer_listeners(config));
        // A node that advertises a URL without TLS beside --tls-ca belongs to a cluster that has not switched yet.
        let dials = if self.peer_tls_only || (config.encryption.is_some() && peer.is_encrypted()) {
            Dials::Tls
        } else if self.has_peer_certificate(config) {
            Dials::Both
        } else {
            Dials::Plain
        };
        Advertised { client, peer, dials }
    }

    pub(crate) fn has_certificate_users(&self, config: &Config) -> bool {
        self.client_cert_users && self.client_listeners(config).iter().any(Url::is_encrypted)
    }

    const fn has_peer_certificate(&self, config: &Config) -> bool {
        config.encryption.is_some() || self.peer_cert.is_some() || self.peer_self_signed
    }

    fn client_listeners(&self, config: &Config) -> Vec<Url> {
        let has_tls = config.encryption.is_some() || self.client_cert.is_some() || self.client_self_signed;
        listeners(&self.listen_client, Url::new(config.client_listen.clone(), has_tls))
    }

    fn peer_listeners(&self, config: &Config) -> Vec<Url> {
        listeners(&self.listen_peer, Url::new(config.peer_listen.clone(), self.has_peer_certificate(config)))
    }

    fn client_port(&self, config: &Config) -> Result<Port, ListenError> {
        check_advertised("client", &self.client_urls, &config.client_address)?;
        let mut tls = self.shared_tls(config);
        tls.identity = identity("client", &self.client_cert, &self.client_key)?.or(tls.identity);
        tls.authority = self.client_ca.clone().or(tls.authority);
        tls.accepts_simple_certificates = self.client_ca.is_some() || self.client_cert.is_some();
        tls.revocations.clone_from(&self.client_crl);
        tls.allowed_hosts.clone_from(&self.client_allowed_host);
        let callers = match &config.encryption {
            Some(encryption) => encryption.clients,
            None if tls.authority.is_some() => Callers::Certified,
            None => Callers::All,
        };
        if config.encryption.is_some() && callers == Callers::All && !tls.allowed_hosts.is_empty() {
            return needs("--client-allowed-host", "a certificate from each client: remove --tls-any-client");
        }
        let urls = self.client_listeners(config);
        let uses_tls = urls.iter().chain(&self.listen_metrics).any(Url::is_encrypted);
        if uses_tls && self.client_cert_users && tls.authority.is_none() {
            return needs("--client-cert-users", "an authority for the client port: add --client-ca");
        }
        let has_own_urls = !self.listen_client.is_empty();
        Port { name: "client", urls, has_own_urls, tls, uses_tls, callers }.checked(self.client_self_signed)
    }

    fn peer_port(&self, config: &Config) -> Result<Port, ListenError> {
        check_advertised("peer", &self.peer_urls, &config.peer_address)?;
        let mut tls = self.shared_tls(config);
        tls.identity = identity("peer", &self.peer_cert, &self.peer_key)?.or(tls.identity);
        tls.dial_identity = identity("peer-dial", &self.peer_dial_cert, &self.peer_dial_key)?;
        tls.authority = self.peer_ca.clone().or(tls.authority);
        tls.revocations.clone_from(&self.peer_crl);
        tls.allowed_hosts.clone_from(&self.peer_allowed_host);
        tls.allowed_common_names.clone_from(&self.peer_allowed_cn);
        if self.peer_cert.is_some() {
            tls.servers = Servers::Host;
            tls.accepts_simple_certificates = true;
            tls.checks_caller_address = !self.peer_any_address;
        } else if tls.identity.is_none() && self.peer_self_signed {
            if tls.authority.is_some() {
                return needs(
                    "--peer-ca",
                    "--peer-cert, because no authority signs a self-signed certificate",
                );
            }
            tls.servers = Servers::Unverified;
        }
        let callers = if tls.authority.is_some() { Callers::Nodes } else { Callers::All };
        let (urls, has_own_urls) = (self.peer_listeners(config), !self.listen_peer.is_empty());
        if self.peer_tls_only && !urls.iter().all(Url::is_encrypted) {
            return needs("--peer-tls-only", "--peer-cert, and only URLs with TLS in --listen-peer");
        }
        let uses_tls = urls.iter().any(Url::is_encrypted) || self.advertised(config).peer.is_encrypted();
        Port { name: "peer", urls, has_own_urls, tls, uses_tls, callers }.checked(self.peer_self_signed)
    }

    fn shared_tls(&self, config: &Config) -> TlsOptions {
        let files = config.encryption.as_ref().map(|encryption| encryption.files.clone());
        let mut tls = files.map(TlsOptions::from).unwrap_or_default();
        (tls.min_version, tls.max_version) = (self.tls_min_version, self.tls_max_version);
        tls.cipher_suites.clone_from(&self.tls_ciphers);
        tls
    }
}

impl Port {
    /// The address of each socket, with one URL for each of its schemes.
    pub(crate) fn sockets(&self) -> Vec<(Address, Vec<Url>)> {
        let mut sockets = Vec::<(Address, Vec<Url>)>::new();
        for url in &self.urls {
            // etcd's `localhost` is the address of IPv4, even if the resolver lists that of IPv6 first.
            let address = match url.address().as_str().strip_prefix("localhost:").map(str::parse) {
                Some(Ok(number)) if self.has_own_urls => SocketAddr::from(([127, 0, 0, 1], number)).into(),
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

    /// Whether the settings refuse some certificates of the authority.
    fn is_restricted(&self) -> bool {
        self.has_allowed_names() || self.tls.revocations.is_some()
    }

    pub(crate) fn has_allowed_names(&self) -> bool {
        !(self.tls.allowed_hosts.is_empty() && self.tls.allowed_common_names.is_empty())
    }

    fn checked(self, is_self_signed: bool) -> Result<Self, ListenError> {
        let name = self.name;
        // etcd accepts certificates beside URLs without TLS, so these cause only a warning.
        let wants_tls = self.uses_tls || (self.tls.authority.is_some() && !self.has_own_urls);
        if wants_tls && self.tls.identity.is_none() && !is_self_signed {
            let needed = format!("a certificate: add --{name}-cert and --{name}-key");
            return needs(format!("TLS on the {name} port"), needed);
        }
        if self.is_restricted() && !(self.uses_tls && self.tls.authority.is_some()) {
            let found = format!("a list of allowed names or revoked certificates for the {name} port");
            return needs(found, format!("a URL with TLS, and an authority in --{name}-ca"));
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
        (Some(_), None) => needs(format!("--{prefix}-cert"), format!("--{prefix}-key")),
        (None, Some(_)) => needs(format!("--{prefix}-key"), format!("--{prefix}-cert")),
        (None, None) => Ok(None),
    }
}

fn listeners(given: &[Url], default: Url) -> Vec<Url> {
    if given.is_empty() { vec![default] } else { given.to_vec() }
}

fn check_advertised(port: &str, given: &[Url], stored: &Address) -> Result<(), ListenError> {
    if given.is_empty() || given.iter().any(|url| url.address() == stored) {
        return Ok(());
    }
    needs(format!("--{port}-urls"), format!("a URL with {stored}, the address of --advertise-{port}"))
}

/// Without given URLs, the stored address gets the scheme of its listener, or else that of the first listener.
fn advertised(given: &[Url], stored: &Address, listening: &[Url]) -> Urls {
    let listener = listening.iter().find(|url| url.address() == stored).or(listening.first());
    let mut urls = listeners(given, Url::new(stored.clone(), listener.is_some_and(Url::is_encrypted)));
    urls.sort_by_key(|url| url.address() != stored);
    Urls(urls)
}
