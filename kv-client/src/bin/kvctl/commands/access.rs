//! `kvctl user`, `role` and `auth`: manage authentication and RBAC.

use std::io::{self, Write};

use anyhow::{Context, Result};
use clap::{Args, Subcommand, ValueEnum};
use kv_client::command::{AccessChange, AccessError, AccessList, Permission, ROOT, prefix_end};
use kv_client::escape::shell_word;
use kv_client::input::arguments::items;
use kv_client::protocol::Refusal;
use kv_client::{Cause, Client, Error, NodeError, Problem};
use serde_json::json;

use crate::exit::with_hints;
use crate::format::{self, Format};
use crate::options::Global;
use crate::output;
use crate::password;
use crate::value::{Key, key_to_change};

const SLOW_HASH_HINT: &str = "hashing a password can take a busy node several seconds, and continues after \
    --timeout, so the change may still take effect";

#[derive(Debug, Subcommand)]
pub(crate) enum AuthCommand {
    /// Require every client to authenticate. The root user must already exist and have the root role
    Enable,
    /// Turn off authentication, giving every client full access
    Disable,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Add a user. Prompts for the password, or reads it from standard input
    Add {
        /// User name
        #[arg(value_parser = parse_user_name)]
        name: String,
        /// Comma-separated roles to grant. The root role has full access
        #[arg(long = "role", value_delimiter = ',', value_name = "ROLE,..")]
        roles: Vec<String>,
    },
    /// Change a user's password and log the user out everywhere
    Passwd {
        /// User name
        name: String,
    },
    /// Remove a user
    Del {
        /// User name
        name: String,
    },
    /// Grant a role to a user
    Grant {
        /// User name
        name: String,
        /// Role name
        role: String,
    },
    /// Revoke a role from a user
    Revoke {
        /// User name
        name: String,
        /// Role name
        role: String,
    },
    /// List the users with their roles
    List,
}

