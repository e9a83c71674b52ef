//! Reads the certificates, and reads them again when the files change.

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use rustls::{ClientConfig, ServerConfig};

use super::loaded::Loaded;
use super::x509::Certificate;
use super::{Callers, Identity, TlsOptions};

/// The minimum time between two checks for changed files.
const CHECK_EVERY: Duration = Duration::from_secs(1);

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
    /// No connection is possible with the options.
    #[error("cannot use TLS: {reason}")]
    Options {
        /// What is wrong.
        reason: String,
    },
}

/// The current certificates of a node or a client.
#[derive(Debug)]
pub struct Tls {
    pub(super) options: TlsOptions,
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

impl Tls {
    /// Reads the files.
    ///
    /// # Errors
    /// [`TlsError`]: a file cannot be read, or its contents cannot be used.
    pub fn load(files: TlsFiles) -> Result<Self, TlsError> {
        Self::load_with(files.into())
    }

    /// Like [`load`](Self::load), with further files and rules.
    ///
    /// # Errors
    /// [`TlsError`]: a file cannot be used, or the options permit no connection.
    pub fn load_with(options: TlsOptions) -> Result<Self, TlsError> {
        let (changed, loaded) = (changed(&options), Loaded::read(&options, false)?);
        let current = Current { loaded, changed, checked: Instant::now(), has_failed: false };
        Ok(Self { options, current: Mutex::new(current) })
    }

    /// Whether an authority of `other` is one of this value's authorities, or names one of them as its issuer.
    pub fn trusts_authority_of(&self, other: &Self) -> bool {
        let [ours, theirs] = [self, other].map(|tls| tls.current().loaded.authorities.clone());
        theirs.iter().filter_map(|der| Certificate::parse(der)).any(|their| {
            ours.iter().filter_map(|der| Certificate::parse(der)).any(|our| {
                our.public_key == their.public_key
                    || (our.subject == their.issuer && our.subject != their.subject)
            })
        })
    }

    pub(super) fn dials_as_client(&self) -> bool {
        self.current().loaded.dials_as_client
    }

    pub(super) fn is_revoked(&self, serial: &[u8]) -> bool {
        self.current().loaded.revoked.contains(serial)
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
            let changed = changed(&self.options);
            if changed != current.changed || current.has_failed {
                let loaded = Loaded::read(&self.options, current.loaded.is_node);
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

fn changed(options: &TlsOptions) -> Vec<Option<SystemTime>> {
    let identities = options.identity.iter().chain(&options.dial_identity).filter_map(Identity::files);
    let paths = identities.flatten().chain(&options.authority).chain(&options.revocations);
    paths.map(|path| fs::metadata(path).and_then(|file| file.modified()).ok()).collect()
}
