//! The certificates that the cluster has issued to its users.
//!
//! A name does not identify a user, because a deleted user's name can return. A [`UserId`] does not either: it changes with
//! the password, and a restore can reassign it. So each certificate contains a random *login id*.
//!
//! Invariant (one user): a login id belongs to one user, from its first certificate until its deletion.

use std::collections::BTreeMap;

use kv_client::command::{AccessError, CertificateLogin, ROOT, UserId};

use super::Access;

impl Access {
    /// By user name.
    pub const fn certificates(&self) -> &BTreeMap<String, CertificateLogin> {
        &self.certificates
    }

    /// The user of a certificate with this common name. One from elsewhere has no `login_id`, and counts by name alone.
    pub fn certificate_user(&self, name: &str, login_id: Option<u128>) -> Option<UserId> {
        let (user, _) = self.find(name)?;
        let is_current = |id| self.certificates.get(name).is_some_and(|login| login.id == id);
        login_id.is_none_or(is_current).then_some(user)
    }

    /// Ignores the certificates of unknown users.
    pub fn set_certificates(&mut self, mut certificates: BTreeMap<String, CertificateLogin>) {
        certificates.retain(|name, _| self.find(name).is_some());
        self.certificates = certificates;
    }

    pub(super) fn certify(&mut self, name: &str, login: &CertificateLogin) -> Result<(), AccessError> {
        // Only deleting the user revokes its certificates, and `root` cannot be deleted.
        if name == ROOT {
            return Err(AccessError::Denied);
        }
        self.find(name).ok_or(AccessError::UserUnknown)?;
        let known = self.certificates.entry(name.to_owned()).or_insert_with(|| login.clone());
        known.authority.clone_from(&login.authority);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kv_client::command::{AccessChange, PasswordHash};

    use super::*;

    fn apply(access: &mut Access, change: &AccessChange<PasswordHash>) {
        access.change(access.revision + 1, &[7; 32], change).unwrap();
    }

    #[test]
    fn a_login_id_outlasts_a_password_and_a_ca_but_not_its_user() {
        let name = || "k8s".to_owned();
        let add = AccessChange::AddUser { name: name(), password: None };
        let certify = |id, ca: &str| AccessChange::Certify {
            name: name(),
            login: CertificateLogin::new(id, ca.into()),
        };
        let password = PasswordHash { iterations: 1, salt: [0; 16], hash: [0; 32] };
        let logs_in =
            |access: &Access| [Some(1), Some(2), None].map(|id| access.certificate_user("k8s", id).is_some());

        let mut access = Access::default();
        assert_eq!(access.change(1, &[7; 32], &certify(1, "old")), Err(AccessError::UserUnknown));
        apply(&mut access, &AccessChange::AddUser { name: ROOT.to_owned(), password: None });
        assert_eq!(access.certify(ROOT, &CertificateLogin::new(1, "old".into())), Err(AccessError::Denied));
        apply(&mut access, &add);
        apply(&mut access, &certify(1, "old"));
        apply(&mut access, &AccessChange::SetPassword { name: name(), password });
        apply(&mut access, &certify(2, "new"));
        assert_eq!(logs_in(&access), [true, false, true]);
        assert_eq!(access.certificates()["k8s"].authority, "new");

        let before = access.clone();
        apply(&mut access, &AccessChange::RemoveUser { name: name() });
        assert_eq!(logs_in(&access), [false, false, false]);
        apply(&mut access, &add);
        assert_eq!(logs_in(&access), [false, false, true]);
        apply(&mut access, &certify(2, "new"));
        assert_eq!(logs_in(&access), [false, true, true]);
        assert!(before.revoked_in(&access).contains(&"the old certificates of k8s".to_owned()));
    }
}
