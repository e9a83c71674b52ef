//! Finds the logins and permissions that a point-in-time restore brings back.

use kv_client::command::{AccessChange, Command, Permission};
use raft_core::block::{EntryKind, EntryRef};

use super::{Access, Rights, User, covers};
use crate::Entry;

impl Access {
    /// Applies the entry if it changes users or roles. This follows a log without the cost of applying its other entries.
    pub fn replay(&mut self, entry: &EntryRef<'_>) {
        if entry.kind != EntryKind::Normal {
            return;
        }
        let Ok(Entry { envelope, command: Command::ChangeAccess { secret, change }, .. }) =
            Entry::parse(entry.payload)
        else {
            return;
        };
        let sets_own_password = matches!(&*change, AccessChange::SetPassword { name, .. } if self.name(envelope.user) == Some(name));
        if sets_own_password || self.rights(envelope.user).and_then(Rights::everything).is_ok() {
            // The log also holds the changes that have failed.
            _ = self.change(entry.id.index.0, &secret, &change);
        }
    }

    /// Names what these users and roles allow, but the `later` ones do not.
    pub fn revoked_in(&self, later: &Self) -> Vec<String> {
        let mut revoked = Vec::new();
        if later.enabled && !self.enabled {
            revoked.push("access without authentication".to_owned());
        }
        for User { name, password, roles } in self.users.values() {
            let Some(user) = later.users.values().find(|user| user.name == *name) else {
                revoked.push(format!("the deleted user {name}"));
                continue;
            };
            if password.is_some() && *password != user.password {
                revoked.push(format!("the old password of {name}"));
            }
            if self
                .certificates
                .get(name)
                .is_some_and(|old| later.certificate_user(name, Some(old.id)).is_none())
            {
                revoked.push(format!("the old certificates of {name}"));
            }
            revoked.extend(roles.difference(&user.roles).map(|role| format!("the role {role} of {name}")));
        }
        for (role, permissions) in &self.roles {
            match later.roles.get(role) {
                None => revoked.push(format!("the deleted role {role}")),
                Some(kept) if permissions.iter().all(|permission| is_included(permission, kept)) => {}
                Some(_) => revoked.push(format!("revoked permissions of the role {role}")),
            }
        }
        revoked
    }
}

fn is_included(wanted: &Permission, granted: &[Permission]) -> bool {
    let allows = |mode: fn(&Permission) -> bool| {
        let ranges = || granted.iter().filter(|permission| mode(permission)).map(Permission::keys);
        !mode(wanted) || covers(ranges, wanted.keys())
    };
    allows(|permission| permission.read) && allows(|permission| permission.write)
}
