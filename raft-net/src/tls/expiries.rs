//! Lists the expiry times of the local certificates and their CAs.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::x509::Certificate;
use super::{Tls, pem, signatures};

/// The expiry time of a certificate that connections depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Expiry {
    /// The file that contains the certificate.
    pub path: PathBuf,
    /// The subject of the certificate, such as `CN=node`.
    pub subject: String,
    /// The last second in which the certificate is valid.
    pub at: SystemTime,
    /// The certificate's public key, as a DER-encoded `SubjectPublicKeyInfo`.
    pub public_key: Vec<u8>,
    /// The subject of the CA that signed the certificate.
    pub issuer: String,
    /// The host names and IP addresses for which the certificate is valid.
    pub hosts: Vec<String>,
    /// The URIs among the certificate's alternative names.
    pub uris: Vec<String>,
}

impl Tls {
    /// Returns the expiry times of the local certificates, their intermediates, and the CAs in the CA file. The list
    /// reflects reloaded files.
    ///
    /// An issuer is omitted if its file also contains a renewed certificate with the same subject and key. An expired
    /// CA is listed only if it still matters: either the CA file has no valid CA at all, or a local certificate chains
    /// to the expired CA and to no valid one.
    pub fn expiries(&self) -> Vec<Expiry> {
        let current = self.current();
        let cas = current.authorities().unwrap_or_default();
        let local_certs = [current.local_cert(), current.dial_cert()].into_iter().flatten();
        let files: Vec<_> = local_certs
            .filter_map(|local| Some((local.path.clone(), local.chain().ok()?.to_vec())))
            .collect();
        // Release the lock before checking signatures, to avoid blocking handshakes.
        drop(current);

        let trusted = &cas.certificates;
        let mut expiries = Vec::new();
        let mut chains = Vec::new();
        for (path, certificates) in &files {
            let chain = build_chain(certificates);
            // Always list the leaf: peers verify it even if a renewed certificate follows it in the file.
            add(&mut expiries, path, chain[0]);
            for issuer in &chain[1..] {
                if !is_renewed(issuer, certificates) && !is_copy_of_root(issuer, trusted) {
                    add(&mut expiries, path, issuer);
                }
            }
            chains.push(chain);
        }
        if let Some(path) = &self.options.authority {
            for ca in needed_cas(trusted, &chains, SystemTime::now()) {
                add(&mut expiries, pem::name(path), ca);
            }
        }
        expiries
    }
}

/// Returns the expiry times of the certificates in a file, or an empty list if the file is unreadable.
#[must_use]
pub fn expiries_in(path: &Path) -> Vec<Expiry> {
    let text = super::read_pem(path).unwrap_or_default();
    let mut expiries = Vec::new();
    for der in CertificateDer::pem_slice_iter(text.as_bytes()).flatten() {
        if let Ok(certificate) = Certificate::parse(&der) {
            add(&mut expiries, pem::name(path), &certificate);
        }
    }
    expiries
}

fn add(expiries: &mut Vec<Expiry>, path: &Path, certificate: &Certificate) {
    let expiry = Expiry {
        path: path.to_owned(),
        subject: certificate.subject(),
        at: certificate.not_after(),
        public_key: certificate.public_key.to_vec(),
        issuer: certificate.issuer(),
        hosts: certificate.hosts(),
        uris: certificate.uris(),
    };
    if !expiries.contains(&expiry) {
        expiries.push(expiry);
    }
}

/// Returns the leaf (the first certificate), followed by its direct and indirect issuers.
fn build_chain(certificates: &[Certificate]) -> Vec<&Certificate> {
    let mut chain = vec![&certificates[0]];
    let mut unused: Vec<_> = certificates[1..].iter().collect();
    while let Some(at) = unused.iter().position(|issuer| chains_to(&chain, issuer)) {
        chain.push(unused.remove(at));
    }
    chain
}

fn chains_to(chain: &[&Certificate], issuer: &Certificate) -> bool {
    chain.iter().any(|child| child.names_as_issuer(issuer) && signatures::has_signed(issuer, child))
}

fn is_renewed(certificate: &Certificate, file: &[Certificate]) -> bool {
    file.iter()
        .any(|other| other.has_subject_and_key_of(certificate) && other.not_after() > certificate.not_after())
}

/// Whether `issuer` duplicates a trusted root. Its expiry is then irrelevant, since peers use their own copy.
fn is_copy_of_root(issuer: &Certificate, trusted: &[Certificate]) -> bool {
    issuer.names_as_issuer(issuer) && trusted.iter().any(|root| root.has_subject_and_key_of(issuer))
}

fn needed_cas<'a>(
    trusted: &'a [Certificate],
    chains: &[Vec<&Certificate>],
    now: SystemTime,
) -> Vec<&'a Certificate> {
    let is_valid = |ca: &&Certificate| ca.not_before() <= now && now <= ca.not_after();
    let valid: Vec<_> = trusted.iter().filter(is_valid).collect();
    let is_needed = |ca: &Certificate| {
        if now <= ca.not_after() || valid.is_empty() {
            return true;
        }
        chains.iter().any(|chain| chains_to(chain, ca) && !valid.iter().any(|other| chains_to(chain, other)))
    };
    trusted.iter().filter(|ca| !is_renewed(ca, trusted) && is_needed(ca)).collect()
}
