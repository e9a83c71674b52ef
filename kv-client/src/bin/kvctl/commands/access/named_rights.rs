//! Checks that `kvctl user add` leaves a user with no rights beyond those that the command names.
//!
//! The command removes none, because somebody may have granted them on purpose, and an application may depend on them.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow, ensure};
use kv_client::command::{AccessList, Permission, prefix_end};
use kv_client::internal::escape::{shell_bytes, shell_word};

use super::roles::{format_key_range, format_rights};
use crate::exit::with_hints;
use crate::options::Global;

/// The rights that a command names.
pub(super) struct NamedRights<'a> {
    pub(super) user: &'a str,
    pub(super) roles: &'a [String],
    /// For the user's *own role*, which has its name.
    pub(super) permissions: &'a [Permission],
}

impl NamedRights<'_> {
    pub(super) fn check(&self, list: &AccessList, global: &Global) -> Result<()> {
        self.check_roles(list, global)?;
        self.check_own_role(list, global)
    }

    /// `--read-only` excludes `--role`, so such a command must name all of the user's roles instead.
    fn hint_to_keep<'r>(&self, roles: impl IntoIterator<Item = &'r str>, list: &'r AccessList) -> String {
        let mut roles = BTreeSet::from_iter(roles);
        let mut action = "add";
        if self.permissions.iter().any(|permission| !permission.write) {
            let held = list.users.iter().filter(|(user, _)| user == self.user).flat_map(|(_, held)| held);
            roles.extend(held.map(String::as_str));
            action = "replace --prefix and --read-only with";
        }
        let options =
            String::from_iter(roles.into_iter().map(|role| format!(" --role={}", shell_word(role))));
        format!("to keep them, {action}{options}")
    }

    fn check_roles(&self, list: &AccessList, global: &Global) -> Result<()> {
        let user = self.user;
        let Some((_, held)) = list.users.iter().find(|(known, _)| known == user) else { return Ok(()) };
        let is_named =
            |role: &String| self.roles.contains(role) || (role == user && !self.permissions.is_empty());
        let others = Vec::from_iter(held.iter().filter(|role| !is_named(role)));
        if others.is_empty() {
            return Ok(());
        }
        let mut hints = vec![self.hint_to_keep(others.iter().map(|role| role.as_str()), list)];
        for role in others {
            let revoke = global.command(&format!("user revoke -- {} {}", shell_word(user), shell_word(role)));
            hints.push(format!("to remove {role:?}, first run {revoke}"));
        }
        let error =
            anyhow!("the user {user:?} has roles that this command does not name, so nothing was changed");
        Err(with_hints(error, hints))
    }

    fn check_own_role(&self, list: &AccessList, global: &Global) -> Result<()> {
        let role = self.user;
        let known =
            list.roles.iter().find(|(known, _)| known == role).filter(|_| !self.permissions.is_empty());
        let Some((_, known)) = known else { return Ok(()) };
        let is_shared =
            list.users.iter().any(|(user, roles)| user != role && roles.iter().any(|held| held == role));
        ensure!(
            !is_shared || self.permissions.iter().all(|new| known.contains(new)),
            "--prefix would change the role {role:?}, which has other users, so nothing was changed: use role allow, and \
             grant the role with --role"
        );
        let others = Vec::from_iter(
            known.iter().filter(|old| !self.permissions.iter().any(|new| accounts_for(new, old))),
        );
        if others.is_empty() || self.roles.iter().any(|named| named == role) {
            return Ok(());
        }
        let mut hints = vec![self.hint_to_keep([role], list)];
        for old in others {
            let forbid = global.command(&forbid_arguments(role, old));
            hints.push(format!(
                "to remove {} {}, first run {forbid}",
                format_rights(old),
                format_key_range(old)
            ));
        }
        let error = anyhow!(
            "the role {role:?} has other permissions than this command names, so nothing was changed"
        );
        Err(with_hints(error, hints))
    }
}

/// Whether `new` replaces `old`, or allows all that it does.
fn accounts_for(new: &Permission, old: &Permission) -> bool {
    let ends_within = new.end.is_empty() || (!old.end.is_empty() && old.end <= new.end);
    new.keys() == old.keys() || (new.start <= old.start && ends_within && (new.write || !old.write))
}

fn forbid_arguments(role: &str, Permission { start, end, .. }: &Permission) -> String {
    let role = shell_word(role);
    if start.is_empty() && end.is_empty() {
        format!("role forbid --all -- {role}")
    } else if prefix_end(start) == *end {
        format!("role forbid --prefix -- {role} {}", shell_bytes(start))
    } else if end.strip_suffix(&[0]) == Some(start) {
        format!("role forbid -- {role} {}", shell_bytes(start))
    } else {
        // Only etcdctl can name any other range.
        format!("role del -- {role}")
    }
}
