//! Enables authentication in a new cluster that has an initial password for `root`.
//!
//! The steps are ordinary changes, so a new leader continues where another one stopped, and no format depends on them.
//!
//! Invariant (applied once): disabling authentication is at least the fourth change, after adding `root`, granting its
//! role and enabling. No step is taken from then on, and a restore keeps the count.

use kv_client::command::{AccessChange, PasswordHash, ROOT};

use super::Access;

/// The most changes that a cluster can have without ever having disabled authentication.
const MAX_CHANGES_BEFORE_DISABLING: u64 = 3;

impl Access {
    /// The rules in force until the steps are complete: a login is required, and waits as in a restored cluster.
    pub(super) fn locked() -> Self {
        Self { enabled: true, ..Self::default() }
    }

    /// Whether authentication was never enabled, and the remaining steps fit within the invariant.
    pub(super) fn awaits_initial_root(&self) -> bool {
        if self.enabled || self.revision > MAX_CHANGES_BEFORE_DISABLING {
            return false;
        }
        let steps_before_enabling = match self.users.values().find(|user| user.name == ROOT) {
            None => 2,
            Some(root) if root.password.is_none() => return false,
            Some(root) => u64::from(!root.roles.contains(ROOT)),
        };
        self.revision + steps_before_enabling <= MAX_CHANGES_BEFORE_DISABLING
    }

    /// The next step, if any. A `root` that exists keeps its password.
    pub(super) fn initial_step(&self, password: &PasswordHash) -> Option<AccessChange<PasswordHash>> {
        if !self.awaits_initial_root() {
            return None;
        }
        Some(match self.users.values().find(|user| user.name == ROOT) {
            None => AccessChange::AddUser { name: ROOT.to_owned(), password: Some(password.clone()) },
            Some(root) if root.roles.contains(ROOT) => AccessChange::Enable,
            Some(_) => AccessChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWORD: PasswordHash = PasswordHash { iterations: 1, salt: [0; 16], hash: [0; 32] };

    fn complete(access: &mut Access) -> usize {
        let mut steps = 0;
        while let Some(step) = access.initial_step(&PASSWORD) {
            access.change(access.revision + 1, &[7; 32], &step).unwrap();
            steps += 1;
        }
        steps
    }

    #[test]
    fn the_steps_end_with_authentication_and_never_undo_a_later_change() {
        // An etcd snapshot without users has revision 1.
        for revision in [0, 1] {
            let mut access = Access { revision, ..Access::default() };
            assert_eq!((complete(&mut access), access.is_enabled()), (3, true));
            for later in [AccessChange::Disable, AccessChange::RemoveUser { name: ROOT.to_owned() }] {
                access.change(9, &[7; 32], &later).unwrap();
                assert_eq!((complete(&mut access), access.is_enabled()), (0, false));
            }
        }
    }
}
