//! Context files: `--context`, `kvctl env`, and the `--save` of `kvctl user`.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Command;
use kv_client::command::{AccessChange, Secret};
use kv_client::internal::authority::certificates_in;
use kv_client::internal::escape::{printable, shell_bytes, shell_operand, shell_word};
use kv_client::protocol::Credentials;
use kv_client::{Client, Context};
use raft_net::internal::read_pem;

use crate::exit::Usage;
use crate::options::{Global, parse_endpoint};
use crate::output_file::{OutputFile, is_stdout};
use crate::password::shown_name;
use crate::{clients, output};

pub(crate) fn is_requested(args: &[OsString]) -> bool {
    let mut options = args.iter().take_while(|word| *word != "--");
    options.any(|word| word == "--context" || word.as_bytes().starts_with(b"--context="))
}

/// Lets the flag `--context` take precedence over environment variables, as any flag does.
pub(crate) fn without_env_vars(command: Command) -> Command {
    let settings = ["endpoints", "tls_ca", "user", "password_file"];
    settings.into_iter().fold(command, |command, id| command.mut_arg(id, |flag| flag.env(None::<&str>)))
}

/// Fills in the connection options that are not set.
pub(crate) fn apply(global: &mut Global) -> Result<()> {
    let Some(path) = &global.context else { return Ok(()) };
    let context = Context::read(path)?;
    if !global.has_endpoints {
        let endpoints: Result<_, _> = context.endpoints.iter().map(|text| parse_endpoint(text)).collect();
        let invalid = || format!("{}: an endpoint is invalid (expected HOST:PORT)", path.display());
        global.endpoints = endpoints.ok().with_context(invalid)?;
    }
    if let Some(ca) = &context.ca {
        global.tls.tls_ca.get_or_insert_with(|| ca.into());
    }
    let login = &mut global.login;
    if *login.user.get_or_insert_with(|| context.user.clone()) == context.user
        && login.password_file.is_none()
    {
        login.credentials = Some(context.credentials());
    }
    Ok(())
}

pub(crate) fn print_env(global: &Global) -> Result<()> {
    let path = global.context.as_ref().ok_or(Usage("env needs a context: add --context FILE"))?;
    let context = Context::read(path)?;
    let scheme = if context.ca.is_some() { "https" } else { "http" };
    let urls = Vec::from_iter(global.endpoints.iter().map(|address| format!("{scheme}://{address}")));
    let mut out = io::stdout().lock();
    writeln!(out, "export ETCDCTL_ENDPOINTS={}", shell_word(&urls.join(",")))?;
    writeln!(out, "export ETCDCTL_USER={}", shell_word(&context.user))?;
    writeln!(out, "export ETCDCTL_PASSWORD={}", shell_word(&context.password.0))?;
    if context.ca.is_some() {
        // A PEM reader skips the file's other lines.
        writeln!(
            out,
            "export ETCDCTL_CACERT={}",
            shell_bytes(std::path::absolute(path)?.as_os_str().as_bytes())
        )?;
    }
    Ok(())
}

/// Returns a context of `user` for this cluster with a new password, and the password in the existing file.
///
/// Invariant (no old password): the cluster never gets a password from a file. It may be one that was replaced because it
/// leaked, and nothing in the file tells.
async fn prepare(
    client: &Client,
    global: &Global,
    user: &str,
    path: &Path,
) -> Result<(Context, Option<Secret>)> {
    ensure!(
        global.tls.servers.is_none() && !global.tls.tls_verify_host,
        Usage(
            "a context verifies the name node.kvd, so --save does not work with --tls-verify-host or --etcdctl"
        )
    );
    let mut endpoints =
        Vec::from_iter(client.members().await?.into_iter().map(|member| member.client_address));
    endpoints.retain(|address| !address.is_empty());
    endpoints.sort();
    if !global.endpoints.iter().any(|given| endpoints.contains(given)) {
        // The advertised addresses may be unreachable from here, as behind a load balancer.
        endpoints.clone_from(&global.endpoints);
    }
    let context = Context::generate(endpoints, user.to_owned(), connection_ca(global)?);
    if !is_saved(path) {
        return Ok((context, None));
    }
    let earlier = Context::read(path)?;
    let shares_endpoint = earlier.endpoints.iter().any(|address| context.endpoints.contains(address));
    let shares_ca = earlier.ca.is_some() && earlier.ca == context.ca;
    ensure!(
        earlier.user == user && (shares_endpoint || shares_ca),
        "{} is the context of {:?} at {}: choose another file",
        path.display(),
        earlier.user,
        earlier.endpoints.join(",")
    );
    if earlier.ca != context.ca {
        say!(
            "note: {} gets the CA of this connection instead of its own",
            printable(&path.to_string_lossy())
        );
    }
    Ok((context, Some(earlier.password)))
}

