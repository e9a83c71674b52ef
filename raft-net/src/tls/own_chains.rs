//! Verifies the local certificates as a peer or client would, to warn the operator before connections fail.

use rustls::pki_types::UnixTime;

use super::flaw::Reason;
use super::verifier::Verifier;
use super::x509::Purpose;
use super::{Tls, TlsError};

impl Tls {
    /// Returns the reasons why an identically configured peer would reject this node's certificates, both as a server at
    /// `address` and as a client.
    pub fn flaws_as_node(&self, address: &str) -> Vec<TlsError> {
        let (current, now) = (self.current(), UnixTime::now());
        let roles = [
            (current.own(), current.of_servers(&self.options), Some(self.server_name(address))),
            (current.dialling(), current.authorities(), None),
        ];
        let flaws = roles.into_iter().filter_map(|(own, authorities, host)| {
            let (own, verifier) = (own?, Verifier::new(authorities, &self.options));
            let flaw = own.chain().and_then(|chain| verifier.check(chain, host, now)).err()?;
            Some(TlsError::flawed(&own.path, &flaw))
        });
        flaws.collect()
    }

    /// Returns why clients would reject the local certificate. Ignores an unknown issuer and a host mismatch, because
    /// clients may trust a different CA and dial any host.
    pub fn flaw_as_server(&self) -> Option<TlsError> {
        let current = self.current();
        let (own, authorities) = (current.own()?, current.authorities().unwrap_or_default());
        let flaw = own
            .chain()
            .and_then(|chain| authorities.verify(chain, Purpose::Server, UnixTime::now()))
            .err()?;
        let is_foreign = matches!(flaw.reason, Reason::UnknownIssuer(_) | Reason::Signature(_));
        (!is_foreign).then(|| TlsError::flawed(&own.path, &flaw))
    }

    /// Returns an error for each certificate in the CA file that cannot act as an issuer.
    pub fn flaws_of_authorities(&self) -> Vec<TlsError> {
        let Some((authorities, path)) = self.current().authorities().zip(self.options.authority.as_ref())
        else {
            return Vec::new();
        };
        authorities.flaws(UnixTime::now()).map(|flaw| TlsError::flawed(path, &flaw)).collect()
    }
}
