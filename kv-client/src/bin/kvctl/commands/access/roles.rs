//! Shows what roles permit and use.

use std::io::{self, Write};

use anyhow::Result;
use indicatif::HumanBytes;
use kv_client::Client;
use kv_client::command::{AccessChange, AccessList, Permission, RoleLimits, RoleUsage, prefix_end};
use serde_json::json;

use crate::diagnosis::{fetch_statuses, find_leader};
use crate::format::{self, Format};
use crate::options::Global;
use crate::output;

const MAX_HINTED_PERMISSIONS: usize = 5;

pub(super) async fn list(client: &Client, output: Option<Format>) -> Result<()> {
    let list = client.access().await?;
    let mut limited = client.role_usage().await?;
    limited.retain(|usage| usage.limits != RoleLimits::default());
    let mut out = io::stdout();
    if Format::or_default(output) == Format::Json {
        for (name, permissions) in &list.roles {
            let permission = |permission: &Permission| {
                let Permission { start, end, read, write } = permission;
                json!({ "start": format::text(start), "end": format::text(end), "read": read, "write": write })
            };
            let permissions: Vec<_> = permissions.iter().map(permission).collect();
            let mut line = json!({ "name": name, "permissions": permissions });
            if let Some(usage) = limited.iter().find(|usage| usage.role == *name) {
                line["bytes"] = usage.bytes.into();
                line["leases"] = usage.leases.into();
                line["limits"] = json!(usage.limits);
            }
            output::json(&mut out, &line)?;
        }
        return Ok(());
    }
    let rows = list.roles.iter().flat_map(|(name, permissions)| {
        let row = |permission: &Permission| {
            [name.clone(), format_rights(permission).to_owned(), format_key_range(permission)]
        };
        let empty_row = permissions.is_empty().then(|| [name.clone(), "nothing".to_owned(), String::new()]);
        permissions.iter().map(row).chain(empty_row).collect::<Vec<_>>()
    });
    writeln!(out, "{}", format::table(["ROLE", "MAY", "KEYS"], rows))?;
    if !limited.is_empty() {
        writeln!(out, "\n{}", usage_table(&limited))?;
    }
    Ok(())
}

/// Sets a role's limits. A byte limit above the quota is valid, because the quota may grow, but protects nobody yet.
pub(super) async fn limit(
    client: &Client,
    global: &Global,
    role: String,
    bytes: Option<u64>,
    write_rate: Option<u64>,
) -> Result<()> {
    client.change_access(AccessChange::Limit { role, bytes, write_rate }).await?;
    let Some(bytes @ 1..) = bytes else { return Ok(()) };
    let statuses = fetch_statuses(client, global).await;
    let quota = find_leader(&statuses).map_or(0, |leader| leader.store.quota);
    if quota > 0 && bytes > quota {
        say!(
            "warning: the limit of {} is above the cluster's quota of {}, so this role can still fill the store",
            HumanBytes(bytes),
            HumanBytes(quota)
        );
    }
    Ok(())
}

pub(crate) fn usage_table(roles: &[RoleUsage]) -> String {
    let limit =
        |bytes, unit| if bytes == 0 { "none".to_owned() } else { format!("{}{unit}", HumanBytes(bytes)) };
    let row = |usage: &RoleUsage| {
        let (used, leases) = (HumanBytes(usage.bytes).to_string(), usage.leases.to_string());
        [
            usage.role.clone(),
            used,
            limit(usage.limits.bytes, ""),
            leases,
            limit(usage.limits.write_rate, "/s"),
        ]
    };
    format::table(["ROLE", "BYTES", "LIMIT", "LEASES", "WRITE RATE LIMIT"], roles.iter().map(row))
}

/// Adds the user and the command's key to a denial, and returns a hint about what the user may do instead.
pub(crate) async fn explain_denial(
    client: &Client,
    key: Option<&[u8]>,
    error: anyhow::Error,
) -> (anyhow::Error, Option<String>) {
    // A user without the root role sees only itself.
    let Ok(AccessList { users, roles, .. }) = client.access().await else { return (error, None) };
    let [(user, _)] = &users[..] else { return (error, None) };
    let key = key.map(|key| format!(" on \"{}\"", key.escape_ascii())).unwrap_or_default();
    let permissions = roles.iter().flat_map(|(_, permissions)| permissions);
    let allowed = Vec::from_iter(
        permissions.map(|known| format!("{} {}", format_rights(known), format_key_range(known))),
    );
    let hint = (1..=MAX_HINTED_PERMISSIONS)
        .contains(&allowed.len())
        .then(|| format!("the user may {}", allowed.join("; ")));
    (error.context(format!("permission denied for the user {user:?}{key}")), hint)
}

pub(super) const fn format_rights(permission: &Permission) -> &'static str {
    match (permission.read, permission.write) {
        (true, true) => "read, write",
        (false, true) => "write",
        _ => "read",
    }
}

/// Formats a permission's key range as the user would type it for `role allow`.
pub(super) fn format_key_range(Permission { start, end, .. }: &Permission) -> String {
    let first = format::cell(start);
    match end.strip_suffix(&[0]) {
        _ if start.is_empty() && end.is_empty() => "--all".to_owned(),
        _ if prefix_end(start) == *end => format!("\"{first}\" --prefix"),
        Some(key) if key == start => format!("\"{first}\""),
        _ if end.is_empty() => format!("from \"{first}\""),
        _ => format!("from \"{first}\" to before \"{}\"", format::cell(end)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::KeysArgs;
    use super::*;
    use crate::value::Key;

    #[test]
    fn the_keys_of_a_permission_are_shown_as_arguments() {
        let display = |key: Option<&str>, prefix| {
            let keys = KeysArgs { key: key.map(|key| Key(key.into())), prefix, all: key.is_none() };
            let (start, end) = keys.range().unwrap();
            format_key_range(&Permission { start, end, ..Permission::default() })
        };
        assert_eq!(display(Some("a"), false), "\"a\"");
        assert_eq!(display(Some("a/"), true), "\"a/\" --prefix");
        assert_eq!(display(None, false), "--all");
    }
}
