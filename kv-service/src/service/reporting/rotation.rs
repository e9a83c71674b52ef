//! During a CA rotation, names the client certificates that its last step would cut off.

use std::collections::BTreeSet;

use kv_client::command::UserId;
use kv_client::internal::authority::Authority;
use kv_client::protocol::NodeStatus;

use super::roles::add_warning;
use crate::node::health::ProblemKind;
use crate::service::Service;

impl Service {
    /// Describes each certificate from the old CA: that of a user who has no newer one, or one that a client still uses.
    pub(super) fn old_certificates(&self) -> BTreeSet<String> {
        let access = self.access();
        let in_use = Vec::from_iter(self.parts.tls.iter().flat_map(|tls| tls.client_certificates()));
        let mut old = BTreeSet::new();
        if access.certificates().is_empty() && in_use.is_empty() {
            return old;
        }
        let Ok(Authority { name, predecessor: Some(predecessor), .. }) = self.parts.config.signer.load()
        else {
            return old;
        };
        let mut recorded = BTreeSet::new();
        for (user, login) in access.certificates() {
            let subject = format!("CN={user}");
            if login.authority != name {
                old.insert(format!("{subject:?} (not issued again)"));
            }
            recorded.insert(subject);
        }
        for certificate in in_use.iter().filter(|certificate| certificate.issuer == predecessor) {
            let subject = &certificate.subject;
            // A client that has its new certificate may have moved on to another node, so the record outweighs a past use.
            if certificate.is_connected {
                old.insert(format!("{subject:?} (connected)"));
            } else if !recorded.contains(subject) {
                old.insert(format!("{subject:?} (used in the last day)"));
            }
        }
        old
    }

    /// The names are those of all teams, so only a user with the role `root` gets the warning.
    pub(super) fn warn_of_old_certificates(
        &self,
        user: UserId,
        old: BTreeSet<String>,
        status: &mut NodeStatus,
    ) {
        let access = self.access();
        if old.is_empty() || !access.rights(user).is_ok_and(|rights| rights.everything().is_ok()) {
            return;
        }
        let text = format!(
            "the last step of the CA rotation would cut off these client certificates: {}. Replace each with kvctl user \
             add --cert and the new root.context, and restart its client",
            Vec::from_iter(old).join(", ")
        );
        add_warning(status, ProblemKind::Credentials.code(), &text, "security.md#rotate-the-ca");
    }
}
