//! Has a library validate the path from a certificate to a trusted authority: its signatures, its name constraints
//! and its policies. `[RFC 5280 §6]`
//!
//! webpki decides, unless the chain has a form that public web sites never have. certval then decides. ADR 0032
//! has the reasons.

use std::cell::Cell;
use std::ptr;
use std::sync::atomic::{AtomicU64, Ordering};

use certval::{
    CertificationPath, CertificationPathResults, CertificationPathSettings, PDVCertificate,
    PDVTrustAnchorChoice, PathValidationStatus, PkiEnvironment, TimeOfInterest, VerifySignatureMessage,
    enforce_trust_anchor_constraints,
};
use rustls::pki_types::{TrustAnchor, UnixTime};
use tracing::dispatcher::{Dispatch, with_default};
use webpki::{EndEntityCert, Error, ExtendedKeyUsageValidator, KeyPurposeIdIter, VerifiedPath};
use x509_cert::der::Encode;
use x509_cert::der::asn1::BitString;
use x509_cert::der::oid::db::rfc5280::{
    ID_CE_CRL_DISTRIBUTION_POINTS, ID_CE_KEY_USAGE, ID_CE_NAME_CONSTRAINTS, ID_CE_POLICY_CONSTRAINTS,
};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::spki::{AlgorithmIdentifierOwned, SubjectPublicKeyInfoOwned};

use super::flaw::{Flaw, Reason};
use super::x509::Certificate;
use super::{hosts, signatures};

/// The most intermediate certificates of a path. webpki has the same limit.
const MOST_INTERMEDIATES: usize = 6;

static UNUSUAL_PATHS: AtomicU64 = AtomicU64::new(0);

/// How many paths of certificates this process has given to certval, the library for the forms that webpki refuses.
pub fn unusual_paths() -> u64 {
    UNUSUAL_PATHS.load(Ordering::Relaxed)
}

/// Gets the issuers of a path, with the trusted authority as the last one.
type CheckIssuers<'a> = &'a dyn Fn(&[&Certificate]) -> Result<(), Flaw>;

/// The search for a valid path whose issuers pass `check_issuers`.
pub(super) struct Search<'a> {
    /// The certificate of the other end, followed by the others that it has sent, in any order.
    pub(super) chain: &'a [Certificate],
    pub(super) authorities: &'a [Certificate],
    /// One for each of `authorities`, in the same order.
    pub(super) anchors: &'a [TrustAnchor<'static>],
    pub(super) now: UnixTime,
    pub(super) check_issuers: CheckIssuers<'a>,
}

