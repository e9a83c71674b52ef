//! Decides whether the trusted authorities stand behind a chain of certificates, with the rules of Go's `crypto/x509`.
//!
//! `paths` validates the path to an authority. Its libraries take a trusted authority as a name and a key. So this
//! file checks what each certificate of the path says about itself, including that of the authority.
//!
//! Invariant (only authorities sign): a certificate in the file that is no authority admits only itself.

use std::time::Duration;

use rustls::DistinguishedName;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::der::oid::db::rfc5280;
use x509_cert::ext::pkix::name::GeneralName;

use super::flaw::{Flaw, Reason};
use super::paths::Search;
use super::signatures;
use super::x509::{Certificate, Purpose};

/// The extensions that may be critical, because the checks observe them or because they restrict nothing.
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

/// The certificates of a file of authorities.
#[derive(Debug, Default)]
pub(super) struct Authorities {
    pub(super) certificates: Vec<Certificate>,
    /// One for each of `certificates`, in the same order.
    anchors: Vec<TrustAnchor<'static>>,
    /// The names by which a caller selects its certificate.
    pub(super) subjects: Vec<DistinguishedName>,
    /// Why further certificates of the file are left out.
    undecodable: Vec<Flaw>,
}

impl Authorities {
    /// Fails if `der` is no certificate at all.
    pub(super) fn add(&mut self, der: &CertificateDer<'_>) -> Result<(), webpki::Error> {
        let anchor = webpki::anchor_from_trusted_cert(der)?.to_owned();
        match Certificate::parse(der) {
            Ok(certificate) => {
                self.subjects.push(DistinguishedName::in_sequence(&anchor.subject));
                self.certificates.push(certificate);
                self.anchors.push(anchor);
            }
            Err(flaw) => self.undecodable.push(flaw),
        }
        Ok(())
    }

    pub(super) fn contains(&self, certificate: &Certificate) -> bool {
        self.certificates.iter().any(|listed| listed.der == certificate.der)
    }

    /// `chain` starts with the certificate of the other end, and is not empty.
    pub(super) fn verify(&self, chain: &[Certificate], purpose: Purpose, now: UnixTime) -> Result<(), Flaw> {
        let check_use = |certificate: &Certificate| {
            check_certificate(certificate, now)?;
            require(certificate.has_purpose(purpose), certificate, Reason::Purpose(purpose))
        };
        check_use(&chain[0])?;
        if self.contains(&chain[0]) {
            return Ok(());
        }
        let check_issuers = |issuers: &[&Certificate]| {
            let mut issuers = issuers.iter().enumerate();
            issuers
                .try_for_each(|(below, issuer)| check_use(issuer).and_then(|()| check_issuer(issuer, below)))
        };
        let (authorities, anchors) = (&self.certificates[..], &self.anchors[..]);
        let search = Search { chain, authorities, anchors, now, check_issuers: &check_issuers };
        search.run().map_err(|flaw| self.unsupported_algorithm(chain).unwrap_or(flaw))
    }

    /// The libraries report a key that is too short as a wrong signature, and do not name the certificate.
    fn unsupported_algorithm(&self, chain: &[Certificate]) -> Option<Flaw> {
        let signed = chain.iter().filter(|certificate| !self.contains(certificate));
        let is_issuer = |issuer: &&Certificate| signed.clone().any(|below| below.names_as_issuer(issuer));
        let keys = chain.iter().chain(&self.certificates).filter(is_issuer).map(signatures::check_key);
        keys.chain(signed.clone().map(signatures::check_algorithm)).find_map(Result::err)
    }

    /// The certificates of the file whose signatures count for nothing.
    pub(super) fn flaws(&self, now: UnixTime) -> impl Iterator<Item = Flaw> {
        let check = move |own| check_certificate(own, now).and_then(|()| check_issuer(own, 0)).err();
        self.certificates.iter().filter_map(check).chain(self.undecodable.iter().cloned())
    }
}

fn check_certificate(certificate: &Certificate, now: UnixTime) -> Result<(), Flaw> {
    let ([from, through], now) = (certificate.validity(), Duration::from_secs(now.as_secs()));
    require(from.unix_duration() <= now, certificate, Reason::Early(from))?;
    require(now <= through.unix_duration(), certificate, Reason::Expired(through))?;
    let mut ids: Vec<_> = certificate.extensions().iter().map(|extension| extension.extn_id).collect();
    ids.sort_unstable();
    if let Some(pair) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(certificate.flaw(Reason::RepeatedExtension(pair[0])));
    }
    for extension in certificate.extensions().iter().filter(|extension| extension.critical) {
        let is_understood = match extension.extn_id {
            rfc5280::ID_CE_NAME_CONSTRAINTS => has_usual_name_constraints(certificate),
            id => UNDERSTOOD.contains(&id),
        };
        require(is_understood, certificate, Reason::CriticalExtension(extension.extn_id))?;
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

/// `below` counts the authorities between `issuer` and the certificate of the other end.
fn check_issuer(issuer: &Certificate, below: usize) -> Result<(), Flaw> {
    // Enforces invariant `only authorities sign`. Earlier versions of X.509 have no flag for an authority. The
    // libraries refuse those as intermediate certificates.
    let is_too_old = !issuer.is_version_3() && issuer.constraints.is_none();
    require(issuer.is_authority() || is_too_old, issuer, Reason::NoAuthority)?;
    let may_sign = issuer.key_usage.is_none_or(|usage| usage.0.is_empty() || usage.key_cert_sign());
    require(may_sign, issuer, Reason::NoCertificateSigning)?;
    match issuer.constraints.and_then(|constraints| constraints.path_length) {
        Some(most) => require(below as u64 <= most, issuer, Reason::PathLength { found: below, most }),
        None => Ok(()),
    }
}

fn require(holds: bool, certificate: &Certificate, otherwise: Reason) -> Result<(), Flaw> {
    if holds { Ok(()) } else { Err(certificate.flaw(otherwise)) }
}
