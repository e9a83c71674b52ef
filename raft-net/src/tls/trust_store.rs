//! Verifies a certificate chain against the trusted CAs, following the rules of Go's `crypto/x509`.
//!
//! `search` builds the paths from the leaf certificate to a CA, and `paths` validates them with webpki or certval. Those
//! libraries treat a trusted CA as just a name and a key, so this module checks the validity period, key usage and basic
//! constraints of every certificate on the path, including the CA's.
//!
//! Invariant (only authorities sign): a non-CA certificate in the CA file is trusted itself, but never as an issuer.

use std::time::Duration;

use rustls::DistinguishedName;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::der::oid::db::rfc5280;
use x509_cert::ext::pkix::name::GeneralName;

use super::cert_error::{CertError, Reason};
use super::search::{Search, SignedPath};
use super::signatures;
use super::x509::{Certificate, Purpose};

/// The maximum number of paths validated per chain.
const MAX_VALIDATIONS: usize = 8;

/// The extensions that may be marked critical, because they are either enforced or restrict nothing.
const SUPPORTED_CRITICAL_EXTENSIONS: [ObjectIdentifier; 10] = [
    rfc5280::ID_CE_KEY_USAGE,
    rfc5280::ID_CE_SUBJECT_ALT_NAME,
    rfc5280::ID_CE_BASIC_CONSTRAINTS,
    rfc5280::ID_CE_NAME_CONSTRAINTS,
    rfc5280::ID_CE_CRL_DISTRIBUTION_POINTS,
    rfc5280::ID_CE_CERTIFICATE_POLICIES,
    rfc5280::ID_CE_POLICY_MAPPINGS,
    rfc5280::ID_CE_POLICY_CONSTRAINTS,
    rfc5280::ID_CE_EXT_KEY_USAGE,
    rfc5280::ID_CE_INHIBIT_ANY_POLICY,
];

/// The certificates in a CA file.
#[derive(Debug, Default)]
pub(super) struct TrustStore {
    pub(super) certificates: Vec<Certificate>,
    /// The CA names sent to a client, so that it can choose its certificate.
    pub(super) subjects: Vec<DistinguishedName>,
    /// The errors for the certificates that were skipped because they could not be decoded.
    undecodable: Vec<CertError>,
}

impl TrustStore {
    /// Fails if `der` is not a certificate.
    pub(super) fn add(&mut self, der: &CertificateDer<'_>) -> Result<(), webpki::Error> {
        let anchor = webpki::anchor_from_trusted_cert(der)?;
        match Certificate::parse(der) {
            Ok(certificate) => {
                self.subjects.push(DistinguishedName::in_sequence(&anchor.subject));
                self.certificates.push(certificate);
            }
            Err(error) => self.undecodable.push(error),
        }
        Ok(())
    }

    pub(super) fn contains(&self, certificate: &Certificate) -> bool {
        self.certificates.iter().any(|listed| listed.der == certificate.der)
    }

    /// `chain` must start with the leaf certificate.
    pub(super) fn verify(
        &self,
        chain: &[Certificate],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), CertError> {
        check_for_purpose(&chain[0], purpose, now)?;
        if self.contains(&chain[0]) {
            return Ok(());
        }
        self.find_path(chain, purpose, now)
            .map_err(|error| self.unsupported_algorithm(chain).unwrap_or(error))
    }

    /// Tries each correctly signed path to a CA. If none is valid, returns the first path's error.
    fn find_path(&self, chain: &[Certificate], purpose: Purpose, now: UnixTime) -> Result<(), CertError> {
        let leaf = &chain[0];
        let mut search = Search::new(chain, &self.certificates);
        let mut first_error = None;
        let mut validations = 0;
        for path in &mut search {
            if let Err(error) = check_path(&path, purpose, now) {
                first_error.get_or_insert(error);
                continue;
            }
            require(validations < MAX_VALIDATIONS, leaf, Reason::TooManyIssuers)?;
            validations += 1;
            let Err(error) = path.validate(now) else { return Ok(()) };
            first_error.get_or_insert(error);
        }
        require(!search.hit_limit(), leaf, Reason::TooManyIssuers)?;
        Err(first_error.unwrap_or_else(|| self.no_path_error(leaf, &search.named_issuers(), purpose, now)))
    }

    /// Explains why no path was found. An invalid issuer is reported first, since trusting another CA would not fix it.
    fn no_path_error(
        &self,
        leaf: &Certificate,
        issuers: &[&Certificate],
        purpose: Purpose,
        now: UnixTime,
    ) -> CertError {
        if let Err(error) = check_issuers(issuers.iter().copied(), purpose, now) {
            return error;
        }
        let names_trusted_issuer =
            |sent: &&Certificate| self.certificates.iter().any(|authority| sent.names_as_issuer(authority));
        if issuers.iter().chain([&leaf]).any(names_trusted_issuer) {
            return leaf.error(Reason::Signature(leaf.issuer()));
        }
        let last = issuers.last().unwrap_or(&leaf);
        last.error(Reason::UnknownIssuer(last.issuer()))
    }

