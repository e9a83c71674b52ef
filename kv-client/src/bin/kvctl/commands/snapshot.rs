//! `kvctl snapshot save`: downloads a backup of the store over HTTP.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use tokio::time::timeout;

use crate::atomic_file::AtomicFile;
use crate::clients::connector;
use crate::options::Global;
use crate::pages::{self, Download, Refused, next_chunk, request};
use crate::progress;

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take an online backup of the whole store, including leases and history
    ///
    /// The backup contains every write acknowledged before the command started. Check it with kvd snapshot
    /// verify, or create a new cluster from it with kvd snapshot restore.
    Save {
        /// Output file; created or replaced only once the backup is complete
        file: PathBuf,
        /// If the node has no leader, back up from its local log, which may be missing recent writes
        #[arg(long)]
        allow_stale: bool,
    },
}

pub(crate) async fn snapshot(global: &Global, command: SnapshotCommand) -> Result<()> {
    let SnapshotCommand::Save { file, allow_stale } = command;
    let path = if allow_stale { "/snapshot?stale=true" } else { "/snapshot" };
    let connector = connector(&global.tls)?;
    let mut last_error = None;
    for endpoint in &global.endpoints {
        match request(&*connector, global, endpoint, path, "a snapshot").await {
            Ok(response) => return save(response, &file).await.with_context(|| file.display().to_string()),
            Err(error) => last_error = Some(error.context(endpoint.clone())),
        }
    }
    let error = last_error.context("no endpoint was given")?;
    if !allow_stale && error.downcast_ref().is_some_and(|refused: &Refused| refused.status.is_server_error())
    {
        say!("hint: if the cluster has lost its quorum, --allow-stale saves the node's local data");
    }
    Err(error)
}

/// Returns the users who would be unable to log in if this node's snapshot were restored into etcd. Returns `None` if the
/// node is down or runs an older release, or if the caller is not root.
pub(crate) async fn locked_out_users(global: &Global, endpoint: &str) -> Option<Vec<String>> {
    timeout(global.timeout, pages::json(global, endpoint, "/snapshot/locked-out-users")).await.ok()?
}

async fn save(mut response: Download<'_>, path: &Path) -> Result<()> {
    let started = Instant::now();
    let total = response.remaining().context("the node's response has no Content-Length")?;
    let mut file = AtomicFile::create(path)?;
    let (bar, mut saved) = (progress::bytes(Some(total)), 0);
    while let Some(part) = next_chunk(&mut response).await? {
        file.write_all(&part)?;
        saved += part.len() as u64;
        bar.set_position(saved);
    }
    bar.finish_and_clear();
    ensure!(
        saved == total,
        "the snapshot is incomplete: the connection closed after {saved} of {total} bytes"
    );
    file.finish()?;
    say!("saved {:.1} MB in {:.2} s", total as f64 / 1e6, started.elapsed().as_secs_f64());
    Ok(())
}
