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

use super::flaw::{Flaw, Reason};
use super::search::{Search, SignedPath};
use super::signatures;
use super::x509::{Certificate, Purpose};

/// The maximum number of paths validated per chain.
const MAX_VALIDATIONS: usize = 8;

/// The extensions that may be marked critical, because they are either enforced or restrict nothing.
const UNDERSTOOD: [ObjectIdentifier; 10] = [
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
pub(super) struct Authorities {
    pub(super) certificates: Vec<Certificate>,
    /// The CA names sent to a client, so that it can choose its certificate.
    pub(super) subjects: Vec<DistinguishedName>,
    /// Decoding errors for the skipped certificates.
    undecodable: Vec<Flaw>,
}

impl Authorities {
    /// Fails if `der` is not a certificate.
    pub(super) fn add(&mut self, der: &CertificateDer<'_>) -> Result<(), webpki::Error> {
        let anchor = webpki::anchor_from_trusted_cert(der)?;
        match Certificate::parse(der) {
            Ok(certificate) => {
                self.subjects.push(DistinguishedName::in_sequence(&anchor.subject));
                self.certificates.push(certificate);
            }
            Err(flaw) => self.undecodable.push(flaw),
        }
        Ok(())
    }

    pub(super) fn contains(&self, certificate: &Certificate) -> bool {
        self.certificates.iter().any(|listed| listed.der == certificate.der)
    }

    /// `chain` must start with the leaf certificate.
    pub(super) fn verify(&self, chain: &[Certificate], purpose: Purpose, now: UnixTime) -> Result<(), Flaw> {
        check_use(&chain[0], purpose, now)?;
        if self.contains(&chain[0]) {
            return Ok(());
        }
        self.find_path(chain, purpose, now).map_err(|flaw| self.unsupported_algorithm(chain).unwrap_or(flaw))
    }

    /// Tries each correctly signed path to a CA. If none is valid, returns the first path's error.
    fn find_path(&self, chain: &[Certificate], purpose: Purpose, now: UnixTime) -> Result<(), Flaw> {
        let own = &chain[0];
        let mut search = Search::new(chain, &self.certificates);
        let mut first_flaw = None;
        let mut validations = 0;
        for path in &mut search {
            if let Err(flaw) = check_path(&path, purpose, now) {
                first_flaw.get_or_insert(flaw);
                continue;
            }
            require(validations < MAX_VALIDATIONS, own, Reason::TooManyIssuers)?;
            validations += 1;
            let Err(flaw) = path.validate(now) else { return Ok(()) };
            first_flaw.get_or_insert(flaw);
        }
        require(!search.is_cut_short(), own, Reason::TooManyIssuers)?;
        Err(first_flaw.unwrap_or_else(|| self.why_no_path(own, &search.named_issuers(), purpose, now)))
    }

    /// Explains why no path was found. An invalid issuer is reported first, since trusting another CA would not fix it.
    fn why_no_path(
        &self,
        own: &Certificate,
        issuers: &[&Certificate],
        purpose: Purpose,
        now: UnixTime,
    ) -> Flaw {
        if let Err(flaw) = check_issuers(issuers.iter().copied(), purpose, now) {
            return flaw;
        }
        let names_authority =
            |sent: &&Certificate| self.certificates.iter().any(|authority| sent.names_as_issuer(authority));
        if issuers.iter().chain([&own]).any(names_authority) {
            return own.flaw(Reason::Signature(own.issuer()));
        }
        let last = issuers.last().unwrap_or(&own);
        last.flaw(Reason::UnknownIssuer(last.issuer()))
    }

    /// Looks for an unsupported key or algorithm, which the search cannot distinguish from a bad signature.
    fn unsupported_algorithm(&self, chain: &[Certificate]) -> Option<Flaw> {
        let signed = chain.iter().filter(|certificate| !self.contains(certificate));
        let is_issuer = |issuer: &&Certificate| signed.clone().any(|below| below.names_as_issuer(issuer));
        let keys = chain.iter().chain(&self.certificates).filter(is_issuer).map(signatures::check_key);
        keys.chain(signed.clone().map(signatures::check_algorithm)).find_map(Result::err)
    }

    /// The problems that prevent certificates in the CA file from acting as issuers.
    pub(super) fn flaws(&self, now: UnixTime) -> impl Iterator<Item = Flaw> {
        let check = move |own| check_certificate(own, now).and_then(|()| check_issuer(own, 0)).err();
        self.certificates.iter().filter_map(check).chain(self.undecodable.iter().cloned())
    }
}

fn check_path(path: &SignedPath<'_>, purpose: Purpose, now: UnixTime) -> Result<(), Flaw> {
    // Only X.509 version 3 has extensions, so ignore the CA flag in earlier versions. `[RFC 5280 §6.1.4]`
    for intermediate in &path.intermediates {
        require(intermediate.is_version_3(), intermediate, Reason::OldIntermediate)?;
    }
    check_issuers(path.issuers(), purpose, now)
}

/// `issuers` starts with the leaf certificate's issuer.
fn check_issuers<'a>(
    issuers: impl Iterator<Item = &'a Certificate>,
    purpose: Purpose,
    now: UnixTime,
) -> Result<(), Flaw> {
    for (below, issuer) in issuers.enumerate() {
        check_use(issuer, purpose, now)?;
        check_issuer(issuer, below)?;
    }
    Ok(())
}

