//! Looks up users and roles by name, for the etcd API and for etcd-format snapshots.

use std::collections::BTreeSet;

use kv_client::command::{PasswordHash, Permission, UserId};

use super::Access;
use crate::bcrypt;

impl Access {
    /// The auth revision as etcd reports it. etcd counts from 1, whereas the store counts from 0.
    pub const fn etcd_revision(&self) -> u64 {
        self.revision + 1
    }

    /// Names a user in the log. A real name is quoted and escaped, so it cannot pass for anything else.
    pub fn describe(&self, user: UserId) -> String {
        match (self.name(user), user) {
            (Some(name), _) => format!("{name:?}"),
            (None, UserId::CLUSTER) => "(cluster)".to_owned(),
            (None, UserId::NONE) => "(anonymous)".to_owned(),
            (None, _) => "(logged-out)".to_owned(),
        }
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = (UserId, &str)> {
        self.users.iter().map(|(id, user)| (*id, &*user.name))
    }

    /// Returns `None` if there is no such user.
    pub fn roles_of(&self, user: &str) -> Option<&BTreeSet<String>> {
        self.users.values().find(|known| known.name == user).map(|known| &known.roles)
    }

    /// Returns `None` if there is no such role.
    pub fn permissions_of(&self, role: &str) -> Option<&[Permission]> {
        self.roles.get(role).map(Vec::as_slice)
    }

    /// Each user's name, password hash and roles, sorted by name.
    pub fn users_by_name(&self) -> Vec<(&str, Option<&PasswordHash>, &BTreeSet<String>)> {
        let mut users: Vec<_> =
            self.users.values().map(|user| (&*user.name, user.password.as_ref(), &user.roles)).collect();
        users.sort_unstable_by_key(|(name, ..)| *name);
        users
    }

    pub fn roles_by_name(&self) -> impl Iterator<Item = (&str, &[Permission])> {
        self.roles.iter().map(|(name, permissions)| (&**name, &**permissions))
    }

    /// The users whose passwords etcd could not verify, because they are not hashed with bcrypt.
    pub fn users_without_bcrypt(&self) -> Vec<&str> {
        let users = self.users_by_name().into_iter();
        let incompatible =
            users.filter(|(_, password, _)| password.is_some_and(|hash| !bcrypt::is_bcrypt(hash)));
        incompatible.map(|(name, ..)| name).collect()
    }
}