impl Search<'_> {
    pub(super) fn run(&self) -> Result<(), Flaw> {
        let (own, objection) = (&self.chain[0], Cell::new(None));
        let reason = match (self.with_webpki(&objection), objection.take()) {
            (Ok(()), _) => return Ok(()),
            (
                Err(
                    Error::CaUsedAsEndEntity
                    | Error::UnsupportedCertVersion
                    | Error::UnsupportedCriticalExtension
                    // A wildcard such as `*.etcd` below an authority with name constraints.
                    | Error::MalformedDnsIdentifier,
                ),
                _,
            ) => {
                // certval logs each failure, and any caller can cause one.
                return with_default(&Dispatch::none(), || self.with_certval());
            }
            (Err(_), Some(flaw)) => return Err(flaw),
            (Err(Error::UnknownIssuer), _) => return Err(self.unknown_issuer()),
            (Err(Error::InvalidSignatureForPublicKey | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_)), _) => {
                Reason::Signature(own.issuer())
            }
            (Err(Error::NameConstraintViolation), _) => Reason::NameConstraint,
            // The check names the intermediate certificate, and webpki does not.
            (Err(error), _) => {
                (self.check_issuers)(&self.intermediates())?;
                Reason::Chain(error.to_string())
            }
        };
        Err(own.flaw(reason))
    }

    /// Stores the last objection of `check_issuers`. After an objection, webpki tries the other paths.
    fn with_webpki(&self, objection: &Cell<Option<Flaw>>) -> Result<(), Error> {
        let check = |path: &VerifiedPath<'_>| {
            let sent = |used: &webpki::Cert<'_>| self.chain.iter().find(|sent| sent.der == used.der());
            let issuers: Option<Vec<_>> = path.intermediate_certificates().map(sent).collect();
            let at = self.anchors.iter().position(|anchor| ptr::eq(anchor, path.anchor()));
            let (mut issuers, at) = issuers.zip(at).ok_or(Error::UnknownIssuer)?;
            // webpki ignores these extensions unless they are critical.
            if issuers
                .iter()
                .chain([&&self.chain[0]])
                .any(|used| used.has_extension(ID_CE_POLICY_CONSTRAINTS) || used.maps_any_policy())
            {
                return Err(Error::UnsupportedCriticalExtension);
            }
            issuers.push(&self.authorities[at]);
            (self.check_issuers)(&issuers).map_err(|flaw| {
                objection.set(Some(flaw));
                Error::UnknownIssuer
            })
        };
        let others: Vec<_> =
            self.candidates().into_iter().map(|certificate| certificate.der.clone()).collect();
        let (own, algorithms) = (EndEntityCert::try_from(&self.chain[0].der)?, signatures::ALGORITHMS.all);
        own.verify_for_usage(algorithms, self.anchors, &others, self.now, AnyPurpose, None, Some(&check))
            .map(drop)
    }

    fn with_certval(&self) -> Result<(), Flaw> {
        let (own, intermediates) = (&self.chain[0], self.intermediates());
        let mut flaw = self.unknown_issuer();
        for count in 0..=intermediates.len() {
            let (used, last) = (&intermediates[..count], intermediates[..count].last().unwrap_or(&own));
            for authority in self.authorities.iter().filter(|authority| last.names_as_issuer(authority)) {
                let validated = self.validate(used, authority).map_err(|error| own.flaw(self.reason(error)));
                match validated.and_then(|()| (self.check_issuers)(&[used, &[authority]].concat())) {
                    Ok(()) => return Ok(()),
                    Err(found) => flaw = found,
                }
            }
        }
        Err(flaw)
    }

    fn validate(&self, intermediates: &[&Certificate], authority: &Certificate) -> certval::Result<()> {
        let (own, issuers) = (&self.chain[0], || intermediates.iter().chain([&authority]));
        // certval checks no name of a certificate if it cannot decode one of them.
        let hides_names = intermediates.iter().chain([&own]).any(|used| used.has_undecodable_name);
        if issuers().any(|issuer| {
            may_miss_exclusion(issuer, own) || hides_names && issuer.has_extension(ID_CE_NAME_CONSTRAINTS)
        }) {
            return Err(certval::Error::PathValidation(PathValidationStatus::NameConstraintsViolation));
        }
        UNUSUAL_PATHS.fetch_add(1, Ordering::Relaxed);
        let mut environment = PkiEnvironment::new();
        environment.add_verify_signature_message_callback(Signatures);
        let mut settings = CertificationPathSettings::new();
        settings.set_time_of_interest(TimeOfInterest::from_unix_secs(self.now.as_secs())?);
        let anchor = PDVTrustAnchorChoice::try_from(&authority.der[..])?;
        if authority.has_extension(ID_CE_NAME_CONSTRAINTS) {
            settings.set_enforce_trust_anchor_constraints(true);
            settings = enforce_trust_anchor_constraints(&settings, &anchor)?;
        }
        let convert = |certificate: &&Certificate| PDVCertificate::try_from(&certificate.der[..]);
        let from_the_top = intermediates.iter().rev().map(convert).collect::<Result<_, _>>()?;
        let path = CertificationPath::new(anchor, from_the_top, convert(&&self.chain[0])?);
        // These are the steps of `validate_path_rfc5280` without `check_key_usage`, which requires the extension in each
        // intermediate authority. openssl leaves it out by default, and `check_issuers` observes it where it exists.
        let steps = [
            certval::verify_signatures,
            certval::check_validity,
            certval::check_basic_constraints,
            certval::check_names,
            certval::policy_graph::check_certificate_policies_graph,
            certval::check_extended_key_usage,
            certval::check_critical_extensions,
        ];
        let mut results = CertificationPathResults::new();
        results.set_processed_extensions([ID_CE_KEY_USAGE, ID_CE_CRL_DISTRIBUTION_POINTS].into());
        steps.iter().try_for_each(|step| step(&environment, &settings, &path, &mut results))
    }

    fn reason(&self, error: certval::Error) -> Reason {
        match error {
            certval::Error::PathValidation(PathValidationStatus::SignatureVerificationFailure) => {
                Reason::Signature(self.chain[0].issuer())
            }
            certval::Error::PathValidation(PathValidationStatus::NameConstraintsViolation) => {
                Reason::NameConstraint
            }
            other => Reason::Chain(other.to_string()),
        }
    }

    /// The sent certificates that can be on a path. webpki tries all their orders, and any caller can send hundreds.
    fn candidates(&self) -> Vec<&Certificate> {
        let (mut unused, mut used): (Vec<_>, _) = (self.chain[1..].iter().collect(), vec![&self.chain[0]]);
        while used.len() <= MOST_INTERMEDIATES
            && let Some(at) =
                unused.iter().position(|issuer| used.iter().any(|below| below.names_as_issuer(issuer)))
        {
            used.push(unused.remove(at));
        }
        used.split_off(1)
    }

    /// The certificates that the other end has sent, in the order in which they name each other as issuers.
    fn intermediates(&self) -> Vec<&Certificate> {
        let (mut unused, mut ordered): (Vec<_>, Vec<_>) = (self.chain[1..].iter().collect(), Vec::new());
        while ordered.len() < MOST_INTERMEDIATES {
            let last: &Certificate = ordered.last().copied().unwrap_or(&self.chain[0]);
            let Some(at) = unused.iter().position(|issuer| last.names_as_issuer(issuer)) else { break };
            ordered.push(unused.remove(at));
        }
        ordered
    }

    fn unknown_issuer(&self) -> Flaw {
        let last = self.intermediates().pop().unwrap_or(&self.chain[0]);
        last.flaw(Reason::UnknownIssuer(last.issuer()))
    }
}

