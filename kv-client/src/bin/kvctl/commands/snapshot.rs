//! `kvctl snapshot save`: downloads a backup of the store over HTTP.

mod succession;

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use tokio::time::timeout;

use crate::clients::{self, connector};
use crate::exit::Usage;
use crate::options::Global;
use crate::output_file::{OutputFile, is_stdout};
use crate::pages::{self, Download, Refused, next_chunk, request};
use crate::progress;

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take an online backup of the whole store, including leases and history
    ///
    /// The backup contains every write acknowledged before the command started. Check it with kvd snapshot
    /// verify, or create a new cluster from it with kvd snapshot restore.
    Save {
        /// Output file, or - for standard output. The file is created or replaced only once the backup is complete
        ///
        /// An existing file is kept as FILE.old-N, unless it is an earlier backup of the same cluster.
        file: PathBuf,
        /// If the node has no leader, back up from its local log, which may be missing recent writes
        #[arg(long)]
        allow_stale: bool,
        /// Never keep an existing file as FILE.old-N
        #[arg(long)]
        force: bool,
    },
}

pub(crate) async fn snapshot(global: &Global, command: SnapshotCommand) -> Result<()> {
    let SnapshotCommand::Save { file, allow_stale, force } = command;
    ensure!(
        !(is_stdout(&file) && io::stdout().is_terminal()),
        Usage("a backup is binary, but standard output is a terminal: redirect it, or name a file")
    );
    let path = if allow_stale { "/snapshot?stale=true" } else { "/snapshot" };
    let connector = connector(&global.tls)?;
    let mut last_error = None;
    for endpoint in &global.endpoints {
        match request(&*connector, global, endpoint, path, "a snapshot").await {
            Ok(response) => {
                return save(global, endpoint, response, &file, force)
                    .await
                    .with_context(|| file.display().to_string());
            }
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

/// Returns the users who would be unable to log in if this node's snapshot were restored into etcd.
pub(crate) async fn locked_out_users(global: &Global, endpoint: &str) -> Result<Vec<String>> {
    timeout(global.timeout, pages::json(global, endpoint, "/snapshot/locked-out-users")).await?
}

async fn save(
    global: &Global,
    endpoint: &str,
    response: Download<'_>,
    path: &Path,
    force: bool,
) -> Result<()> {
    let started = Instant::now();
    let mut output = OutputFile::create(path)?;
    let bytes = download(response, &mut output).await?;
    if let OutputFile::File(file) = &mut output {
        let cluster_id =
            clients::anonymous(global)?.identify(endpoint).await.ok().and_then(|node| node.cluster_id);
        let new = file.sync()?;
        succession::record_cluster(new, cluster_id);
        if !force {
            succession::keep_unless_succeeded(path, new)?;
        }
    }
    output.finish()?;
    say!("saved {:.1} MB in {:.2} s", bytes as f64 / 1e6, started.elapsed().as_secs_f64());
    Ok(())
}

/// Returns the length of the backup.
async fn download(mut response: Download<'_>, output: &mut OutputFile) -> Result<u64> {
    let total = response.remaining().context("the node's response has no Content-Length")?;
    let bar = progress::bytes(Some(total));
    let mut saved = 0;
    while let Some(part) = next_chunk(&mut response).await? {
        output.write_all(&part)?;
        saved += part.len() as u64;
        bar.set_position(saved);
    }
    bar.finish_and_clear();
    ensure!(
        saved == total,
        "the snapshot is incomplete: the connection closed after {saved} of {total} bytes"
    );
    Ok(total)
}
