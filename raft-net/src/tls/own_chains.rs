//! Verifies the local certificates as other programs do, so that an operator learns of a flaw before a connection fails.

use rustls::pki_types::UnixTime;

use super::flaw::Reason;
use super::verifier::Verifier;
use super::x509::Purpose;
use super::{Tls, TlsError};

impl Tls {
    /// Returns why a node with the same options would refuse this one, when it dials `address` or accepts its call.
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

    /// Returns why clients would refuse the local certificate. They can trust another authority than this end does, and
    /// can dial any host. So neither an unknown issuer nor a missing host is a flaw.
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

    /// Returns the certificates in the file of authorities that admit no certificate that they have signed.
    pub fn flaws_of_authorities(&self) -> Vec<TlsError> {
        let Some((authorities, path)) = self.current().authorities().zip(self.options.authority.as_ref())
        else {
            return Vec::new();
        };
        authorities.flaws(UnixTime::now()).map(|flaw| TlsError::flawed(path, &flaw)).collect()
    }
}