/// Whether certval could admit a name that `issuer` excludes. It finds no name below an empty name or one with an outer
/// dot, and does not see that a wildcard of `own` stands for an excluded host. It excludes no subdomains of mail
/// addresses and URIs.
fn may_miss_exclusion(issuer: &Certificate, own: &Certificate) -> bool {
    let Some([_permitted, excluded]) = issuer.constrained_names() else {
        return issuer.has_extension(ID_CE_NAME_CONSTRAINTS);
    };
    excluded.iter().any(|name| match name {
        GeneralName::DnsName(name) => {
            name.as_str().split('.').any(str::is_empty) || hosts::is_valid_for(own, name.as_str())
        }
        GeneralName::Rfc822Name(_) | GeneralName::UniformResourceIdentifier(_) => own.has_name_like(name),
        _ => false,
    })
}

/// `Authorities` checks the purposes of the whole path, because webpki leaves out the trusted authority.
struct AnyPurpose;

impl ExtendedKeyUsageValidator for AnyPurpose {
    fn validate(&self, _: KeyPurposeIdIter<'_, '_>) -> Result<(), Error> {
        Ok(())
    }
}

/// Gives certval the algorithms that webpki has.
struct Signatures;

impl VerifySignatureMessage for Signatures {
    fn verify_signature_message(
        &self,
        _: &PkiEnvironment,
        message: &[u8],
        signature: &BitString,
        algorithm: &AlgorithmIdentifierOwned,
        key: &SubjectPublicKeyInfoOwned,
    ) -> certval::Result<()> {
        let (key, id) = (key.to_der()?.into(), signatures::id_of(algorithm)?);
        match signature.as_bytes() {
            Some(signature) if signatures::is_valid(&key, &id, message, signature) => Ok(()),
            _ => Err(certval::Error::PathValidation(PathValidationStatus::SignatureVerificationFailure)),
        }
    }
}
