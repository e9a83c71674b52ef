//! Warns about TLS files that are valid, but grant more access than the operator may expect.

use std::time::SystemTime;

use super::Tls;
use super::loaded::LocalCert;

impl Tls {
    /// Returns warnings for an outdated CRL and for local certificates that can act as CAs. Each names the file and the
    /// fix.
    pub fn risks(&self) -> Vec<String> {
        let current = self.current();
        let local_certs = [current.local_cert(), current.dial_cert()];
        let mut risks: Vec<_> = local_certs.into_iter().flatten().filter_map(ca_capability_warning).collect();
        let next_update = current.revoked().and_then(|revoked| revoked.next_update);
        if let Some((due, path)) = next_update.zip(self.options.revocations.as_ref())
            && SystemTime::from(due) < SystemTime::now()
        {
            risks.push(format!(
                "{}: the CRL is outdated (an update was due at {due}), so recently revoked certificates are still accepted: \
                 replace the file with the latest CRL. No restart is needed",
                super::pem::name(path).display()
            ));
        }
        risks
    }
}

/// Warns if `cert` can issue certificates. Self-signed certificates are exempt: they act as CAs only if added to a CA
/// file.
fn ca_capability_warning(cert: &LocalCert) -> Option<String> {
    let leaf = cert.chain().ok()?.first()?;
    let is_issuer = leaf.is_ca() && leaf.allows_cert_signing() && !leaf.names_as_issuer(leaf);
    is_issuer.then(|| {
        format!(
            "{}: the certificate {:?} has CA:TRUE, so its key can sign certificates with any name, including the root user's: \
             reissue it with basicConstraints=CA:FALSE",
            cert.path.display(),
            leaf.subject()
        )
    })
}
