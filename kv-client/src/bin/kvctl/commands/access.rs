//! `kvctl user`, `role` and `auth`: manage authentication and RBAC.

mod roles;

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use kv_client::command::{AccessChange, AccessError, AccessList, Permission, ROOT, Secret, prefix_end};
use kv_client::internal::escape::shell_word;
use kv_client::internal::input::arguments::items;
use kv_client::internal::input::size::ByteSize;
use kv_client::protocol::{Credentials, Refusal};
use kv_client::{Cause, Client, Error, NodeError, Problem};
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
    /// Add a user. Prompts for the password, or reads it from standard input
    Add(AddUserArgs),
    /// Change a user's password and log the user out everywhere. Any user may change its own
    Passwd {
        /// User name
        name: String,
        #[command(flatten)]
        stray: StrayPassword,
        /// Generate the password, and write it to this context file, or - for standard output. If the file exists, use its
        /// password
        #[arg(long, value_name = "FILE")]
        save: Option<PathBuf>,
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

#[derive(Debug, Args)]
pub(crate) struct AddUserArgs {
    /// User name
    name: String,
    #[command(flatten)]
    stray: StrayPassword,
    /// Comma-separated roles to grant. The root role has full access
    #[arg(long = "role", value_delimiter = ',', value_name = "ROLE,..")]
    roles: Vec<String>,
    /// Allow reading and writing the keys with this prefix, through a role with the user's name. Repeatable
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<Key>,
    /// Generate the password, and write it with the endpoints and the CA to this context file, or - for standard
    /// output. Repeating the command with the file keeps the password, and updates the rest
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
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
    /// Limit what a role's users may store and write. Reads, deletes and lease renewals always work
    #[command(group = ArgGroup::new("limits").required(true).multiple(true))]
    Limit {
        /// Role name
        name: String,
        /// Limit on the keys that the role may write and the leases of its users, such as 200MiB. 0 removes it
        #[arg(long, value_name = "SIZE", group = "limits")]
        bytes: Option<ByteSize>,
        /// Limit on what the role's users add to the log per second, such as 1MiB. 0 removes it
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
async fn add_user(client: &Client, global: &Global, args: AddUserArgs) -> Result<()> {
    let AddUserArgs { name, stray, roles, prefixes, save } = args;
    stray.refuse()?;
    let prefixes =
        prefixes.into_iter().map(|prefix| key_to_change(Some(prefix))).collect::<Result<Vec<_>, _>>()?;
    ensure!(prefixes.is_empty() || name != ROOT, Usage("root has access to all keys: remove --prefix"));
    // Without a password prompt, nothing would show that a password has become part of the name, which nodes log.
    ensure!(
        save.is_none() || !name.contains(':') || global.literal_operands > 0,
        Usage(
            "--save generates the password, so NAME:PASSWORD is not possible: if the colon is part of the \
             name, put the name after --"
        )
    );
    let permissions = Vec::from_iter(prefixes.into_iter().map(|start| Permission {
        end: prefix_end(&start),
        start,
        read: true,
        write: true,
    }));
    if !permissions.is_empty() {
        check_own_role(&client.access().await?, &name, &permissions)?;
    }
    let mut roles = match &save {
        Some(path) => {
            let roles = resolve_roles(client, global, roles).await?;
            context::add_user(client, global, &name, path).await?;
            roles
        }
        None => add_with_typed_password(client, global, &name, roles).await?,
    };
    if !permissions.is_empty() {
        permit(client, &name, permissions).await.context("the user was added, but may lack permissions")?;
        roles.push(name.clone());
    }
    grant_roles(client, global, &name, &roles).await?;
    save.map_or(Ok(()), |path| context::report(&path))
}

/// Refuses if using the existing role `name` would give the user, or anyone else, access that was not asked for.
fn check_own_role(list: &AccessList, name: &str, wanted: &[Permission]) -> Result<()> {
    let Some((_, permissions)) = list.roles.iter().find(|(role, _)| role == name) else { return Ok(()) };
    let holders =
        Vec::from_iter(list.users.iter().filter(|(_, roles)| roles.iter().any(|role| role == name)));
    let is_held = holders.iter().any(|(user, _)| user == name);
    let is_shared = holders.iter().any(|(user, _)| user != name);
    let gives_more = !is_held && permissions.iter().any(|known| !wanted.contains(known));
    let gains = wanted.iter().any(|new| !permissions.contains(new));
    ensure!(
        !(gives_more || (is_shared && gains)),
        "--prefix would use the role {name:?}, which has other permissions or other users, so nothing was changed: \
         delete that role, or grant it with --role"
    );
    Ok(())
}

/// Gives the role `name` the permissions, and creates the role if necessary.
async fn permit(client: &Client, name: &str, permissions: Vec<Permission>) -> Result<()> {
    if !client.access().await?.roles.iter().any(|(role, _)| role == name) {
        client.change_access(AccessChange::AddRole { name: name.to_owned() }).await?;
    }
    for permission in permissions {
        client.change_access(AccessChange::Permit { role: name.to_owned(), permission }).await?;
    }
    Ok(())
}

/// Returns the resolved `roles`, which are not granted yet.
async fn add_with_typed_password(
    client: &Client,
    global: &Global,
    name: &str,
    roles: Vec<String>,
) -> Result<Vec<String>> {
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
    Ok(roles)
}

async fn grant_roles(client: &Client, global: &Global, name: &str, roles: &[String]) -> Result<()> {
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
        UserCommand::Add(args) => return add_user(client, global, args).await,
        UserCommand::Passwd { name, stray, save } => {
            stray.refuse()?;
            if let Some(path) = save {
                return context::set_password(client, global, name, &path).await;
            }
            let password = password::read_new(&name).await?;
            return set_password(client, global, name, password).await;
        }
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
        RoleCommand::Limit { name, bytes, write_rate } => {
            ensure!(name != ROOT, Usage("the root role has no limits"));
            let [bytes, write_rate] = [bytes, write_rate].map(|size| size.map(ByteSize::bytes));
            AccessChange::Limit { role: name, bytes, write_rate }
        }
        RoleCommand::List => return roles::list(client, output).await,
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