fn parse_user_name(text: &str) -> Result<String, &'static str> {
    match text.contains(':') {
        // HTTP Basic authentication separates the name from the password with a colon. `[RFC 7617 §2]`
        true => Err("a name cannot contain a colon"),
        false => Ok(text.to_owned()),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum RoleCommand {
    /// Add a role without permissions
    Add {
        /// Role name
        name: String,
    },
    /// Remove a role and revoke it from all users
    Del {
        /// Role name
        name: String,
    },
    /// Give a role access to a key or prefix
    Allow {
        /// Role name
        name: String,
        /// Type of access to grant
        #[arg(value_enum)]
        rights: Rights,
        #[command(flatten)]
        keys: KeysArgs,
    },
    /// Remove a permission. Specify the same key or prefix as in the original `role allow` command
    Forbid {
        /// Role name
        name: String,
        #[command(flatten)]
        keys: KeysArgs,
    },
    /// List the roles with their permissions
    List,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Rights {
    Read,
    Write,
    ReadWrite,
}

#[derive(Debug, Args)]
pub(crate) struct KeysArgs {
    /// The key
    #[arg(required_unless_present = "all")]
    key: Option<Key>,
    /// Apply to all keys that start with KEY
    #[arg(long)]
    prefix: bool,
    /// Apply to every key in the store
    #[arg(long, conflicts_with_all = ["key", "prefix"])]
    all: bool,
}

impl KeysArgs {
    fn range(self) -> Result<(Vec<u8>, Vec<u8>)> {
        let start = key_to_change(self.key)?;
        let end = if self.prefix || self.all { prefix_end(&start) } else { [&start[..], &[0]].concat() };
        Ok((start, end))
    }
}

pub(crate) async fn auth(client: &Client, command: AuthCommand) -> Result<()> {
    let change = match command {
        AuthCommand::Enable => AccessChange::Enable,
        AuthCommand::Disable => AccessChange::Disable,
    };
    Ok(client.change_access(change).await?)
}

/// If `auth enable` failed because the root user or role is missing, returns the command that fixes it.
pub(crate) fn suggest_fix(global: &Global, error: &anyhow::Error) -> Option<String> {
    let Error::NotApplied(Cause::Refused(refused)) = error.downcast_ref()? else { return None };
    let command = match refused.problem {
        Problem::Refused(Refusal::Access(AccessError::NoRootUser)) => "user add root --role root",
        Problem::Refused(Refusal::Access(AccessError::NoRootRole)) => "user grant root root",
        _ => return None,
    };
    Some(global.subcommand(command))
}

/// Resolves the `--role` names, so that an unknown role is reported before the user is created.
async fn resolve_roles(client: &Client, global: &Global, requested: Vec<String>) -> Result<Vec<String>> {
    if requested.is_empty() {
        return Ok(requested);
    }
    let AccessList { enabled, users, roles: existing, .. } = client.access().await?;
    if enabled && !users.iter().flat_map(|(_, roles)| roles).any(|role| role == ROOT) {
        // A caller without the root role sees only its own roles, and the node will refuse to add the user.
        return Ok(requested);
    }
    let exists = |role: &str| role == ROOT || existing.iter().any(|(name, _)| name == role);
    // Try an exact match before trimming, because a role name may start or end with a space.
    let resolve = |role: String| if exists(&role) { vec![role] } else { items([role]) };
    let roles: Vec<_> = requested.into_iter().flat_map(resolve).collect();
    if let Some(missing) = roles.iter().find(|role| !exists(role)) {
        let problem = Problem::Refused(Refusal::Access(AccessError::RoleUnknown));
        let refused = NodeError { address: global.endpoints.join(","), problem };
        return Err(Error::NotApplied(Cause::Refused(Box::new(refused))))
            .with_context(|| format!("cannot add the user with --role {missing}"));
    }
    Ok(roles)
}

/// Adds a user and then grants each role. If it stops halfway, the hints say how to finish.
async fn add_user(client: &Client, global: &Global, name: &str, roles: Vec<String>) -> Result<()> {
    let password = Some(password::read_new(name).await?);
    let roles = resolve_roles(client, global, roles).await?;
    if let Err(error) = client.change_access(AccessChange::AddUser { name: name.to_owned(), password }).await
    {
        let mut hints = slow_hash_hints(&error);
        match &error {
            Error::Unknown(_) => {
                hints.push(format!(
                    "to see whether the user was added, run {}",
                    global.subcommand("user list")
                ));
            }
            Error::NotApplied(Cause::Refused(refused))
                if matches!(refused.problem, Problem::Refused(Refusal::Access(AccessError::UserExists))) =>
            {
                hints.push("the user's password and roles are unchanged".to_owned());
            }
            _ => return Err(error.into()),
        }
        hints.extend(roles.iter().map(|role| grant_hint(global, name, role)));
        return Err(with_hints(error, hints));
    }
    for (index, role) in roles.iter().enumerate() {
        let grant = AccessChange::GrantRole { user: name.to_owned(), role: role.clone() };
        if let Err(error) = client.change_access(grant).await {
            let mut hints = vec!["the user was added, but may lack roles".to_owned()];
            hints.extend(roles[index..].iter().map(|role| grant_hint(global, name, role)));
            return Err(with_hints(error, hints));
        }
    }
    Ok(())
}

async fn set_password(client: &Client, name: String) -> Result<()> {
    let password = password::read_new(&name).await?;
    client.change_access(AccessChange::SetPassword { name, password }).await.map_err(|error| {
        let hints = slow_hash_hints(&error);
        with_hints(error, hints)
    })
}

fn slow_hash_hints(error: &Error) -> Vec<String> {
    match error {
        Error::Unknown(Cause::DeadlinePassed { .. }) => vec![SLOW_HASH_HINT.to_owned()],
        _ => Vec::new(),
    }
}

fn grant_hint(global: &Global, user: &str, role: &str) -> String {
    let operands = format!("{} {}", shell_word(user), shell_word(role));
    let command = if user.starts_with('-') || role.starts_with('-') {
        global.command(&format!("user grant -- {operands}"))
    } else {
        global.subcommand(&format!("user grant {operands}"))
    };
    format!("to grant the role, run {command}")
}

pub(crate) async fn user(client: &Client, global: &Global, command: UserCommand) -> Result<()> {
    let change = match command {
        UserCommand::Add { name, roles } => return add_user(client, global, &name, roles).await,
        UserCommand::Passwd { name } => return set_password(client, name).await,
        UserCommand::Del { name } => AccessChange::RemoveUser { name },
        UserCommand::Grant { name, role } => AccessChange::GrantRole { user: name, role },
        UserCommand::Revoke { name, role } => AccessChange::RevokeRole { user: name, role },
        UserCommand::List => return list_users(&client.access().await?, global),
    };
    Ok(client.change_access(change).await?)
}

pub(crate) async fn role(client: &Client, output: Option<Format>, command: RoleCommand) -> Result<()> {
    let change = match command {
        RoleCommand::Add { name } => AccessChange::AddRole { name },
        RoleCommand::Del { name } => AccessChange::RemoveRole { name },
        RoleCommand::Allow { name, rights, keys } => {
            let (start, end) = keys.range()?;
            let read = matches!(rights, Rights::Read | Rights::ReadWrite);
            let write = matches!(rights, Rights::Write | Rights::ReadWrite);
            AccessChange::Permit { role: name, permission: Permission { start, end, read, write } }
        }
        RoleCommand::Forbid { name, keys } => {
            let (start, end) = keys.range()?;
            AccessChange::Forbid { role: name, start, end }
        }
        RoleCommand::List => return list_roles(&client.access().await?, output),
    };
    Ok(client.change_access(change).await?)
}

fn list_users(list: &AccessList, global: &Global) -> Result<()> {
    let mut out = io::stdout();
    if Format::or_default(global.output) == Format::Json {
        for (name, roles) in &list.users {
            output::json(&mut out, &json!({ "name": name, "roles": roles }))?;
        }
        return Ok(());
    }
    let rows = list.users.iter().map(|(name, roles)| [name.clone(), roles.join(", ")]);
    writeln!(out, "{}", format::table(["USER", "ROLES"], rows))?;
    if !list.enabled {
        let enable = global.subcommand("auth enable");
        say!("Authentication is disabled, so every client has full access. To enable it, run {enable}");
    }
    Ok(())
}

fn list_roles(list: &AccessList, output: Option<Format>) -> Result<()> {
    let mut out = io::stdout();
    if Format::or_default(output) == Format::Json {
        for (name, permissions) in &list.roles {
            let permission = |permission: &Permission| {
                let Permission { start, end, read, write } = permission;
                json!({ "start": format::text(start), "end": format::text(end), "read": read, "write": write })
            };
            let permissions: Vec<_> = permissions.iter().map(permission).collect();
            output::json(&mut out, &json!({ "name": name, "permissions": permissions }))?;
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
    Ok(writeln!(out, "{}", format::table(["ROLE", "MAY", "KEYS"], rows))?)
}

const fn format_rights(permission: &Permission) -> &'static str {
    match (permission.read, permission.write) {
        (true, true) => "read, write",
        (false, true) => "write",
        _ => "read",
    }
}

/// Formats a permission's key range as the user would type it for `role allow`.
fn format_key_range(Permission { start, end, .. }: &Permission) -> String {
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
    use super::*;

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
