//! Holds the current certificates, CAs and CRLs, and reloads their files when they change.
//!
//! Invariant (files are independent): an invalid file never blocks the reload of another file, except that a certificate
//! and its key are reloaded together.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::UnixTime;
use rustls::server::NoServerSessionStorage;
use rustls::{ClientConfig, ServerConfig};

use super::cert_error::CertError;
use super::client_certs::ClientCerts;
use super::loaded::{self, LocalCert, Revoked};
use super::trust_store::TrustStore;
use super::verifier::Verifier;
use super::watched::{RefusedFile, Watched};
use super::{Callers, Identity, NODE_NAME, Servers, TlsOptions, algorithms};

/// The protocols that HTTP clients can negotiate through ALPN.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The minimum time between two checks for changed files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The files for TLS, in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate of the certificate authority (CA). The file can contain several certificates, so that
    /// the old and the new CA are both trusted during a rotation.
    pub authority: PathBuf,
    /// The paths of this process's own certificate and of its private key. Optional for a client.
    pub identity: Option<(PathBuf, PathBuf)>,
}

impl From<TlsFiles> for TlsOptions {
    fn from(files: TlsFiles) -> Self {
        let identity = files.identity.map(|(certificate, key)| Identity::from_files(certificate, key));
        Self { authority: Some(files.authority), identity, ..Self::default() }
    }
}

/// Why TLS cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// The file cannot be read.
    #[error("{}: cannot read the {expected}: {reason}", path.display())]
    File {
        /// The file. A part that does not exist may be a misplaced secret, so `…` replaces it.
        path: PathBuf,
        /// What the file must contain.
        expected: &'static str,
        /// Why the file cannot be read or parsed.
        reason: String,
    },
    /// The certificate and the key do not match, or TLS does not support the key.
    #[error("{}: cannot use the certificate with its key ({source}): check that the key file belongs to this certificate", path.display())]
    Identity {
        /// The file with the certificate.
        path: PathBuf,
        /// The error from rustls.
        source: rustls::Error,
    },
    /// The CA certificate is unusable.
    #[error("{}: cannot use the CA certificate: {reason}", path.display())]
    Authority {
        /// The file.
        path: PathBuf,
        /// Why rustls rejects the certificate.
        reason: String,
    },
    /// A certificate in the file is invalid or unsupported.
    #[error("{}: {reason}", path.display())]
    #[non_exhaustive]
    Certificate {
        /// The file.
        path: PathBuf,
        /// The subject of the certificate, what is wrong with it, and how to reissue it.
        reason: String,
    },
    /// No connection is possible with the options.
    #[error("cannot use TLS: {reason}")]
    Options {
        /// What is wrong.
        reason: String,
    },
}

impl TlsError {
    pub(super) fn invalid_certificate(path: &Path, error: &CertError) -> Self {
        Self::Certificate { path: path.to_owned(), reason: error.to_string() }
    }
}

/// The current certificates of a node or a client.
#[derive(Debug)]
pub struct Tls {
    pub(super) options: TlsOptions,
    provider: Arc<CryptoProvider>,
    current: Mutex<TlsState>,
    pub(super) client_certs: ClientCerts,
}

#[derive(Debug)]
pub(super) struct TlsState {
    authorities: Option<Watched<TrustStore>>,
    /// The CAs that verify servers if no CA file is configured.
    default_cas: Arc<TrustStore>,
    local_cert: Option<Watched<LocalCert>>,
    /// The separate certificate for outgoing connections.
    dial_cert: Option<Watched<LocalCert>>,
    revoked: Option<Watched<Revoked>>,
    /// Whether `local_cert` has ever been a valid node certificate (one with [`NODE_NAME`]). Once this is set, a reload
    /// accepts only another valid node certificate.
    is_node: bool,
    last_checked: Instant,
}

