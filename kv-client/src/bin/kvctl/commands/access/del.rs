//! `kvctl user del`, which also says what the user leaves behind.

use anyhow::Result;
use indicatif::HumanBytes;
use kv_client::Client;
use kv_client::command::{AccessChange, AccessList, RoleUsage};
use kv_client::internal::escape::shell_operand;

use super::roles::format_key_range;
use crate::options::Global;

pub(super) async fn delete_user(client: &Client, global: &Global, name: String) -> Result<()> {
    // A role's leases are those of its users, so they must be counted first.
    let list = client.access().await?;
    let usage = client.role_usage().await?;
    client.change_access(AccessChange::RemoveUser { name: name.clone() }).await?;
    let held = list.users.iter().filter(|(user, _)| *user == name).flat_map(|(_, roles)| roles);
    for role in held {
        if let Some(usage) = usage.iter().find(|usage| usage.role == *role) {
            say!("note: {}", describe_remains(&list, usage, global));
        }
    }
    Ok(())
}

/// `list` still has the deleted user.
fn describe_remains(list: &AccessList, usage: &RoleUsage, global: &Global) -> String {
    let role = &usage.role;
    if list.users.iter().filter(|(_, roles)| roles.contains(role)).count() > 1 {
        return format!("the role {role:?} remains, and has other users");
    }
    let permissions =
        list.roles.iter().filter(|(name, _)| name == role).flat_map(|(_, permissions)| permissions);
    let ranges = Vec::from_iter(permissions.filter(|permission| permission.write).map(format_key_range));
    let mut text = format!("the role {role:?} remains without a user");
    if !ranges.is_empty() {
        text += &format!(", and its keys ({}) take {}", ranges.join(", "), HumanBytes(usage.bytes));
    }
    if usage.leases > 0 {
        text += &format!(". The user's leases ({}) last until they expire", usage.leases);
    }
    text + &format!(
        ". To remove the role, but no key, run {}",
        global.command(&format!("role del {}", shell_operand(role, "")))
    )
}
