//! Backup and restore: saves a replica's state to a file, and starts a new cluster from that file.

mod file;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kv_service_node::data_dir::FlagMarker;
use kv_service_node::data_dir::populate::{PopulateError, populate, write_single_node_cluster};
use raft_core::configuration::{Member, MemberRole};
use raft_core::error::ReadError;
use raft_core::node::Consistency;
use raft_core::state_machine::StateMachine;
use raft_core::types::EntryId;
use tokio::task::{JoinHandle, spawn_blocking};

use super::{ExtraOptions, Options, Replica, join_blocking, recovery, schemas, terms};
use super::{cluster_version, versions};
use file::Head;

/// Describes a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    /// The last log entry included in the backup.
    pub last: EntryId,
    /// The [application version](super::Application::VERSION) that determines the format of the state.
    pub version: u32,
}

/// Why a backup or restore failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// No leader has confirmed that this replica is up to date.
    #[error("cannot take a backup: {0}; check that a majority of the replicas is running")]
    Unavailable(#[source] ReadError),
    /// The file cannot be written or read, or is corrupt. An earlier file at the path is unchanged.
    #[error("backup {}: {source}", path.display())]
    #[non_exhaustive]
    File {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The request was rejected and nothing was created. The message gives the cause and the fix.
    #[error("backup: {0}")]
    Refused(String),
}

const WRONG_STATE: &str =
    "this replica's state is wrong: back up another replica, and see `Replica::problem`";

impl From<PopulateError> for BackupError {
    fn from(error: PopulateError) -> Self {
        Self::Refused(error.to_string())
    }
}

impl<M: StateMachine> Replica<M> {
    /// Saves a backup that includes every command completed before the call. Works on any replica. An existing file is
    /// replaced only after the new one is fsynced and verified. The file is readable only by its owner.
    ///
    /// # Errors
    /// [`BackupError`]. A replica that knows its state is wrong saves nothing. While the members merely disagree,
    /// overwriting an existing file is an error.
    pub async fn save_backup(&self, path: impl AsRef<Path>) -> Result<Backup, BackupError> {
        self.proposer.read(Consistency::Linearizable, |_, _| ()).await.map_err(BackupError::Unavailable)?;
        let checked = self.comparison.replay_check.wait_checked();
        self.exit.unless_stopped(checked).await.map_err(BackupError::Unavailable)?;
        self.require_sound_state(self.proposer.deadline()).await.map_err(|error| match error {
            ReadError::Diverged => BackupError::Refused(WRONG_STATE.to_owned()),
            other => BackupError::Unavailable(other),
        })?;
        if let Some(problem) = self.state_problem() {
            if path.as_ref().exists() {
                return Err(BackupError::Refused(format!(
                    "refusing to overwrite the existing backup with state that may be incorrect; choose a new \
                     path. Cause: {problem}"
                )));
            }
            tracing::warn!("this backup may contain incorrect state, so keep the earlier backups: {problem}");
        }
        let observed = self.node().observe();
        let supported = self.versions.supported;
        let standing = self.standing.clone();
        let schemas = Arc::clone(&self.schemas);
        let in_use = self.resources.in_use.clone();
        let path = path.as_ref().to_owned();
        // The view may keep a database open, so a stop waits for it. It goes straight to its thread, because the stop
        // must not depend on whether the caller polls this future.
        let begin = move |state: &M, last: EntryId| {
            let members = observed.borrow().configuration.clone()?;
            let version = supported.version_in(&members);
            let head = Head { last, version, shapes: schemas.local_shapes_for([version]) };
            let view = state.freeze_for(&members);
            let in_use = in_use.subscribe();
            Some(spawn_blocking(move || {
                let _in_use = in_use;
                // The verdict may arrive while the file is written.
                let confirm = || match standing.current().may_share(last.index) {
                    true => Ok(()),
                    false => Err(io::Error::other(WRONG_STATE)),
                };
                file::write(&path, &head, view, confirm)
                    .map_err(|source| BackupError::File { path, source })?;
                Ok(Backup { last, version })
            }))
        };
        let begun = self.proposer.read_in_background(self.proposer.deadline(), begin).await;
        let writing =
            begun.and_then(|begun| begun.ok_or(ReadError::StateLost)).map_err(BackupError::Unavailable)?;
        join(writing).await
    }
}

/// Creates a replica's data directory from a backup, as the only member of a new cluster. Start that replica as usual,
/// then start the other replicas with empty directories and [add](Replica::add_member) them.
///
/// If the state is in a database, the replica's first start replaces that database's contents with the backup.
///
/// Until its first command or membership change, the replica waits while an old replica answers, and stops for good if it
/// meets an old quorum. From then on, old replicas without a quorum stop instead.
///
/// Only the first of [`Options::replicas`] can be restored, because each restore creates a cluster of its own.
///
/// # Errors
/// [`BackupError`], including when the directory already holds data or a listed replica belongs to a cluster.
pub async fn restore_backup(
    path: impl AsRef<Path>,
    options: &Options,
    extra: &ExtraOptions,
) -> Result<Backup, BackupError> {
    let address = options.address.to_string();
    if let Some(first) = options.replicas.first().filter(|first| **first != address) {
        return Err(BackupError::Refused(format!(
            "cannot restore this replica: restore only the first listed replica, {first}. Start this replica \
             with an empty directory, and call add_member on the restored replica"
        )));
    }
    let running = recovery::running_replicas(options.replicas.iter(), extra)
        .await
        .map_err(|refusal| BackupError::Refused(refusal.to_string()))?;
    if let Some((address, _)) = running.iter().find(|(_, other)| other.cluster_id.is_some()) {
        return Err(BackupError::Refused(format!(
            "cannot restore while the replica at {address} belongs to a cluster: stop that replica and move its \
             data directory aside"
        )));
    }
    let path = path.as_ref().to_owned();
    let Options { dir, name, .. } = options.clone();
    let client_address =
        extra.client_address_or(&options.address).map_err(|error| BackupError::Refused(error.to_string()))?;
    let log = extra.log;
    join(spawn_blocking(move || {
        let (Head { last, version, shapes }, state) =
            file::read(&path).map_err(|source| BackupError::File { path, source })?;
        let (newest_version, note) = match version {
            2.. => (cluster_version::VERSIONED, versions::note(version)),
            _ => (cluster_version::FIRST, Vec::new()),
        };
        let member = |id| Member {
            id,
            role: MemberRole::Voter,
            newest_version,
            name,
            peer_address: address,
            client_address,
        };
        let term = terms::after(last.term);
        populate(&dir, |directory, staging| {
            directory.set_marker(FlagMarker::RestorePending, true).map_err(PopulateError::from)?;
            schemas::record_restored(&directory.side_files(), shapes);
            write_single_node_cluster(staging, &log, |id| (member(id), note), last, term, Box::new(state))
        })?;
        Ok(Backup { last, version })
    }))
    .await
}

async fn join(work: JoinHandle<Result<Backup, BackupError>>) -> Result<Backup, BackupError> {
    join_blocking(work).await.map_err(|_cancelled| BackupError::Unavailable(ReadError::Stopped))?
}