impl Tls {
    /// Reads the [`TlsFiles`], or the full set of [`TlsOptions`], such as CRLs and name allowlists.
    ///
    /// # Errors
    /// [`TlsError`]: a file cannot be read or used, or the options permit no connection.
    pub fn load(options: impl Into<TlsOptions>) -> Result<Self, TlsError> {
        let options = options.into();
        let (provider, current) = (algorithms::provider(&options)?.into(), TlsState::load(&options)?);
        Ok(Self { options, provider, current: Mutex::new(current), client_certs: ClientCerts::default() })
    }

    /// Whether `self` trusts any of `other`'s CAs, either directly or through that CA's issuer. The issuer is matched
    /// by name only.
    pub fn trusts_authority_of(&self, other: &Self) -> bool {
        let [ours, theirs] = [self, other].map(|tls| tls.current().authorities().unwrap_or_default());
        theirs.certificates.iter().any(|their| {
            ours.certificates.iter().any(|our| {
                our.public_key == their.public_key
                    || (their.names_as_issuer(our) && !their.names_as_issuer(their))
            })
        })
    }

    /// Whether outgoing connections use a separate, client-only certificate.
    pub(super) fn has_client_only_dial_cert(&self) -> bool {
        self.current()
            .dial_cert
            .as_ref()
            .is_some_and(|cert| cert.value.chain().is_ok_and(|chain| !chain[0].is_for_servers()))
    }

    /// The files that have changed, but could not be reloaded.
    pub fn refused_files(&self) -> Vec<RefusedFile> {
        let current = self.current();
        let mut refused = Vec::from_iter(current.authorities.iter().filter_map(Watched::refused));
        refused.extend(current.local_cert.iter().chain(&current.dial_cert).filter_map(Watched::refused));
        refused.extend(current.revoked.iter().filter_map(Watched::refused));
        refused
    }

    /// When the local certificate expires, or `None` if there is no local certificate.
    pub fn expires_at(&self) -> Option<SystemTime> {
        let current = self.current();
        let chains =
            current.local_cert.iter().chain(&current.dial_cert).filter_map(|cert| cert.value.chain().ok());
        chains.map(|chain| chain[0].not_after()).min()
    }

    /// The config for one outgoing connection. Session resumption is disabled, so the server is always verified.
    pub(super) fn client_config(&self) -> (ClientConfig, Arc<Verifier>) {
        let current = self.current();
        let verifier = Verifier::new(current.server_cas(&self.options), &self.options);
        let verifier = Arc::new(verifier.revoking(current.revoked()));
        let config = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_safe_default_protocol_versions()
            .expect("the provider has a cipher suite")
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone());
        let mut config = match current.dial_cert() {
            Some(cert) => config.with_client_cert_resolver(cert.resolver.clone()),
            None => config.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        (config, verifier)
    }

    /// The configuration of one incoming connection.
    ///
    /// # Panics
    /// If this process has no certificate of its own.
    pub(super) fn server_config(&self, callers: Callers) -> (Arc<ServerConfig>, Arc<Verifier>) {
        let current = self.current();
        let verifier = Verifier::new(current.authorities(), &self.options).revoking(current.revoked());
        let verifier = Arc::new(verifier.requiring_certificate(callers == Callers::Nodes));
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_safe_default_protocol_versions()
            .expect("the provider has a cipher suite")
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(current.local_cert().expect("a listener has a certificate").resolver.clone());
        config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        // Disable resumption: a resumed session skips verification, so it could outlive its certificate or CA.
        (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
        (config.into(), verifier)
    }

    /// Locks the state, and reloads changed files if a check is due.
    pub(super) fn current(&self) -> MutexGuard<'_, TlsState> {
        let mut current = self.current.lock();
        if current.last_checked.elapsed() >= RELOAD_INTERVAL {
            current.refresh(&self.options);
        }
        current
    }
}

