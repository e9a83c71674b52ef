//! `kvctl user add`.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use kv_client::command::{AccessChange, AccessError, AccessList, Permission, ROOT, Secret, prefix_end};
use kv_client::internal::escape::shell_word;
use kv_client::internal::input::arguments::items;
use kv_client::protocol::Refusal;
use kv_client::{Cause, Client, Error, NodeError, Problem};

use super::certificate::CertificateFiles;
use super::named_rights::NamedRights;
use super::{StrayPassword, slow_hash_hints};
use crate::commands::context;
use crate::exit::{Usage, with_hints};
use crate::options::Global;
use crate::password;
use crate::value::{Key, key_to_change};

#[derive(Debug, Args)]
pub(crate) struct AddUserArgs {
    /// User name
    name: String,
    #[command(flatten)]
    stray: StrayPassword,
    /// Comma-separated roles to grant. The root role has full access
    #[arg(long = "role", value_name = "ROLE,..")]
    roles: Vec<String>,
    /// Allow reading and writing the keys with this prefix, through a role with the user's name. Repeatable
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<Key>,
    /// Allow only reading the prefixes
    #[arg(long, requires = "prefixes", conflicts_with = "roles")]
    read_only: bool,
    /// Generate the password, and write it with the endpoints and the CA to this context file, or - for standard
    /// output. Repeating the command with the file keeps an existing user's password, and updates the rest
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Have the cluster issue a client certificate, and write DIR/NAME.pem, DIR/NAME-key.pem and DIR/ca.pem. The
    /// certificate logs in until the user is deleted. Without --save, a new user gets no password
    #[arg(long, value_name = "DIR")]
    cert: Option<PathBuf>,
}

/// Makes all checks, and then the changes. If it stops halfway, the hints say how to finish.
pub(super) async fn add_user(client: &Client, global: &Global, args: AddUserArgs) -> Result<()> {
    let AddUserArgs { name, stray, roles, prefixes, read_only, save, cert } = args;
    stray.refuse()?;
    let mut permissions = Vec::new();
    for prefix in prefixes {
        let start = key_to_change(Some(prefix))?;
        permissions.push(Permission { end: prefix_end(&start), start, read: true, write: !read_only });
    }
    ensure!(permissions.is_empty() || name != ROOT, Usage("root has access to all keys: remove --prefix"));
    ensure!(
        cert.is_none() || name != ROOT,
        Usage(
            "root cannot be deleted, so its certificate could never be revoked: add another user with --role root"
        )
    );
    let asks_for_password = save.is_none() && cert.is_none();
    // Without a password prompt, nothing would show that a password has become part of the name, which nodes log.
    ensure!(
        asks_for_password || !name.contains(':') || global.literal_operands > 0,
        Usage(
            "--save and --cert take no password, so NAME:PASSWORD is not possible: if the colon is part of the \
             name, put the name after --"
        )
    );
    let password = if asks_for_password { Some(password::read_new(&name).await?) } else { None };
    let mut roles = resolve_roles(client, global, roles).await?;
    let rights = NamedRights { user: &name, roles: &roles, permissions: &permissions };
    // With a typed password, the node refuses an existing user, so only the role of `--prefix` can hold a surprise.
    let mut exists = false;
    if !asks_for_password || !permissions.is_empty() {
        let list = client.access().await?;
        exists = list.users.iter().any(|(known, _)| *known == name);
        rights.check(&list, global)?;
    }
    let files = match cert {
        Some(dir) => Some(CertificateFiles::prepare(client, global, &name, dir).await?),
        None => None,
    };

    match &save {
        Some(path) => context::add_user(client, global, &name, path).await?,
        None if asks_for_password || !exists => create(client, global, &name, password, &roles).await?,
        None => {}
    }
    if !permissions.is_empty() {
        permit(client, &name, permissions).await.context("the user was added, but may lack permissions")?;
        roles.push(name.clone());
    }
    grant_roles(client, global, &name, &roles).await?;
    if let Some(path) = save {
        context::report(&path)?;
    }
    match files {
        Some(files) => files.issue(client).await.context("the user was added, but has no new certificate"),
        None => Ok(()),
    }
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
    let trim = |role: &str| if exists(role) { vec![role.to_owned()] } else { items([role]) };
    let mut roles = Vec::new();
    for list in requested {
        let listed = Vec::from_iter(list.split(',').flat_map(trim));
        // A role name may contain a comma too.
        if exists(&list) && !listed.iter().all(|role| exists(role)) {
            roles.push(list);
        } else {
            roles.extend(listed);
        }
    }
    if let Some(missing) = roles.iter().find(|role| !exists(role)) {
        let problem = Problem::Refused(Refusal::Access(AccessError::RoleUnknown));
        let refused = NodeError { address: global.endpoints.join(","), problem };
        return Err(Error::NotApplied(Cause::Refused(Box::new(refused))))
            .with_context(|| format!("cannot add the user with --role {missing}"));
    }
    Ok(roles)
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

/// Does not grant `roles`, but names them in the hints of an error.
async fn create(
    client: &Client,
    global: &Global,
    name: &str,
    password: Option<Secret>,
    roles: &[String],
) -> Result<()> {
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
    Ok(())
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

fn grant_hint(global: &Global, user: &str, role: &str) -> String {
    let operands = format!("{} {}", shell_word(user), shell_word(role));
    let command = if user.starts_with('-') || role.starts_with('-') {
        global.command(&format!("user grant -- {operands}"))
    } else {
        global.subcommand(&format!("user grant {operands}"))
    };
    format!("to grant the role, run {command}")
}
