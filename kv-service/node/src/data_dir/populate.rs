//! Creates the data directory of a new cluster from a saved state.
//!
//! All files are written to a staging directory, and then moved into the data directory: first the snapshot, then the log.
//! A node refuses a directory with a snapshot but no log, so it never starts from a partly restored state.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use raft_core::configuration::{Configuration, Member};
use raft_core::fs::{Fs, StdFs};
use raft_core::snapshot::{SnapshotMeta, SnapshotView};
use raft_core::storage::{StoreError, Write};
use raft_core::types::{ClusterId, EntryId, HardState, NodeId, Term, WriteId};
use raft_log::LogOptions;

use super::{
    DataDirError, DataDirectory, FORMAT, LOG, Peers, SNAPSHOTS, Transition, error_sinks, generate_cluster_id,
};

const STAGING_DIR: &str = "restore.part";

#[derive(Debug, thiserror::Error)]
pub enum PopulateError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("data directory {}: already contains data; nothing was changed: move the data aside, or choose another directory", path.display())]
    NotEmpty { path: PathBuf },
    #[error("data directory {}: cannot {doing}: {source}; check the disk, and empty the directory", path.display())]
    Write { doing: &'static str, path: PathBuf, source: io::Error },
    #[error("data directory {}: {reason}; check the disk, and repeat the restore", path.display())]
    Store { path: PathBuf, reason: StoreError },
}

/// Creates and populates the data directory `dir`. `write` receives the locked directory and the staging path where it
/// must put the log and the snapshot.
pub fn populate<T, E: From<PopulateError>>(
    dir: &Path,
    write: impl FnOnce(&DataDirectory, &Path) -> Result<T, E>,
) -> Result<T, E> {
    let directory = begin(dir)?;
    let written = write(&directory, &dir.join(STAGING_DIR))?;
    publish(&directory)?;
    Ok(written)
}

fn io_error(doing: &'static str, dir: &Path) -> impl FnOnce(io::Error) -> PopulateError {
    move |source| PopulateError::Write { doing, path: dir.to_owned(), source }
}

fn begin(dir: &Path) -> Result<DataDirectory, PopulateError> {
    if DataDirectory::identify(&StdFs, dir)?.is_some()
        || dir.join(SNAPSHOTS).exists()
        || dir.join(LOG).exists()
    {
        return Err(PopulateError::NotEmpty { path: dir.to_owned() });
    }
    let directory = DataDirectory::lock(dir)?;
    directory.clear_for(Transition::Restore)?;
    let staging = dir.join(STAGING_DIR);
    if staging.exists() {
        fs::remove_dir_all(&staging).map_err(io_error("remove the files of an earlier restore", dir))?;
    }
    Ok(directory)
}

fn publish(directory: &DataDirectory) -> Result<(), PopulateError> {
    let dir = directory.path();
    let staging = dir.join(STAGING_DIR);
    directory.add_format(FORMAT)?;
    for name in [SNAPSHOTS, LOG] {
        fs::rename(staging.join(name), dir.join(name)).map_err(io_error("rename the new files", dir))?;
        StdFs.sync_dir(dir).map_err(io_error("sync the directory", dir))?;
    }
    fs::remove_dir_all(&staging).map_err(io_error("remove the temporary directory", dir))
}

/// Initialises a new single-node cluster whose `state` is current as of entry `last`. `member` builds the sole voter and
/// its metadata from the new node id. That voter's `newest_version` becomes the cluster version.
pub fn write_single_node_cluster(
    dir: &Path,
    log: &LogOptions,
    member: impl FnOnce(NodeId) -> (Member, Vec<u8>),
    last: EntryId,
    current_term: Term,
    state: Box<dyn SnapshotView>,
) -> Result<(Member, ClusterId), PopulateError> {
    let directory = DataDirectory::lock(dir)?;
    let id = directory.open(log, &error_sinks().0, Peers::Unknown)?.node_id;
    let (member, metadata) = member(id);
    let configuration = Configuration::new(member.newest_version, vec![member.clone()])
        .map_err(|reason| PopulateError::Store { path: dir.to_owned(), reason: Arc::new(reason) })?;
    let configuration = configuration.with_notes([(id, metadata)].into());
    let cluster = generate_cluster_id()?;
    let hard_state = HardState { cluster_id: Some(cluster), current_term, voted_for: Some(id) };
    let meta =
        SnapshotMeta { last, configuration_index: last.index, configuration: Some(Arc::new(configuration)) };
    write_first_snapshot(&directory, log, hard_state, meta, state)?;
    Ok((member, cluster))
}

/// Writes the initial snapshot to a directory with an empty log, and makes the log start after it.
pub fn write_first_snapshot<F: Fs>(
    directory: &DataDirectory<F>,
    log: &LogOptions,
    hard_state: HardState,
    meta: SnapshotMeta,
    state: Box<dyn SnapshotView>,
) -> Result<(), PopulateError> {
    let (sinks, errors) = error_sinks();
    let check = || match errors.try_recv() {
        Ok(reason) => Err(PopulateError::Store { path: directory.path().to_owned(), reason }),
        Err(_none) => Ok(()),
    };
    let open = || directory.open(log, &sinks, Peers::Unknown);
    // The hard state is written first, so that the snapshot's term never exceeds the stored current term.
    open()?.write(Write { id: WriteId::default().next(), hard_state: Some(hard_state), ..Write::default() });
    check()?;
    let last = meta.last;
    open()?.save(meta, state);
    check()?;
    // Opening the empty log resets it to start after the snapshot. Open only the log, to avoid reading the snapshot back
    // again.
    raft_log::open(
        &directory.path.join(LOG),
        directory.fs.clone(),
        &directory.fit_to_disk(log),
        last,
        sinks.log.clone(),
    )
    .map_err(|source| DataDirError::Log { source: Box::new(source), damaged: Vec::new() })?;
    check()
}