    /// Looks for an unsupported key or algorithm, which the search cannot distinguish from a bad signature.
    fn unsupported_algorithm(&self, chain: &[Certificate]) -> Option<CertError> {
        let signed = chain.iter().filter(|certificate| !self.contains(certificate));
        let is_issuer = |issuer: &&Certificate| signed.clone().any(|child| child.names_as_issuer(issuer));
        let keys = chain.iter().chain(&self.certificates).filter(is_issuer).map(signatures::check_key);
        keys.chain(signed.clone().map(signatures::check_algorithm)).find_map(Result::err)
    }

    /// The problems that prevent certificates in the CA file from acting as issuers.
    pub(super) fn problems(&self, now: UnixTime) -> impl Iterator<Item = CertError> {
        let check = move |ca| check_certificate(ca, now).and_then(|()| check_issuer(ca, 0)).err();
        self.certificates.iter().filter_map(check).chain(self.undecodable.iter().cloned())
    }
}

fn check_path(path: &SignedPath<'_>, purpose: Purpose, now: UnixTime) -> Result<(), CertError> {
    // An intermediate needs the CA flag, which is part of an extension, and extensions are valid only in X.509 version
    // 3. `[RFC 5280 §6.1.4]`
    for intermediate in &path.intermediates {
        require(intermediate.is_version_3(), intermediate, Reason::IntermediateNotV3)?;
    }
    check_issuers(path.issuers(), purpose, now)
}

/// `issuers` starts with the leaf certificate's issuer.
fn check_issuers<'a>(
    issuers: impl Iterator<Item = &'a Certificate>,
    purpose: Purpose,
    now: UnixTime,
) -> Result<(), CertError> {
    for (depth, issuer) in issuers.enumerate() {
        check_for_purpose(issuer, purpose, now)?;
        check_issuer(issuer, depth)?;
    }
    Ok(())
}

fn check_for_purpose(certificate: &Certificate, purpose: Purpose, now: UnixTime) -> Result<(), CertError> {
    check_certificate(certificate, now)?;
    require(certificate.has_purpose(purpose), certificate, Reason::Purpose(purpose))
}

fn check_certificate(certificate: &Certificate, now: UnixTime) -> Result<(), CertError> {
    let ([not_before, not_after], now) = (certificate.validity(), Duration::from_secs(now.as_secs()));
    require(not_before.unix_duration() <= now, certificate, Reason::NotYetValid(not_before))?;
    require(now <= not_after.unix_duration(), certificate, Reason::Expired(not_after))?;
    let mut ids: Vec<_> = certificate.extensions().iter().map(|extension| extension.extn_id).collect();
    ids.sort_unstable();
    if let Some(pair) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(certificate.error(Reason::RepeatedExtension(certificate.display_oid(pair[0]))));
    }
    for extension in certificate.extensions().iter().filter(|extension| extension.critical) {
        let is_supported = match extension.extn_id {
            rfc5280::ID_CE_NAME_CONSTRAINTS => has_supported_name_constraints(certificate),
            id => SUPPORTED_CRITICAL_EXTENSIONS.contains(&id),
        };
        require(
            is_supported,
            certificate,
            Reason::CriticalExtension(certificate.display_oid(extension.extn_id)),
        )?;
    }
    signatures::check_key(certificate)
}

/// Whether the constraints concern only DNS names, IP addresses, mail addresses and URIs.
fn has_supported_name_constraints(certificate: &Certificate) -> bool {
    use GeneralName::{DnsName, IpAddress, Rfc822Name, UniformResourceIdentifier};
    let is_supported =
        |name: &_| matches!(name, DnsName(_) | IpAddress(_) | Rfc822Name(_) | UniformResourceIdentifier(_));
    certificate.constrained_names().is_some_and(|names| names.iter().flatten().all(is_supported))
}

/// `depth` is the number of intermediate CAs between `issuer` and the leaf certificate.
fn check_issuer(issuer: &Certificate, depth: usize) -> Result<(), CertError> {
    // Enforces invariant `only authorities sign`. Certificates older than X.509 version 3 have no CA flag, so they are
    // exempt. The exemption helps only those in the CA file, because `check_path` rejects such an intermediate.
    let predates_ca_flag = !issuer.is_version_3() && issuer.constraints.is_none();
    require(issuer.is_ca() || predates_ca_flag, issuer, Reason::NotCa)?;
    require(issuer.allows_cert_signing(), issuer, Reason::NoCertificateSigning)?;
    match issuer.constraints.and_then(|constraints| constraints.path_length) {
        Some(max) => require(depth as u64 <= max, issuer, Reason::PathLength { found: depth, most: max }),
        None => Ok(()),
    }
}

fn require(condition: bool, certificate: &Certificate, reason: Reason) -> Result<(), CertError> {
    if condition { Ok(()) } else { Err(certificate.error(reason)) }
}
