//! Finds files that work, and admit more callers than the operator may expect.

use std::time::SystemTime;

use super::Tls;
use super::loaded::LocalCert;

impl Tls {
    /// Describes an outdated revocation list, and each local certificate whose key can sign others. Each text names the
    /// file and the remedy.
    #[doc(hidden)]
    pub fn risks(&self) -> Vec<String> {
        let current = self.current();
        let owns = [current.own(), current.dialling()];
        let mut risks: Vec<_> = owns.into_iter().flatten().filter_map(signs_others).collect();
        let next_update = current.revoked().and_then(|revoked| revoked.next_update);
        if let Some((due, path)) = next_update.zip(self.options.revocations.as_ref())
            && SystemTime::from(due) < SystemTime::now()
        {
            risks.push(format!(
                "{}: the revocation list is outdated since {due}, so certificates that were revoked later get in: \
                 replace the file with the newest list. The node needs no restart",
                path.display()
            ));
        }
        risks
    }
}

/// A self-signed certificate is an authority only where an operator has listed it as one.
fn signs_others(own: &LocalCert) -> Option<String> {
    let first = own.chain().ok()?.first()?;
    let is_issuer = first.is_authority() && first.has_key_usage_of_issuer() && !first.names_as_issuer(first);
    is_issuer.then(|| {
        format!(
            "{}: the certificate {:?} has CA:TRUE, so its key can sign certificates with any name, including root: \
             reissue it with basicConstraints=CA:FALSE",
            own.path.display(),
            first.subject()
        )
    })
}
