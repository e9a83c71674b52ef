//! Decodes CA files, CRL files, and local certificates with their keys.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use std::{env, fmt};

use rustls::InconsistentKeys;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use x509_cert::der::DateTime;

use super::cert_error::CertError;
use super::options::Source;
use super::pem::{normalize, read, unchecked_name};
use super::trust_store::TrustStore;
use super::x509::{Certificate, revocation_list};
use super::{Identity, TlsError, signatures};

/// The system CA bundles of Debian, Red Hat, SUSE and Alpine.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The result of reading a file.
#[derive(PartialEq, Eq)]
pub(super) struct File {
    /// The path, or inline text.
    pub(super) source: PathBuf,
    /// The name in messages.
    pub(super) path: PathBuf,
    pub(super) contents: Result<Vec<u8>, String>,
}

impl File {
    pub(super) fn read(source: &Path) -> Self {
        let contents = read(source).map_err(|error| error.to_string());
        Self { source: source.to_owned(), path: unchecked_name(source), contents }
    }

    /// Keeps the name, which is no secret even if the file has vanished.
    pub(super) fn read_again(&self) -> Self {
        Self { path: self.path.clone(), ..Self::read(&self.source) }
    }

    fn text(&self, expected: &'static str) -> Result<String, TlsError> {
        let text = self.contents.as_deref().map_err(String::clone).and_then(normalize);
        text.map_err(|reason| self.unreadable(expected, reason))
    }

    /// Returns the PEM sections of type `T`, and fails if there are none. The error never quotes the file, which may
    /// contain a private key.
    fn sections<T: PemObject>(&self, expected: &'static str) -> Result<Vec<T>, TlsError> {
        match T::pem_slice_iter(self.text(expected)?.as_bytes()).collect::<Result<Vec<_>, pem::Error>>() {
            Ok(found) if found.is_empty() => {
                Err(self.unreadable(expected, format!("the file contains no {expected}")))
            }
            Ok(found) => Ok(found),
            Err(_) => Err(self.unreadable(expected, "the file is not in PEM format".to_owned())),
        }
    }

    fn unreadable(&self, expected: &'static str, reason: String) -> TlsError {
        TlsError::File { path: self.path.clone(), expected, reason }
    }
}

/// Omits the contents, which may be a private key.
impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File").field("path", &self.path).finish_non_exhaustive()
    }
}

/// A local certificate with its key.
#[derive(Debug)]
pub(super) struct LocalCert {
    pub(super) path: PathBuf,
    /// The decoded chain, which is never empty. If decoding failed, the certificates are still sent in handshakes,
    /// because the other end may accept them.
    chain: Result<Vec<Certificate>, CertError>,
    pub(super) resolver: Arc<SingleCertAndKey>,
}

impl LocalCert {
    /// `files` are those of [`Identity::files`].
    pub(super) fn decode(identity: &Identity, files: &[File]) -> Result<Self, TlsError> {
        let (path, ders, key): (_, Vec<CertificateDer<'_>>, _) = match &identity.0 {
            Source::Files { .. } => {
                let key = files[1].sections("private key");
                (files[0].path.clone(), files[0].sections("certificate")?, key?.remove(0))
            }
            Source::Issued { issue, .. } => {
                let issued = issue(&files[0].text("CA certificate")?, &files[1].text("CA key")?);
                let issued =
                    issued.map_err(|reason| TlsError::Authority { path: files[0].path.clone(), reason })?;
                let issued = File::read(issued.as_ref());
                ("memory".into(), issued.sections("certificate")?, issued.sections("private key")?.remove(0))
            }
            Source::Der { certificate, key } => {
                ("memory".into(), vec![certificate.clone().into()], PrivateKeyDer::Pkcs8(key.clone().into()))
            }
        };
        let leaf = Certificate::parse(&ders[0]).ok();
        leaf.iter()
            .try_for_each(signatures::check_key)
            .map_err(|error| TlsError::invalid_certificate(&path, &error))?;
        let Some(key) = signatures::signing_key(key) else {
            let reason = "the key is corrupt or of an unsupported type (expected RSA with 2048 to 4096 bits, P-256, \
                          P-384, P-521 or Ed25519): reissue the certificate with such a key";
            return Err(TlsError::Identity { path, source: rustls::Error::General(reason.to_owned()) });
        };
        let (chain, certified) = (Certificate::parse_all(&ders), CertifiedKey::new(ders, key));
        // Compare the keys here, because rustls can only do so for certificates that webpki accepts.
        let matches = match leaf {
            Some(leaf) if certified.key.public_key().is_none_or(|public| public == leaf.public_key) => Ok(()),
            Some(_) => Err(InconsistentKeys::KeyMismatch.into()),
            None => certified.keys_match(),
        };
        match matches {
            Ok(()) => Ok(Self { path, chain, resolver: Arc::new(certified.into()) }),
            Err(source) => Err(TlsError::Identity { path, source }),
        }
    }

