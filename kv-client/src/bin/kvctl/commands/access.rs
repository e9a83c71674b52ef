//! `kvctl user`, `role` and `auth`: manage authentication and RBAC.

mod add;
mod certificate;
mod del;
mod named_rights;
mod roles;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use kv_client::command::{AccessChange, AccessError, AccessList, Permission, ROOT, Secret, prefix_end};
use kv_client::internal::input::size::ByteSize;
use kv_client::protocol::{Credentials, Refusal};
use kv_client::{Cause, Client, Error, Problem};
use serde_json::json;

use super::context;
use crate::exit::{Usage, with_hints};
use crate::format::{self, Format};
use crate::options::Global;
use crate::output;
use crate::password;
use crate::value::{Key, key_to_change};
pub(crate) use roles::{explain_denial, usage_table};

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
    /// Add a user. Without --save or --cert, prompts for the password, or reads it from standard input
    ///
    /// With --save or --cert, the command can be repeated. It then fails if the user has rights that it does not name.
    Add(add::AddUserArgs),
    /// Change a user's password and log the user out everywhere. Any user may change its own
    Passwd {
        /// User name
        name: String,
        #[command(flatten)]
        stray: StrayPassword,
        /// Generate the password, and write it to this context file, or - for standard output
        #[arg(long, value_name = "FILE")]
        save: Option<PathBuf>,
    },
    /// Remove a user, and with it its password and the certificates from user add --cert. Its roles, keys and leases remain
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
    /// List the users with their roles, and whether they have certificates from user add --cert
    List,
}

// Takes the operands after a user's name, because clap would quote them in its error.
#[derive(Debug, Args)]
pub(crate) struct StrayPassword {
    #[arg(hide = true)]
    words: Vec<OsString>,
}

impl StrayPassword {
    fn refuse(&self) -> Result<()> {
        ensure!(
            self.words.is_empty(),
            Usage("give only the user's name: the password comes from the prompt, or from standard input")
        );
        Ok(())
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
    /// Limit what a role's users may store and write. Reads, small deletes and lease renewals always work
    #[command(group = ArgGroup::new("limits").required(true).multiple(true))]
    Limit {
        /// Role name
        name: String,
        /// Limit on the keys that the role may write and the leases of its users, such as 200MiB. 0 removes it
        #[arg(long, value_name = "SIZE", group = "limits")]
        bytes: Option<ByteSize>,
        /// Limit on what the role's users add to the log or the history per second, such as 1MiB. 0 removes it
        #[arg(long, value_name = "SIZE", group = "limits")]
        write_rate: Option<ByteSize>,
    },
    /// List the roles with their permissions, and the usage of those with limits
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

/// A user without the root role may change only its own password, by proving that it knows the current one.
pub(super) async fn set_password(
    client: &Client,
    global: &Global,
    name: String,
    password: Secret,
) -> Result<()> {
    let AccessList { enabled, users, .. } = client.access().await?;
    let is_own = enabled
        && matches!(&users[..], [(own, roles)] if *own == name && !roles.iter().any(|role| role == ROOT));
    let changed = match &global.login.credentials {
        Some(Credentials::Password { password: current, .. }) if is_own => {
            client.change_password(current.clone(), password).await
        }
        _ if is_own => {
            return Err(Usage("to change your own password, log in with the current one: add --user").into());
        }
        _ => client.change_access(AccessChange::SetPassword { name, password }).await,
    };
    changed.map_err(|error| {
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

pub(crate) async fn user(client: &Client, global: &Global, command: UserCommand) -> Result<()> {
    let change = match command {
        UserCommand::Add(args) => return add::add_user(client, global, args).await,
        UserCommand::Passwd { name, stray, save } => {
            stray.refuse()?;
            if let Some(path) = save {
                return context::set_password(client, global, name, &path).await;
            }
            let password = password::read_new(&name).await?;
            return set_password(client, global, name, password).await;
        }
        UserCommand::Del { name } => return del::delete_user(client, global, name).await,
        UserCommand::Grant { name, role } => AccessChange::GrantRole { user: name, role },
        UserCommand::Revoke { name, role } => AccessChange::RevokeRole { user: name, role },
        UserCommand::List => return list_users(client, global).await,
    };
    Ok(client.change_access(change).await?)
}

pub(crate) async fn role(client: &Client, global: &Global, command: RoleCommand) -> Result<()> {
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
        RoleCommand::Limit { name, bytes, write_rate } => {
            ensure!(name != ROOT, Usage("the root role has no limits"));
            let [bytes, write_rate] = [bytes, write_rate].map(|size| size.map(ByteSize::bytes));
            return roles::limit(client, global, name, bytes, write_rate).await;
        }
        RoleCommand::List => return roles::list(client, global.output).await,
    };
    Ok(client.change_access(change).await?)
}

/// The users that have certificates from the cluster. Only a caller with the root role may ask. Any other sees no user with that role.
async fn certified_users(client: &Client, list: &AccessList) -> Result<BTreeSet<String>> {
    if list.enabled && !list.users.iter().flat_map(|(_, roles)| roles).any(|role| role == ROOT) {
        return Ok(BTreeSet::new());
    }
    Ok(client.certificates().await?.into_iter().flat_map(|all| all.logins.into_keys()).collect())
}

async fn list_users(client: &Client, global: &Global) -> Result<()> {
    let list = client.access().await?;
    let certified = certified_users(client, &list).await?;
    let mut out = io::stdout();
    if Format::or_default(global.output) == Format::Json {
        for (name, roles) in &list.users {
            let mut line = json!({ "name": name, "roles": roles });
            if certified.contains(name) {
                line["certificate"] = true.into();
            }
            output::json(&mut out, &line)?;
        }
        return Ok(());
    }
    let table = if certified.is_empty() {
        format::table(
            ["USER", "ROLES"],
            list.users.iter().map(|(name, roles)| [name.clone(), roles.join(", ")]),
        )
    } else {
        let mark = |name| if certified.contains(name) { "yes" } else { "no" }.to_owned();
        let rows = list.users.iter().map(|(name, roles)| [name.clone(), roles.join(", "), mark(name)]);
        format::table(["USER", "ROLES", "CERTIFICATE"], rows)
    };
    writeln!(out, "{table}")?;
    if !list.enabled {
        let enable = global.subcommand("auth enable");
        say!("Authentication is disabled, so every client has full access. To enable it, run {enable}");
    }
    Ok(())
}