/// Invariant (file first): the file is durable before the cluster gets its password. An interrupted command therefore
/// loses no password, and can be repeated.
fn save(context: &Context, path: &Path) -> Result<()> {
    let write = || {
        let mut file = OutputFile::create(path)?;
        file.write_all(context.to_toml().as_bytes())?;
        file.finish()
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// An empty file, as from `mktemp`, has nothing to lose.
fn is_saved(path: &Path) -> bool {
    !is_stdout(path) && path.metadata().is_ok_and(|file| file.len() > 0)
}

/// The CA certificates with which this command verifies the nodes.
pub(super) fn connection_ca(global: &Global) -> Result<Option<String>> {
    let Some(path) = &global.tls.tls_ca else { return Ok(None) };
    let ca = certificates_in(&read_pem(path)?);
    ensure!(
        !ca.is_empty(),
        Usage("this command reads --tls-ca a second time, which a pipe does not allow: name a file")
    );
    Ok(Some(ca))
}

/// `user add --save`: adds the user, or checks that it has the password of the file.
pub(super) async fn add_user(client: &Client, global: &Global, name: &str, path: &Path) -> Result<()> {
    let exists = client.access().await?.users.iter().any(|(known, _)| known == name);
    let set_password = || {
        let options = format!(" --save {}", shell_bytes(path.as_os_str().as_bytes()));
        format!("{} {}", global.subcommand("user passwd"), shell_operand(name, &options))
    };
    if exists && !is_saved(path) {
        bail!(
            "the user {name:?} exists, and its password is not known here. To replace it, run {}",
            set_password()
        );
    }
    let (mut context, saved) = prepare(client, global, name, path).await?;
    let Some(saved) = saved.filter(|_| exists) else {
        if is_saved(path) {
            say!("note: the user is new, so {} gets a new password", printable(&path.to_string_lossy()));
        }
        save(&context, path)?;
        let add = AccessChange::AddUser { name: name.to_owned(), password: Some(context.password) };
        return Ok(client.change_access(add).await?);
    };
    ensure!(
        logs_in(global, name, &saved).await?,
        "the user {name:?} has another password than {}: pass its current context to --save. To give it a new password, \
         which locks out the current context, run {}",
        path.display(),
        set_password()
    );
    context.password = saved;
    save(&context, path)
}

async fn logs_in(global: &Global, user: &str, password: &Secret) -> Result<bool> {
    let mut as_user = global.clone();
    as_user.login.credentials =
        Some(Credentials::Password { user: user.to_owned(), password: password.clone() });
    match clients::connect(&as_user, false)?.members().await {
        Ok(_) => Ok(true),
        Err(error) if error.is_wrong_password() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// `user passwd --save`.
pub(super) async fn set_password(client: &Client, global: &Global, name: String, path: &Path) -> Result<()> {
    let access = client.access().await?;
    ensure!(
        access.users.iter().any(|(known, _)| *known == name),
        "the user {:?} does not exist, or you may not change its password",
        shown_name(&name)
    );
    let (context, saved) = prepare(client, global, &name, path).await?;
    // Without authentication, any password logs in.
    if let Some(saved) = saved
        && access.enabled
        && logs_in(global, &name, &saved).await?
    {
        bail!(
            "the user {name:?} already has the password in {}, so it is unchanged: to generate a new one, name a new file",
            path.display()
        );
    }
    save(&context, path)?;
    super::access::set_password(client, global, name, context.password).await?;
    report(path)
}

pub(super) fn report(path: &Path) -> Result<()> {
    if is_stdout(path) {
        return Ok(());
    }
    output::message(format_args!("saved {}", printable(&path.to_string_lossy())))
}