    /// Whether the clock has left the middle third of the certificate's validity, in either direction.
    pub(super) fn is_due(&self, now: SystemTime) -> bool {
        let Ok([leaf, ..]) = self.chain() else { return false };
        let third = leaf.not_after().duration_since(leaf.not_before()).unwrap_or_default() / 3;
        now < leaf.not_before() + third || leaf.not_after() - third < now
    }

    pub(super) fn chain(&self) -> Result<&[Certificate], CertError> {
        self.chain.as_deref().map_err(CertError::clone)
    }
}

pub(super) fn authorities(file: &File) -> Result<TrustStore, TlsError> {
    let mut authorities = TrustStore::default();
    for der in file.sections::<CertificateDer<'_>>("certificate")? {
        let unusable =
            |error: webpki::Error| TlsError::Authority { path: file.path.clone(), reason: error.to_string() };
        authorities.add(&der).map_err(unusable)?;
    }
    Ok(authorities)
}

pub(super) fn system_authorities() -> Result<TrustStore, TlsError> {
    let env_path = env::var_os("SSL_CERT_FILE").filter(|path| !path.is_empty()).map(PathBuf::from);
    let mut authorities = TrustStore::default();
    if let Some(path) =
        env_path.or_else(|| SYSTEM_BUNDLES.iter().map(PathBuf::from).find(|path| path.exists()))
    {
        for der in File::read(&path).sections::<CertificateDer<'_>>("certificate")? {
            if let Err(error) = authorities.add(&der) {
                tracing::debug!(%error, "skipping an unusable system CA certificate");
            }
        }
    }
    Ok(authorities)
}

/// The CRLs of a file.
#[derive(Debug, Default)]
pub(super) struct Revoked {
    pub(super) serials: BTreeSet<Vec<u8>>,
    /// The earliest `nextUpdate` time of the CRLs.
    pub(super) next_update: Option<DateTime>,
}

/// Reads one DER CRL or several PEM CRLs. As in etcd, a CRL applies regardless of its issuer, signature and dates.
pub(super) fn revoked(file: &File) -> Result<Revoked, TlsError> {
    let expected = "CRL";
    let lists: Vec<CertificateRevocationListDer<'_>> = match file.contents.as_deref() {
        // A DER SEQUENCE with a long-form length, which cannot be text.
        Ok(der @ [0x30, 0x81..=0x84, ..]) => vec![der.into()],
        // A DER CRL shorter than 130 bytes can start with bytes that look like text.
        Ok(der) if revocation_list(der).is_some() => vec![der.into()],
        _ => file.sections(expected)?,
    };
    let mut revoked = Revoked::default();
    for list in &lists {
        let malformed = || file.unreadable(expected, "the CRL is malformed".to_owned());
        let list = revocation_list(list).ok_or_else(malformed)?;
        revoked.serials.extend(list.serials.into_iter().map(<[u8]>::to_vec));
        revoked.next_update = revoked.next_update.into_iter().chain(list.next_update).min();
    }
    Ok(revoked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_revocation_list_in_der_is_read() {
        let list = b"\x30\x0f\x30\x0d\x30\0\x30\0\x17\0\x30\x05\x30\x03\x02\x01\x07";
        let file = File { source: "list".into(), path: "list".into(), contents: Ok(list.to_vec()) };
        assert_eq!(revoked(&file).unwrap().serials, BTreeSet::from([vec![7]]));
    }
}
