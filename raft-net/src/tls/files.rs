//! Reads the certificates, and reads them again when the files change.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::pem::read_pem;
use super::validity::end_of_validity;
use super::{Callers, NODE_NAME};

/// The minimum time between two checks for changed files.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The protocols that HTTP clients can negotiate through ALPN.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The files for TLS, in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate of the certificate authority (CA). The file can contain several certificates, so that
    /// the old and the new CA are both trusted during a rotation.
    pub authority: PathBuf,
    /// The paths of this process's own certificate and of its private key. Optional for a client.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// Why TLS cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// The file cannot be read.
    #[error("{}: cannot read the {expected}: {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What the file must contain.
        expected: &'static str,
        /// Why the file cannot be read or parsed.
        reason: String,
    },
    /// The certificate and the key do not match, TLS does not support them, or other nodes would refuse the
    /// certificate.
    #[error("{}: cannot use the certificate with its key: {source}", path.display())]
    Identity {
        /// The file with the certificate.
        path: PathBuf,
        /// The error from rustls.
        source: rustls::Error,
    },
    /// The certificate of the authority cannot be used.
    #[error("{}: cannot use the certificate of the authority: {reason}", path.display())]
    Authority {
        /// The file.
        path: PathBuf,
        /// Why rustls rejects the certificate.
        reason: String,
    },
}

/// The current certificates of a node or a client.
#[derive(Debug)]
pub struct Tls {
    files: TlsFiles,
    current: Mutex<Current>,
}

#[derive(Debug)]
struct Current {
    loaded: Loaded,
    /// The modification time of each file, to detect when the files must be reloaded.
    changed: Vec<Option<SystemTime>>,
    checked: Instant,
    /// Whether the last reload has failed. If so, the reload is retried even if the files look unchanged,
    /// because a fix such as `chmod` does not update the modification time.
    has_failed: bool,
}

#[derive(Clone, Debug)]
struct Loaded {
    connecting: Arc<ClientConfig>,
    /// The configurations for accepting connections. The first requires a client certificate, and the second
    /// makes it optional. `None` if this process has no certificate.
    accepting: Option<[Arc<ServerConfig>; 2]>,
    /// When the local certificate expires.
    expires_at: Option<SystemTime>,
    /// Whether the local certificate is a valid node certificate, which other nodes accept.
    is_node: bool,
}

impl Tls {
    /// Reads the files.
    ///
    /// # Errors
    /// [`TlsError`]: a file cannot be read, or its contents cannot be used.
    pub fn load(files: TlsFiles) -> Result<Self, TlsError> {
        let changed = files.changed();
        let current =
            Current { loaded: files.load(false)?, changed, checked: Instant::now(), has_failed: false };
        Ok(Self { files, current: Mutex::new(current) })
    }

    /// When the local certificate expires, or `None` if there is no local certificate.
    pub fn expires_at(&self) -> Option<SystemTime> {
        self.current().loaded.expires_at
    }

    pub(super) fn for_connecting(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.current().loaded.connecting)
    }

    /// # Panics
    /// If this process has no certificate of its own.
    pub(super) fn for_accepting(&self, callers: Callers) -> Arc<ServerConfig> {
        let current = self.current();
        let [strict, open] = current.loaded.accepting.as_ref().expect("a listener has a certificate");
        Arc::clone(if callers == Callers::Nodes { strict } else { open })
    }

    /// Reloads the files if they have changed. If reloading fails, keeps the earlier certificates.
    fn current(&self) -> MutexGuard<'_, Current> {
        // Ignore lock poisoning, because a panic never leaves the state invalid.
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if current.checked.elapsed() >= CHECK_EVERY {
            current.checked = Instant::now();
            let changed = self.files.changed();
            if changed != current.changed || current.has_failed {
                let loaded = self.files.load(current.loaded.is_node);
                current.has_failed = loaded.is_err();
                match loaded {
                    Ok(loaded) => {
                        tracing::info!("the certificates have changed; new connections use the new ones");
                        current.loaded = loaded;
                    }
                    Err(_reported) if changed == current.changed => {}
                    Err(error) => tracing::error!("{error}; connections use the earlier certificates"),
                }
                current.changed = changed;
            }
        }
        current
    }
}

