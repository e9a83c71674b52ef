//! Verifies the local certificates as a peer or client would, to warn the operator before connections fail.

use rustls::pki_types::UnixTime;

use super::cert_error::Reason;
use super::verifier::Verifier;
use super::x509::Purpose;
use super::{Tls, TlsError};

impl Tls {
    /// Returns the reasons why an identically configured peer would reject this node's certificates. Checks this node
    /// in both roles: as the server at `address`, and as a client.
    pub fn flaws_as_node(&self, address: &str) -> Vec<TlsError> {
        let (current, now) = (self.current(), UnixTime::now());
        let roles = [
            (current.local_cert(), current.server_cas(&self.options), Some(self.server_name(address))),
            (current.dial_cert(), current.authorities(), None),
        ];
        let errors = roles.into_iter().filter_map(|(local, authorities, host)| {
            let (local, verifier) = (local?, Verifier::new(authorities, &self.options));
            let error = local.chain().and_then(|chain| verifier.check(chain, host, now)).err()?;
            Some(TlsError::invalid_certificate(&local.path, &error))
        });
        errors.collect()
    }

    /// Returns why clients would reject the local certificate. Ignores an unknown issuer and a host mismatch, because
    /// clients may trust a different CA and dial any host.
    pub fn flaw_as_server(&self) -> Option<TlsError> {
        let current = self.current();
        let (local, authorities) = (current.local_cert()?, current.authorities().unwrap_or_default());
        let error = local
            .chain()
            .and_then(|chain| authorities.verify(chain, Purpose::Server, UnixTime::now()))
            .err()?;
        let is_from_other_ca = matches!(error.reason, Reason::UnknownIssuer(_) | Reason::Signature(_));
        (!is_from_other_ca).then(|| TlsError::invalid_certificate(&local.path, &error))
    }

    /// Returns an error for each certificate in the CA file that cannot act as an issuer.
    pub fn flaws_of_authorities(&self) -> Vec<TlsError> {
        let Some((authorities, path)) = self.current().authorities().zip(self.options.authority.as_ref())
        else {
            return Vec::new();
        };
        authorities
            .problems(UnixTime::now())
            .map(|error| TlsError::invalid_certificate(super::pem::name(path), &error))
            .collect()
    }
}
