//! `kvd reset-root`: gives `root` a new password, for whoever holds the CA's key.

use std::fs::File;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kv_client::Context;
use kv_client::command::{AccessChange, ROOT};
use kv_client::internal::escape::printable;
use tempfile::NamedTempFile;

use super::Outcome;
use super::cluster_files::{CONFIG, CONTEXT, ClusterConfig, block_on, route};
use crate::config::ResetRootArgs;

/// Long enough for an election, and for a busy node to hash the password.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn reset_root(args: &ResetRootArgs) -> Outcome {
    let dir = if args.dir.ends_with(CONFIG) { args.dir.with_file_name(".") } else { args.dir.clone() };
    let config = ClusterConfig::read(&dir)?;
    let path = dir.join(CONTEXT);
    let shown = printable(&path.to_string_lossy()).into_owned();
    // A file that is damaged is as lost as one that is missing.
    let earlier = Context::read(&path).ok();
    ensure!(
        earlier.as_ref().is_none_or(|earlier| earlier.user == ROOT),
        "{shown} is the context of another user, so nothing was changed: move it elsewhere"
    );
    let known = config.endpoints(earlier.as_ref());
    let endpoints = route(&args.route, &known);
    let saved = if known.is_empty() { endpoints.clone() } else { known };
    let root = Context::generate(saved, ROOT.to_owned(), Some(config.bundle.clone()));

    // The old file stays until the cluster has the new password, and a directory without room fails before that.
    let write = || {
        let mut file = NamedTempFile::new_in(&dir)?;
        file.write_all(root.to_toml().as_bytes())?;
        file.as_file().sync_all()?;
        io::Result::Ok(file)
    };
    let file = write().with_context(|| format!("cannot write {shown}, so nothing was changed"))?;
    block_on(async {
        let client = config.client(&endpoints, TIMEOUT)?;
        if let Err(error) = client.access().await {
            ensure!(
                !error.is_wrong_password(),
                "the nodes do not have this CA's key: use the {CONFIG} that they run, which during a rotation is the new one"
            );
            let context = format!(
                "cannot log in with the CA's key (expected a quorum of nodes with the CA of this {CONFIG}, on 0.1.11 or later)"
            );
            return Err(error).context(context);
        }
        let change = AccessChange::SetPassword { name: ROOT.to_owned(), password: root.password.clone() };
        client.change_access(change).await.context("cannot set the password; repeat the command")
    })?;
    let publish = || {
        file.persist(&path)?;
        File::open(&dir)?.sync_all()
    };
    publish().with_context(|| format!("cannot write {shown}; repeat the command"))?;
    writeln!(io::stdout(), "root has a new password, which is saved in {shown}")?;
    Ok(ExitCode::SUCCESS)
}
