//! Decides on the certification paths that webpki does not support, in a build without the feature `tls-fallback`.
//!
//! The common case is a leaf with `CA:TRUE`, which `openssl req -x509` creates by default. By the time that a path gets
//! here, `search` has verified its signatures and issuer names. `TrustStore` has checked each certificate's validity
//! period, usages, CA flag, path length and critical extensions. Only name constraints and policy rules remain, so a
//! path that has neither is valid, and any other path is rejected. `[RFC 5280 §6.1]`

use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::der::oid::db::rfc5280;

use super::cert_error::Reason;
use super::search::SignedPath;

/// The extensions that only a validator can enforce. A list of policies restricts nothing without one of them.
const CONSTRAINTS: [ObjectIdentifier; 4] = [
    rfc5280::ID_CE_NAME_CONSTRAINTS,
    rfc5280::ID_CE_POLICY_CONSTRAINTS,
    rfc5280::ID_CE_POLICY_MAPPINGS,
    rfc5280::ID_CE_INHIBIT_ANY_POLICY,
];

impl SignedPath<'_> {
    pub(super) fn require_no_constraints(&self) -> Result<(), Reason> {
        let mut certificates = self.presented().chain([self.ca]);
        let is_constrained = certificates.any(|cert| CONSTRAINTS.iter().any(|id| cert.has_extension(*id)));
        if is_constrained { Err(Reason::NeedsFallback) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use rcgen::{BasicConstraints, CertificateParams, CustomExtension, IsCa, KeyPair};

    use super::*;
    use crate::tls::x509::Certificate;

    fn certificate(extension: Option<u64>) -> Certificate {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let empty = |arc| CustomExtension::from_oid_content(&[2, 5, 29, arc], b"\x30\0".to_vec());
        params.custom_extensions.extend(extension.map(empty));
        Certificate::parse(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der()).unwrap()
    }

    fn check([leaf, intermediate, ca]: [&Certificate; 3]) -> Result<(), Reason> {
        SignedPath { leaf, intermediates: vec![intermediate], ca }.require_no_constraints()
    }

    #[test]
    fn a_leaf_with_the_ca_flag_or_a_policy_is_accepted() {
        const POLICIES: u64 = 32;
        let plain = certificate(None);
        check([&plain; 3]).unwrap();
        check([&certificate(Some(POLICIES)), &plain, &plain]).unwrap();
    }

    #[test]
    fn a_constraint_anywhere_on_the_path_is_rejected() {
        let plain = certificate(None);
        // Name constraints, policy mappings, policy constraints and inhibitAnyPolicy.
        for arc in [30, 33, 36, 54] {
            let constrained = certificate(Some(arc));
            for position in 0..3 {
                let mut path = [&plain; 3];
                path[position] = &constrained;
                assert_matches!(check(path), Err(Reason::NeedsFallback), "2.5.29.{arc} at {position}");
            }
        }
    }
}
