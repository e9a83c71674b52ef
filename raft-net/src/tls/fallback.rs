//! Validates the certification paths that webpki does not support, with the certval crate (ADR 0032).
//!
//! Invariant (no stranger reaches certval): certval only sees a [`SignedPath`], which chains to a trusted CA. certval
//! cannot check the signatures itself, because it reads copies of the certificates in which the `oids` module has
//! replaced unusual OIDs.

use std::sync::atomic::Ordering;

use certval::{
    CertificationPath, CertificationPathResults, CertificationPathSettings, PDVCertificate,
    PDVTrustAnchorChoice, PathValidationStatus, PkiEnvironment, TimeOfInterest,
    enforce_trust_anchor_constraints,
};
use rustls::pki_types::UnixTime;
use tracing::dispatcher::{Dispatch, with_default};
use x509_cert::der::oid::db::rfc5280::{
    ID_CE_CRL_DISTRIBUTION_POINTS, ID_CE_KEY_USAGE, ID_CE_NAME_CONSTRAINTS, ID_CE_SUBJECT_ALT_NAME,
};
use x509_cert::ext::pkix::name::GeneralName;

use super::cert_error::Reason;
use super::hosts;
use super::paths::UNUSUAL_PATHS;
use super::search::SignedPath;
use super::x509::Certificate;

impl SignedPath<'_> {
    pub(super) fn validate_with_certval(&self, now: UnixTime) -> Result<(), Reason> {
        if self.issuers().any(|issuer| self.may_miss_constraint(issuer)) {
            return Err(Reason::NameConstraint);
        }
        UNUSUAL_PATHS.fetch_add(1, Ordering::Relaxed);
        // Silence certval: it logs every failure, which would let a client flood the log.
        with_default(&Dispatch::none(), || self.run_certval(now)).map_err(|error| match error {
            certval::Error::PathValidation(PathValidationStatus::NameConstraintsViolation) => {
                Reason::NameConstraint
            }
            other => Reason::Chain(other.to_string()),
        })
    }

    /// Runs the steps of certval's `validate_path_rfc5280`, except the signature and key usage checks. `TrustStore`
    /// checks key usage instead, because certval would require the `keyUsage` extension in each intermediate CA, and
    /// openssl omits it by default.
    fn run_certval(&self, now: UnixTime) -> certval::Result<()> {
        let environment = PkiEnvironment::new();
        let mut settings = CertificationPathSettings::new();
        settings.set_time_of_interest(TimeOfInterest::from_unix_secs(now.as_secs())?);
        let anchor = PDVTrustAnchorChoice::try_from(&self.ca.decodable.der[..])?;
        if self.name_constraints_apply() && self.ca.has_extension(ID_CE_NAME_CONSTRAINTS) {
            settings.set_enforce_trust_anchor_constraints(true);
            settings = enforce_trust_anchor_constraints(&settings, &anchor)?;
        }
        let convert = |certificate: &Certificate| PDVCertificate::try_from(&certificate.decodable.der[..]);
        let top_down = self.intermediates.iter().rev().copied().map(convert).collect::<Result<_, _>>()?;
        let path = CertificationPath::new(anchor, top_down, convert(self.leaf)?);
        let mut results = CertificationPathResults::new();
        results.set_processed_extensions([ID_CE_KEY_USAGE, ID_CE_CRL_DISTRIBUTION_POINTS].into());
        if self.name_constraints_apply() {
            certval::check_names(&environment, &settings, &path, &mut results)?;
        } else {
            let mut processed = results.get_processed_extensions();
            processed.insert(ID_CE_NAME_CONSTRAINTS);
            results.set_processed_extensions(processed);
        }
        let steps = [
            certval::check_validity,
            certval::check_basic_constraints,
            certval::policy_graph::check_certificate_policies_graph,
            certval::check_extended_key_usage,
            certval::check_critical_extensions,
        ];
        steps.iter().try_for_each(|step| step(&environment, &settings, &path, &mut results))
    }

    /// etcd checks name constraints only against subject alternative names (SANs). The constraints are therefore
    /// skipped for an X.509 v1 leaf, which cannot have SANs, unless an intermediate has a SAN.
    fn name_constraints_apply(&self) -> bool {
        self.leaf.is_version_3() || self.presented().any(|cert| cert.has_extension(ID_CE_SUBJECT_ALT_NAME))
    }

    /// Whether certval could admit a name that `issuer` forbids.
    fn may_miss_constraint(&self, issuer: &Certificate) -> bool {
        let Some([_permitted, excluded]) = issuer.constrained_names() else {
            return issuer.has_extension(ID_CE_NAME_CONSTRAINTS);
        };
        // certval skips all of a certificate's names if any of them is undecodable.
        let hides_names = self.presented().any(|cert| cert.has_undecodable_name);
        self.name_constraints_apply()
            && (hides_names || excluded.iter().any(|name| may_miss_exclusion(name, self.leaf)))
    }
}

/// Whether certval might fail to enforce the excluded name `excluded`. certval mishandles these cases:
/// * The excluded DNS name is empty, or starts or ends with a dot.
/// * A wildcard in `leaf` matches the excluded host.
/// * An email address or URI is in a subdomain of the excluded name.
fn may_miss_exclusion(excluded: &GeneralName, leaf: &Certificate) -> bool {
    match excluded {
        GeneralName::DnsName(name) => {
            name.as_str().split('.').any(str::is_empty) || hosts::is_valid_for(leaf, name.as_str())
        }
        GeneralName::Rfc822Name(_) | GeneralName::UniformResourceIdentifier(_) => {
            leaf.has_name_of_same_kind(excluded)
        }
        _ => false,
    }
}
