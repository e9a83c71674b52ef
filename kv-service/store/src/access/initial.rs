//! Makes a cluster match `initial-root-hash`: authentication is enabled, and `root` has a password.
//!
//! The setting is in a node's config file, but users are replicated. If applying an entry depended on that file, nodes
//! with different files would diverge. And the cluster may already have any users, for example after a restore.
//!
//! So the leader looks at the current users, and proposes the next missing step as an ordinary change: add `root`, set its
//! password, grant its role, enable authentication. A new leader thus continues where another one stopped.

use kv_client::command::{AccessChange, PasswordHash, ROOT};

use super::Access;

impl Access {
    /// The rules of a node with that setting while authentication is disabled: a login is required, and waits as in a
    /// restored cluster.
    pub(super) fn locked() -> Self {
        Self { enabled: true, ..Self::default() }
    }

    /// The next step, if any. A `root` that has a password keeps it.
    pub(super) fn initial_step(&self, password: &PasswordHash) -> Option<AccessChange<PasswordHash>> {
        let Some(root) = self.users.values().find(|user| user.name == ROOT) else {
            return Some(AccessChange::AddUser { name: ROOT.to_owned(), password: Some(password.clone()) });
        };
        if root.password.is_none() {
            return Some(AccessChange::SetPassword { name: ROOT.to_owned(), password: password.clone() });
        }
        if !root.roles.contains(ROOT) {
            return Some(AccessChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() });
        }
        (!self.enabled).then_some(AccessChange::Enable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FROM_FILE: PasswordHash = PasswordHash { iterations: 1, salt: [0; 16], hash: [0; 32] };
    const EXISTING: PasswordHash = PasswordHash { iterations: 2, ..FROM_FILE };

    fn apply(access: &mut Access, change: &AccessChange<PasswordHash>) {
        access.change(access.revision + 1, &[7; 32], change).unwrap();
    }

    #[test]
    fn the_steps_end_with_authentication_and_a_password_for_root_after_any_history() {
        let add = |password| AccessChange::AddUser { name: ROOT.to_owned(), password };
        let grant = || AccessChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() };
        let remove = AccessChange::RemoveUser { name: ROOT.to_owned() };
        for (history, expected) in [
            (vec![], FROM_FILE),
            (vec![add(Some(EXISTING)), remove], FROM_FILE),
            (vec![add(None)], FROM_FILE),
            (vec![add(None), grant(), AccessChange::Enable], FROM_FILE),
            (vec![add(Some(EXISTING))], EXISTING),
            (vec![add(Some(EXISTING)), grant(), AccessChange::Enable, AccessChange::Disable], EXISTING),
        ] {
            let mut access = Access::default();
            history.iter().for_each(|change| apply(&mut access, change));
            while let Some(step) = access.initial_step(&FROM_FILE) {
                apply(&mut access, &step);
            }
            let (root, password) = access.find(ROOT).unwrap();
            assert!(access.is_enabled() && access.rights(root).unwrap().everything().is_ok(), "{history:?}");
            assert_eq!(password, Some(&expected), "{history:?}");
        }
    }
}