impl TlsFiles {
    fn changed(&self) -> Vec<Option<SystemTime>> {
        let identity = self.identity.iter().flat_map(|(certificate, key)| [certificate, key]);
        let changed = |path: &PathBuf| fs::metadata(path).and_then(|file| file.modified()).ok();
        [&self.authority].into_iter().chain(identity).map(changed).collect()
    }

    /// Reads the files. If `must_be_node` is true, fails if other nodes would refuse the certificate.
    fn load(&self, must_be_node: bool) -> Result<Loaded, TlsError> {
        let authority = |reason: String| TlsError::Authority { path: self.authority.clone(), reason };
        let mut roots = RootCertStore::empty();
        for certificate in certificates(&self.authority)? {
            roots.add(certificate).map_err(|error| authority(error.to_string()))?;
        }
        let roots = Arc::new(roots);
        #[allow(deprecated, reason = "the recommended provider needs more tools to build")]
        let provider = Arc::new(ring::default_provider());
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build();
        let verifier = verifier.map_err(|error| authority(error.to_string()))?;
        let connecting = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .expect("the provider supports all versions")
            .with_webpki_verifier(Arc::clone(&verifier));
        let Some((path, key_path)) = &self.identity else {
            let connecting = connecting.with_no_client_auth().into();
            return Ok(Loaded { connecting, accepting: None, expires_at: None, is_node: false });
        };
        let identity = |source| TlsError::Identity { path: path.clone(), source };
        let (chain, key) = (certificates(path)?, private_key(key_path)?);
        let name = NODE_NAME.try_into().expect("it is a DNS name");
        let is_node = match verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now()) {
            Err(error) if must_be_node => return Err(identity(error)),
            verified => verified.is_ok(),
        };
        let connecting =
            connecting.with_client_auth_cert(chain.clone(), key.clone_key()).map_err(identity)?;
        let callers =
            || WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let mut accepting = Vec::with_capacity(2);
        for verifier in [callers().build(), callers().allow_unauthenticated().build()] {
            let verifier = verifier.map_err(|error| authority(error.to_string()))?;
            let config = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_safe_default_protocol_versions()
                .expect("the provider supports all versions")
                .with_client_cert_verifier(verifier);
            let mut config = config.with_single_cert(chain.clone(), key.clone_key()).map_err(identity)?;
            config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
            accepting.push(Arc::new(config));
        }
        let expires_at = chain.first().and_then(|certificate| end_of_validity(certificate));
        Ok(Loaded {
            connecting: connecting.into(),
            accepting: accepting.try_into().ok(),
            expires_at,
            is_node,
        })
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let failed = failed(path, "certificate");
    let text = read_pem(path).map_err(|error| failed(rustls::pki_types::pem::Error::Io(error)))?;
    let found =
        CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>().map_err(&failed)?;
    if found.is_empty() { Err(failed(rustls::pki_types::pem::Error::NoItemsFound)) } else { Ok(found) }
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read_pem(path).map_err(rustls::pki_types::pem::Error::Io);
    text.and_then(|text| PrivateKeyDer::from_pem_slice(text.as_bytes())).map_err(failed(path, "private key"))
}

/// Converts a PEM error without quoting the file's contents, which may include a private key.
fn failed(path: &Path, expected: &'static str) -> impl Fn(rustls::pki_types::pem::Error) -> TlsError {
    move |error| {
        let reason = match error {
            rustls::pki_types::pem::Error::Io(error) => io::Error::to_string(&error),
            rustls::pki_types::pem::Error::NoItemsFound => format!("the file contains no {expected}"),
            _ => "the file is not in the format PEM".to_owned(),
        };
        TlsError::File { path: path.to_owned(), expected, reason }
    }
}
