//! Validates the name constraints and policies of a certification path whose signatures `search` has verified.
//! `[RFC 5280 §6]`
//!
//! The webpki crate validates most paths, but supports only the kinds of certificate that public web sites use. The
//! others are *unusual*. With the feature `tls-fallback`, the `fallback` module validates them. Without it, the
//! `unconstrained` module accepts those that have no constraints to validate (ADR 0032).

use std::sync::atomic::{AtomicU64, Ordering};

use rustls::pki_types::UnixTime;
use webpki::{EndEntityCert, Error, ExtendedKeyUsageValidator, KeyPurposeIdIter, VerifiedPath};
use x509_cert::der::oid::db::rfc5280::ID_CE_POLICY_CONSTRAINTS;

use super::cert_error::{CertError, Reason};
use super::search::SignedPath;
use super::signatures;
use super::x509::Certificate;

pub(super) static UNUSUAL_PATHS: AtomicU64 = AtomicU64::new(0);

/// The number of certification paths that this process has passed to certval, the fallback validator for certificates
/// that webpki does not support. Always 0 without the feature `tls-fallback`.
pub fn unusual_paths() -> u64 {
    UNUSUAL_PATHS.load(Ordering::Relaxed)
}

impl<'a> SignedPath<'a> {
    pub(super) fn validate(&self, now: UnixTime) -> Result<(), CertError> {
        // webpki ignores non-critical policy extensions, so paths that use them are unusual too.
        let has_policy_rules = self
            .presented()
            .any(|cert| cert.has_extension(ID_CE_POLICY_CONSTRAINTS) || cert.maps_any_policy());
        let validated = match self.validate_with_webpki(now) {
            Ok(()) if has_policy_rules => self.validate_unusual(now),
            Ok(()) => Ok(()),
            Err(
                Error::CaUsedAsEndEntity
                | Error::UnsupportedCertVersion
                | Error::UnsupportedCriticalExtension
                // A wildcard such as `*.etcd` below a CA with name constraints.
                | Error::MalformedDnsIdentifier,
            ) => self.validate_unusual(now),
            Err(Error::NameConstraintViolation) => Err(Reason::NameConstraint),
            Err(error) => Err(Reason::Chain(error.to_string())),
        };
        validated.map_err(|reason| self.leaf.error(reason))
    }

    fn validate_unusual(&self, now: UnixTime) -> Result<(), Reason> {
        cfg_select! {
            feature = "tls-fallback" => self.validate_with_certval(now),
            _ => {
                _ = now;
                self.require_no_constraints()
            }
        }
    }

    /// The intermediates from the leaf upwards, then the trusted CA.
    pub(super) fn issuers(&self) -> impl Iterator<Item = &'a Certificate> {
        self.intermediates.iter().copied().chain([self.ca])
    }

    /// The certificates that the other end presented: the intermediates and the leaf.
    pub(super) fn presented(&self) -> impl Iterator<Item = &'a Certificate> {
        self.intermediates.iter().copied().chain([self.leaf])
    }

    fn validate_with_webpki(&self, now: UnixTime) -> Result<(), Error> {
        let anchors = [webpki::anchor_from_trusted_cert(&self.ca.der)?];
        let intermediates: Vec<_> =
            self.intermediates.iter().map(|certificate| certificate.der.clone()).collect();
        // Pin webpki to this path. It could otherwise build a different one that `TrustStore` has not checked.
        let require_this_path = |path: &VerifiedPath<'_>| {
            let is_same =
                path.intermediate_certificates().map(webpki::Cert::der).eq(intermediates.iter().cloned());
            if is_same { Ok(()) } else { Err(Error::UnknownIssuer) }
        };
        let leaf = EndEntityCert::try_from(&self.leaf.der)?;
        let algorithms = signatures::ALGORITHMS.all;
        leaf.verify_for_usage(
            algorithms,
            &anchors,
            &intermediates,
            now,
            AnyPurpose,
            None,
            Some(&require_this_path),
        )
        .map(drop)
    }
}

/// Disables webpki's extended key usage check, which skips the trusted CA. `TrustStore` checks the whole path instead.
struct AnyPurpose;

impl ExtendedKeyUsageValidator for AnyPurpose {
    fn validate(&self, _: KeyPurposeIdIter<'_, '_>) -> Result<(), Error> {
        Ok(())
    }
}
