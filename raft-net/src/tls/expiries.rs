//! Lists the expiry times of the local certificates and their CAs.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::x509::Certificate;
use super::{Tls, signatures};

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
}

impl Tls {
    /// Returns the expiry times of the local certificates, their intermediates, and the CAs in the CA file. The list
    /// reflects reloaded files.
    ///
    /// An issuer is omitted if its file also contains a renewed certificate with the same subject and key. Expired CAs
    /// are omitted too, unless the file has no valid CA or they are the only CAs that a local certificate chains to.
    pub fn expiries(&self) -> Vec<Expiry> {
        let current = self.current();
        let authorities = current.authorities().unwrap_or_default();
        let owns = [current.own(), current.dialling()].into_iter().flatten();
        let files: Vec<_> =
            owns.filter_map(|own| Some((own.path.clone(), own.chain().ok()?.to_vec()))).collect();
        // Release the lock before checking signatures, to avoid blocking handshakes.
        drop(current);

        let trusted = &authorities.certificates;
        let mut expiries = Vec::new();
        let mut chains = Vec::new();
        for (path, sent) in &files {
            let chain = with_issuers(sent);
            // Always list the leaf: peers verify it even if a renewed certificate follows it in the file.
            add(&mut expiries, path, chain[0]);
            for issuer in &chain[1..] {
                if !is_renewed(issuer, sent) && !is_copy_of_root(issuer, trusted) {
                    add(&mut expiries, path, issuer);
                }
            }
            chains.push(chain);
        }
        if let Some(path) = &self.options.authority {
            for authority in needed_authorities(trusted, &chains, SystemTime::now()) {
                add(&mut expiries, path, authority);
            }
        }
        expiries
    }
}

/// Returns the expiry times of the certificates in a file, or an empty list if the file is unreadable.
#[doc(hidden)]
#[must_use]
pub fn expiries_in(path: &Path) -> Vec<Expiry> {
    let text = super::read_pem(path).unwrap_or_default();
    let mut expiries = Vec::new();
    for der in CertificateDer::pem_slice_iter(text.as_bytes()).flatten() {
        if let Ok(certificate) = Certificate::parse(&der) {
            add(&mut expiries, path, &certificate);
        }
    }
    expiries
}

fn add(expiries: &mut Vec<Expiry>, path: &Path, certificate: &Certificate) {
    let expiry = Expiry { path: path.to_owned(), subject: certificate.subject(), at: certificate.end() };
    if !expiries.contains(&expiry) {
        expiries.push(expiry);
    }
}

/// The leaf certificate of `sent`, followed by its direct and indirect issuers.
fn with_issuers(sent: &[Certificate]) -> Vec<&Certificate> {
    let mut chain = vec![&sent[0]];
    let mut unused: Vec<_> = sent[1..].iter().collect();
    while let Some(at) = unused.iter().position(|issuer| leads_to(&chain, issuer)) {
        chain.push(unused.remove(at));
    }
    chain
}

fn leads_to(chain: &[&Certificate], issuer: &Certificate) -> bool {
    chain.iter().any(|below| below.names_as_issuer(issuer) && signatures::has_signed(issuer, below))
}

fn is_renewed(certificate: &Certificate, file: &[Certificate]) -> bool {
    file.iter().any(|other| other.has_subject_and_key_of(certificate) && other.end() > certificate.end())
}

/// Whether `sent` duplicates a trusted root. Its expiry is then irrelevant, since peers use their own copy.
fn is_copy_of_root(sent: &Certificate, trusted: &[Certificate]) -> bool {
    sent.names_as_issuer(sent) && trusted.iter().any(|root| root.has_subject_and_key_of(sent))
}

fn needed_authorities<'a>(
    trusted: &'a [Certificate],
    chains: &[Vec<&Certificate>],
    now: SystemTime,
) -> Vec<&'a Certificate> {
    let is_valid = |authority: &&Certificate| authority.start() <= now && now <= authority.end();
    let valid: Vec<_> = trusted.iter().filter(is_valid).collect();
    let is_needed = |authority: &Certificate| {
        if now <= authority.end() || valid.is_empty() {
            return true;
        }
        chains
            .iter()
            .any(|chain| leads_to(chain, authority) && !valid.iter().any(|other| leads_to(chain, other)))
    };
    trusted.iter().filter(|authority| !is_renewed(authority, trusted) && is_needed(authority)).collect()
}
