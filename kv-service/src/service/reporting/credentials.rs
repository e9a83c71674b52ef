//! Warns about certificates and logins that will lock someone out, or let everyone in.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use humantime::format_rfc3339_seconds;
use raft_net::tls::{Expiry, RefusedFile};

use crate::limits::guards::{CERTIFICATE_WARNING_TIME, MAX_NAMED_CLIENT_CERTIFICATES};
use crate::node::health::{Problem, ProblemKind};
use crate::service::Service;

impl Service {
    pub(super) fn credential_problems(&self) -> Vec<Problem> {
        let mut warnings = self.expiring_certificates();
        // Deduplicate, because the client and peer ports can use the same TLS files.
        warnings.extend(self.parts.tls.iter().flat_map(|tls| tls.risks()).collect::<BTreeSet<_>>());
        warnings.extend(self.refused_files().into_iter().map(|RefusedFile { reason, .. }| {
            format!("{reason}. The node still uses the earlier contents, but a restart would not: correct the file")
        }));
        warnings.extend(self.expiring_clients().into_iter().map(|(subject, at)| {
            format!(
                "the client certificate {subject:?} {}, after which its client cannot connect: renew it. This \
                 warning ends when the client connects with a new certificate",
                describe_expiry(at)
            )
        }));
        warnings.extend(self.locked_out_root());
        warnings.iter().map(|text| ProblemKind::Credentials.with_message(text)).collect()
    }

    fn locked_out_root(&self) -> Option<String> {
        let text = "no client can log in as root at this node: no user with the root role has a password, and certificate \
            authentication is off. Start the node with TLS, --client-ca and --client-cert-users (etcd's \
            --trusted-ca-file and --client-cert-auth), and use a certificate with the common name root";
        let access = self.access();
        // A node that awaits the secret may not have its users yet.
        let is_locked_out = !self.parts.config.has_certificate_users
            && !access.awaits_secret()
            && access.needs_root_certificate()
            && self.parts.config.signer.load().is_err();
        is_locked_out.then(|| text.to_owned())
    }

    pub(super) fn refused_files(&self) -> BTreeSet<RefusedFile> {
        self.parts.tls.iter().flat_map(|tls| tls.refused_files()).collect()
    }

    /// The subjects of the client certificates in use that expire first, if they are near their end.
    pub(super) fn expiring_clients(&self) -> Vec<(String, SystemTime)> {
        let horizon = SystemTime::now() + CERTIFICATE_WARNING_TIME;
        let all = BTreeMap::from_iter(self.parts.tls.iter().flat_map(|tls| tls.client_expiries()));
        let mut soon = Vec::from_iter(all.into_iter().filter(|(_, at)| *at < horizon));
        soon.sort_by_key(|(_, at)| *at);
        soon.truncate(MAX_NAMED_CLIENT_CERTIFICATES);
        soon
    }

    /// The expiry times of all TLS certificates in use.
    pub(in crate::service) fn certificates(&self) -> Vec<Expiry> {
        let mut all = Vec::new();
        for expiry in self.parts.tls.iter().flat_map(|tls| tls.expiries()) {
            if !all.contains(&expiry) {
                all.push(expiry);
            }
        }
        all
    }

    fn expiring_certificates(&self) -> Vec<String> {
        let now = SystemTime::now();
        let describe = |Expiry { path, subject, at, .. }| {
            format!(
                "the certificate {subject:?} in {} {}. New connections that depend on an expired \
                 certificate fail, so renew it and replace the file. No restart is needed",
                path.display(),
                describe_expiry(at)
            )
        };
        let soon =
            self.certificates().into_iter().filter(|expiry| expiry.at < now + CERTIFICATE_WARNING_TIME);
        soon.map(describe).collect()
    }
}

fn describe_expiry(at: SystemTime) -> String {
    let verb = if at < SystemTime::now() { "has expired" } else { "expires" };
    format!("{verb} at {}", format_rfc3339_seconds(at))
}
