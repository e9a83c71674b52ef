//! `kvctl snapshot save`: downloads a backup of the store over HTTP.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use kv_client::layout::Reader;
use tokio::time::timeout;

use crate::atomic_file::AtomicFile;
use crate::clients::connector;
use crate::options::Global;
use crate::pages::{self, Download, Refused, next_chunk, request};
use crate::progress;

/// How many bytes of a backup contain its [`Position`].
const HEAD_BYTES: usize = 38;

/// A restore, a recovery and a takeover all move the log index past this.
const RESTORED_INDEX: u64 = 1_000_000_000;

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
        /// Replace the file even if it holds a later state than the cluster, as it does after the cluster has lost its data
        #[arg(long)]
        force: bool,
    },
}

pub(crate) async fn snapshot(global: &Global, command: SnapshotCommand) -> Result<()> {
    let SnapshotCommand::Save { file, allow_stale, force } = command;
    let path = if allow_stale { "/snapshot?stale=true" } else { "/snapshot" };
    let connector = connector(&global.tls)?;
    let mut last_error = None;
    for endpoint in &global.endpoints {
        match request(&*connector, global, endpoint, path, "a snapshot").await {
            Ok(response) => {
                return save(response, &file, force).await.with_context(|| file.display().to_string());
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

/// Returns the users who would be unable to log in if this node's snapshot were restored into etcd. Returns `None` if the
/// node is down or runs an older release, or if the caller is not root.
pub(crate) async fn locked_out_users(global: &Global, endpoint: &str) -> Option<Vec<String>> {
    timeout(global.timeout, pages::json(global, endpoint, "/snapshot/locked-out-users")).await.ok()?
}

async fn save(mut response: Download<'_>, path: &Path, force: bool) -> Result<()> {
    let started = Instant::now();
    let total = response.remaining().context("the node's response has no Content-Length")?;
    let mut file = AtomicFile::create(path)?;
    let (bar, mut saved) = (progress::bytes(Some(total)), 0);
    let mut head = Vec::new();
    while let Some(part) = next_chunk(&mut response).await? {
        if !force && head.len() < HEAD_BYTES {
            head.extend_from_slice(&part);
            if let Some(position) = Position::parse(&head) {
                check_replacement(path, position, total)?;
            }
        }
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

/// How far the cluster in a backup had come.
#[derive(Clone, Copy)]
struct Position {
    index: u64,
    revision: u64,
    cluster_time: u64,
}

impl Position {
    /// Reads the header record, which begins alike in all formats of the store's snapshots.
    fn parse(head: &[u8]) -> Option<Self> {
        let [1, 1..=3, _, _, _, _, body @ ..] = head else { return None };
        let mut body = Reader::new(body);
        let index = body.u64()?;
        let revision = body.u64()?;
        let _oldest_revision = body.u64()?;
        Some(Self { index, revision, cluster_time: body.u64()? })
    }
}

/// Fails if the file at `path` has data that a backup of `bytes` at `new` cannot have succeeded.
fn check_replacement(path: &Path, new: Position, bytes: u64) -> Result<()> {
    let Ok(mut file) = File::open(path) else { return Ok(()) };
    let metadata = file.metadata()?;
    let old_bytes = metadata.len();
    let mut head = [0; HEAD_BYTES];
    let old = file.read_exact(&mut head).ok().and_then(|()| Position::parse(&head));
    let is_emptier = match old {
        Some(old) => {
            let is_younger = new.index < RESTORED_INDEX && new.cluster_time < old.cluster_time;
            new.revision < old.revision || (is_younger && bytes < old_bytes)
        }
        // The file may be in etcd's format. It comes from another cluster if this one started empty after it was written.
        None => {
            let age = metadata.modified()?.elapsed().unwrap_or_default();
            new.index < RESTORED_INDEX && age > Duration::from_micros(new.cluster_time) && bytes < old_bytes
        }
    };
    ensure!(
        !is_emptier,
        "the file was not replaced, because it holds data that the cluster, at revision {}, has never reached. If the \
         cluster has lost its data, restore this file with kvd snapshot restore. Otherwise, choose another file, or add \
         --force",
        new.revision
    );
    Ok(())
}
