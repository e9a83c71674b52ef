//! Builds certification paths: chains of valid signatures from a trusted CA to the other end's (leaf) certificate.
//!
//! The search runs from the CAs downwards, so every signature check uses a key that a CA has certified. An attacker
//! therefore cannot waste CPU time by supplying a key that makes the check slow.

use std::cmp::Reverse;
use std::ptr;

use super::signatures;
use super::x509::Certificate;

/// The maximum number of intermediates in a path, as in webpki.
const MAX_INTERMEDIATES: usize = 6;

/// The maximum number of signature checks per search, as in Go and webpki.
const MAX_CHECKS: usize = 100;

/// A path from a leaf certificate to a trusted CA, with all signatures verified.
pub(super) struct SignedPath<'a> {
    pub(super) leaf: &'a Certificate,
    pub(super) intermediates: Vec<&'a Certificate>,
    pub(super) ca: &'a Certificate,
}

/// An iterator over signed paths. Tries the latest-expiring certificates first, so renewals are found early.
pub(super) struct Search<'a> {
    leaf: &'a Certificate,
    /// The received certificates that could be intermediates.
    candidates: Vec<&'a Certificate>,
    /// Partial paths, each from a CA downwards. Only the last signature of each is still unverified.
    pending: Vec<Vec<&'a Certificate>>,
    checks: usize,
}

impl<'a> Search<'a> {
    /// `chain` is the leaf certificate, followed by the other received certificates in any order.
    pub(super) fn new(chain: &'a [Certificate], authorities: &'a [Certificate]) -> Self {
        let mut search =
            Self { leaf: &chain[0], candidates: candidates(chain), pending: Vec::new(), checks: 0 };
        for ca in latest_first(authorities.iter().collect()).into_iter().rev() {
            search.extend_below(&[ca]);
        }
        search
    }

    /// Whether the search hit its limit before trying all paths.
    pub(super) fn hit_limit(&self) -> bool {
        self.checks == MAX_CHECKS && !self.pending.is_empty()
    }

    /// Follows issuer names upwards from the leaf without verifying anything, to explain why no path exists.
    pub(super) fn named_issuers(&self) -> Vec<&'a Certificate> {
        let mut unused = self.candidates.clone();
        let mut issuers = Vec::new();
        let mut last = self.leaf;
        while issuers.len() < MAX_INTERMEDIATES
            && let Some(at) = unused.iter().position(|issuer| last.names_as_issuer(issuer))
        {
            last = unused.remove(at);
            issuers.push(last);
        }
        issuers
    }

    fn extend_below(&mut self, path: &[&'a Certificate]) {
        let issuer = path[path.len() - 1];
        if path.len() <= MAX_INTERMEDIATES {
            for &child in self.candidates.iter().rev().filter(|child| child.names_as_issuer(issuer)) {
                if !path.iter().any(|ancestor| ancestor.has_subject_and_key_of(child)) {
                    self.pending.push([path, &[child]].concat());
                }
            }
        }
        if self.leaf.names_as_issuer(issuer) {
            self.pending.push([path, &[self.leaf]].concat());
        }
    }
}

impl<'a> Iterator for Search<'a> {
    type Item = SignedPath<'a>;

    fn next(&mut self) -> Option<SignedPath<'a>> {
        while self.checks < MAX_CHECKS {
            let path = self.pending.pop()?;
            let last = path.len() - 1;
            self.checks += 1;
            if !signatures::has_signed(path[last - 1], path[last]) {
                continue;
            }
            if ptr::eq(path[last], self.leaf) {
                let intermediates = path[1..last].iter().rev().copied().collect();
                return Some(SignedPath { leaf: self.leaf, intermediates, ca: path[0] });
            }
            self.extend_below(&path);
        }
        None
    }
}

/// Returns the received certificates that can be reached from the leaf by following issuer names. Ignoring the others
/// saves signature checks on large bundles.
fn candidates(chain: &[Certificate]) -> Vec<&Certificate> {
    let mut unused: Vec<_> = chain[1..].iter().collect();
    let mut level = vec![&chain[0]];
    let mut reachable = Vec::new();
    for _ in 0..MAX_INTERMEDIATES {
        level =
            unused.extract_if(.., |issuer| level.iter().any(|child| child.names_as_issuer(issuer))).collect();
        reachable.extend(&level);
    }
    latest_first(reachable)
}

fn latest_first(mut certificates: Vec<&Certificate>) -> Vec<&Certificate> {
    certificates.sort_by_cached_key(|certificate| Reverse(certificate.not_after()));
    certificates
}
