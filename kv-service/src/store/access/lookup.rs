//! What the etcd API needs to know about single users and roles.

use std::collections::BTreeSet;

use kv_client::command::Permission;

use super::Access;

impl Access {
    /// etcd counts the revisions of users and roles from 1, and the store counts them from 0.
    pub(crate) const fn etcd_revision(&self) -> u64 {
        self.revision + 1
    }

    /// Returns `None` if there is no such user.
    pub(crate) fn roles_of(&self, user: &str) -> Option<&BTreeSet<String>> {
        self.users.values().find(|known| known.name == user).map(|known| &known.roles)
    }

    /// Returns `None` if there is no such role.
    pub(crate) fn permissions_of(&self, role: &str) -> Option<&[Permission]> {
        self.roles.get(role).map(Vec::as_slice)
    }
}