fn check_use(certificate: &Certificate, purpose: Purpose, now: UnixTime) -> Result<(), Flaw> {
    check_certificate(certificate, now)?;
    require(certificate.has_purpose(purpose), certificate, Reason::Purpose(purpose))
}

fn check_certificate(certificate: &Certificate, now: UnixTime) -> Result<(), Flaw> {
    let ([from, through], now) = (certificate.validity(), Duration::from_secs(now.as_secs()));
    require(from.unix_duration() <= now, certificate, Reason::Early(from))?;
    require(now <= through.unix_duration(), certificate, Reason::Expired(through))?;
    let mut ids: Vec<_> = certificate.extensions().iter().map(|extension| extension.extn_id).collect();
    ids.sort_unstable();
    if let Some(pair) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(certificate.flaw(Reason::RepeatedExtension(certificate.quoted_id(pair[0]))));
    }
    for extension in certificate.extensions().iter().filter(|extension| extension.critical) {
        let is_understood = match extension.extn_id {
            rfc5280::ID_CE_NAME_CONSTRAINTS => has_usual_name_constraints(certificate),
            id => UNDERSTOOD.contains(&id),
        };
        require(
            is_understood,
            certificate,
            Reason::CriticalExtension(certificate.quoted_id(extension.extn_id)),
        )?;
    }
    signatures::check_key(certificate)
}

/// Whether the constraints concern only DNS names, IP addresses, mail addresses and URIs.
fn has_usual_name_constraints(certificate: &Certificate) -> bool {
    use GeneralName::{DnsName, IpAddress, Rfc822Name, UniformResourceIdentifier};
    let is_usual =
        |name: &_| matches!(name, DnsName(_) | IpAddress(_) | Rfc822Name(_) | UniformResourceIdentifier(_));
    certificate.constrained_names().is_some_and(|names| names.iter().flatten().all(is_usual))
}

/// `below` is the number of intermediate CAs between `issuer` and the leaf certificate.
fn check_issuer(issuer: &Certificate, below: usize) -> Result<(), Flaw> {
    // Enforces invariant `only authorities sign`. X.509 versions before 3 have no CA flag, and `check_path` rejects them
    // as intermediates.
    let is_too_old = !issuer.is_version_3() && issuer.constraints.is_none();
    require(issuer.is_authority() || is_too_old, issuer, Reason::NoAuthority)?;
    require(issuer.has_key_usage_of_issuer(), issuer, Reason::NoCertificateSigning)?;
    match issuer.constraints.and_then(|constraints| constraints.path_length) {
        Some(most) => require(below as u64 <= most, issuer, Reason::PathLength { found: below, most }),
        None => Ok(()),
    }
}

fn require(holds: bool, certificate: &Certificate, otherwise: Reason) -> Result<(), Flaw> {
    if holds { Ok(()) } else { Err(certificate.flaw(otherwise)) }
}
