//! Loads users and roles into a restored cluster.
//!
//! A restored cluster starts without a secret for signing tokens. The restore cannot pick a random secret, because all
//! members must restore identical state. Nor can it derive the secret from the backup, because anyone who has the file
//! could then forge tokens. The first leader therefore proposes a secret with `AccessChange::Enable`.

use kv_client::command::{PasswordHash, Permission, UserId};

use super::{Access, User};

impl Access {
    /// Whether authentication is enabled but there is no token-signing secret yet.
    pub const fn awaits_secret(&self) -> bool {
        self.enabled && self.secret.is_none()
    }

    pub(crate) const fn remove_secret(&mut self) {
        self.secret = None;
    }

    pub fn user_count(&self) -> usize {
        self.users.len()
    }

    pub fn passwords(&self) -> impl Iterator<Item = &PasswordHash> {
        self.users.values().filter_map(|user| user.password.as_ref())
    }

    /// Adds a user imported from etcd. Ids start at 1.
    pub fn load_user(&mut self, name: &str, password: Option<PasswordHash>, roles: Vec<String>) {
        let user = User { name: name.to_owned(), password, roles: roles.into_iter().collect() };
        self.users.insert(UserId(self.users.len() as u64 + 1), user);
    }

    /// Adds a role imported from etcd, merging permissions for the same range.
    pub fn load_role(&mut self, name: &str, mut permissions: Vec<Permission>) {
        permissions.sort_by(|left, right| (&left.start, &left.end).cmp(&(&right.start, &right.end)));
        permissions.dedup_by(|later, kept| {
            let is_same = later.keys() == kept.keys();
            kept.read |= is_same && later.read;
            kept.write |= is_same && later.write;
            is_same
        });
        self.roles.insert(name.to_owned(), permissions);
    }

    /// Completes an import. If authentication is enabled, the auth revision starts at `revision - 1`, because the first
    /// leader increments it when it sets the secret.
    pub fn finish_loading(&mut self, enabled: bool, revision: u64) {
        self.enabled = enabled;
        // Use at least revision 1 if anything was loaded, because snapshots omit users and roles while the auth revision is 0.
        let min_revision = u64::from(*self != Self::default());
        self.revision = revision.saturating_sub(enabled.into()).max(min_revision);
    }
}
