//! `kvd rotate-ca`: writes the files that move a cluster to a new CA, and says which clients need what.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use kv_client::internal::authority::Authority;
use kv_client::internal::escape::{printable, shell_operand, shell_word};
use kv_client::{Client, Context};

use super::Outcome;
use super::cluster_files::{
    CA, CONFIG, CONTEXT, ClusterConfig, block_on, client_options, create_files, new_ca, route,
};
use crate::config::RotateCaArgs;

const TRANSITION: &str = "transition.toml";

/// The files do not depend on the cluster, so one that is out of reach delays them only this long.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A user that logs in with certificates from the cluster.
struct CertificateUser {
    name: String,
    roles: Vec<String>,
}

/// What the running cluster says.
struct Survey {
    users: Result<Vec<CertificateUser>>,
    rejects_context: bool,
}

/// In the transition, nodes trust both CAs, and send the old CA's certificate for the new one. So they work with nodes
/// and clients that trust either.
pub(super) fn rotate_ca(args: &RotateCaArgs) -> Outcome {
    let config = ClusterConfig::read(&args.old)?;
    let context_path = args.old.join(CONTEXT);
    let root = context_path.exists().then(|| Context::read(&context_path)).transpose()?;
    let endpoints = route(&args.route, &config.endpoints(root.as_ref()));
    let survey = block_on(async { Ok(survey(&config, root.clone(), endpoints).await) })?;
    let root = root.filter(|_| !survey.rejects_context);

    let new = new_ca()?;
    let link = config.authority.vouch_for(&Authority::new(&new.certificate, &new.key)?)?;
    let mut files = vec![(CA, new.certificate.clone())];
    if let Some(mut root) = root.clone() {
        root.ca = Some(new.certificate.clone());
        files.push((CONTEXT, root.to_toml()));
    }
    files.push((TRANSITION, config.with_ca(&(config.bundle.clone() + &new.certificate + &link), &new.key)));
    files.push((CONFIG, config.with_ca(&new.certificate, &new.key)));
    create_files(&args.new, &files)?;
    print_steps(args, root.is_some(), &survey.users)?;
    Ok(ExitCode::SUCCESS)
}

async fn survey(config: &ClusterConfig, root: Option<Context>, endpoints: Vec<String>) -> Survey {
    let has_context = root.is_some();
    if let Some(mut root) = root {
        root.endpoints.clone_from(&endpoints);
        let users = async { certificate_users(&root.client(client_options(TIMEOUT))?).await }.await;
        let error = users.as_ref().err().and_then(|error| error.downcast_ref());
        if !error.is_some_and(kv_client::Error::is_wrong_password) {
            return Survey { users, rejects_context: false };
        }
    }
    let users = async { certificate_users(&config.client(&endpoints, TIMEOUT)?).await }.await;
    Survey { users, rejects_context: has_context }
}

async fn certificate_users(client: &Client) -> Result<Vec<CertificateUser>> {
    client.allow_relays();
    let Some(certificates) = client.certificates().await? else { return Ok(Vec::new()) };
    let users = client.access().await?.users.into_iter();
    let users = users.filter(|(name, _)| certificates.logins.contains_key(name));
    Ok(users.map(|(name, roles)| CertificateUser { name, roles }).collect())
}

fn print_steps(args: &RotateCaArgs, has_context: bool, users: &Result<Vec<CertificateUser>>) -> Result<()> {
    let mut out = io::stdout().lock();
    let kvctl = format!("kvctl --context {}", shell_word(&args.new.join(CONTEXT).to_string_lossy()));
    writeln!(
        out,
        "\n1. On one machine at a time, install {TRANSITION} as the config file, and restart kvd."
    )?;
    if !has_context {
        let old = printable(&args.old.to_string_lossy()).into_owned();
        let new = shell_word(&args.new.to_string_lossy());
        writeln!(
            out,
            "   {old} has no {CONTEXT} with root's current password, so then run: kvd reset-root {new}"
        )?;
    }
    writeln!(out, "2. Give every client the new CA: repeat its user add with {kvctl}, or copy {CA}.")?;
    match users {
        Ok(users) if users.is_empty() => {
            writeln!(out, "   No user has a client certificate from user add --cert.")?
        }
        Ok(users) => {
            writeln!(out, "   These users also need a new client certificate:")?;
            for CertificateUser { name, roles } in users {
                let roles =
                    String::from_iter(roles.iter().map(|role| format!(" --role={}", shell_word(role))));
                writeln!(
                    out,
                    "     {kvctl} user add {}",
                    shell_operand(name, &format!("{roles} --cert DIR"))
                )?;
            }
        }
        Err(error) => writeln!(
            out,
            "   The cluster did not say which users need a new client certificate: {}",
            printable(&format!("{error:#}"))
        )?,
    }
    writeln!(out, "   Any other client certificate from the old CA needs one from user add --cert.")?;
    writeln!(
        out,
        "3. Once {kvctl} doctor names no client certificate, install the new {CONFIG} as in step 1.\n   \
         The old CA then gives no access."
    )?;
    Ok(())
}