impl TlsState {
    fn load(options: &TlsOptions) -> Result<Self, TlsError> {
        let watch_cert = |identity: &Identity| {
            Watched::new(identity.files().into_iter().flatten(), |files| LocalCert::decode(identity, files))
        };
        let watch_cas = |path| Watched::new([path], |files| loaded::authorities(&files[0]));
        let watch_crls = |path| Watched::new([path], |files| loaded::revoked(&files[0]));
        let mut current = Self {
            authorities: options.authority.as_ref().map(watch_cas).transpose()?,
            default_cas: match (&options.authority, options.servers) {
                (None, Servers::Host) => loaded::system_authorities()?.into(),
                _ => Arc::default(),
            },
            local_cert: options.identity.as_ref().map(watch_cert).transpose()?,
            dial_cert: options.dial_identity.as_ref().map(watch_cert).transpose()?,
            revoked: options.revocations.as_ref().map(watch_crls).transpose()?,
            is_node: false,
            last_checked: Instant::now(),
        };
        current.is_node = options.servers == Servers::Node
            && current
                .local_cert()
                .is_some_and(|cert| verify_node(cert, current.server_cas(options), options).is_ok());
        Ok(current)
    }

    fn refresh(&mut self, options: &TlsOptions) {
        if let Some(revoked) = &mut self.revoked {
            revoked.refresh("CRLs", |files| loaded::revoked(&files[0]));
        }
        if let Some(authorities) = &mut self.authorities {
            authorities.refresh("CA certificates", |files| {
                let new = loaded::authorities(&files[0])?;
                for error in new.problems(UnixTime::now()) {
                    tracing::warn!("{}", TlsError::invalid_certificate(&files[0].path, &error));
                }
                Ok(new)
            });
        }
        let authorities = self.server_cas(options);
        if let Some((cert, identity)) = self.local_cert.as_mut().zip(options.identity.as_ref()) {
            cert.is_due = identity.is_issued() && cert.value.is_due(SystemTime::now());
            cert.refresh("certificates", |files| {
                let new = LocalCert::decode(identity, files)?;
                match verify_node(&new, authorities, options) {
                    Err(error) if self.is_node => {
                        return Err(TlsError::invalid_certificate(&new.path, &error));
                    }
                    verified => self.is_node = options.servers == Servers::Node && verified.is_ok(),
                }
                Ok(new)
            });
        }
        if let Some((cert, identity)) = self.dial_cert.as_mut().zip(options.dial_identity.as_ref()) {
            cert.refresh("certificates", |files| LocalCert::decode(identity, files));
        }
        self.last_checked = Instant::now();
    }

    pub(super) fn local_cert(&self) -> Option<&LocalCert> {
        self.local_cert.as_ref().map(|cert| &*cert.value)
    }

    /// The certificate for outgoing connections.
    pub(super) fn dial_cert(&self) -> Option<&LocalCert> {
        self.dial_cert.as_ref().map(|cert| &*cert.value).or(self.local_cert())
    }

    pub(super) fn revoked(&self) -> Option<Arc<Revoked>> {
        self.revoked.as_ref().map(|revoked| Arc::clone(&revoked.value))
    }

    pub(super) fn authorities(&self) -> Option<Arc<TrustStore>> {
        self.authorities.as_ref().map(|authorities| Arc::clone(&authorities.value))
    }

    /// The CAs that verify servers, or `None` if any server is accepted.
    pub(super) fn server_cas(&self, options: &TlsOptions) -> Option<Arc<TrustStore>> {
        let authorities = self.authorities().unwrap_or_else(|| Arc::clone(&self.default_cas));
        (options.servers != Servers::Unverified).then_some(authorities)
    }
}

fn verify_node(
    cert: &LocalCert,
    authorities: Option<Arc<TrustStore>>,
    options: &TlsOptions,
) -> Result<(), CertError> {
    Verifier::new(authorities, options).check(cert.chain()?, Some(NODE_NAME), UnixTime::now())
}
