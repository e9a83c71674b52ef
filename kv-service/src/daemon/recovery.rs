//! Recovers from quorum loss by making one surviving node the only voter of a new cluster. Used by `kvd recover` and
//! `--force-new-cluster`.
//!
//! [`peer_check`] checks that the cluster no longer works. [`PreparedRecovery`] changes the directory. [`advance`] completes the
//! recovery when the node starts. [`force`] runs the recovery for `--force-new-cluster`.

mod advance;
mod force;
mod peer_check;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::Receiver;

use raft_core::configuration::MemberRole;
use raft_core::fs::Fs;
use raft_core::lone_survivor::{Recovery, RecoveryError, Report, force_new_cluster, recover_alone};
use raft_core::node::Sinks;
use raft_core::storage::StoreError;
use raft_core::types::ClusterId;
use raft_log::{LogOptions, Verify};
use raft_net::connector::Connector;
use raft_net::tls::TlsError;

use crate::backup::salvage;
use crate::node::Address;
use crate::node::data_dir::{DataDirError, DataDirectory, Opened, Peers, error_sinks, superseded_file};
pub(super) use advance::complete;
pub(super) use force::force_once;
pub use peer_check::Alive;

/// The reason why `kvd recover` did not recover the node.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The directory contains no node.
    #[error("data directory {}: contains no node; nothing was changed: correct --dir", path.display())]
    NoNode {
        /// The path of the data directory.
        path: PathBuf,
    },
    /// The node cannot be recovered.
    #[error("data directory {}: {source}", path.display())]
    Unfit {
        /// The path of the data directory.
        path: PathBuf,
        /// The reason why the node cannot be recovered.
        source: RecoveryError,
    },
    /// The cluster still works, or may still work.
    #[error("nothing was changed: {0}")]
    Alive(#[from] Alive),
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The runtime for querying the other members cannot start.
    #[error("cannot query the other members: {0}")]
    Runtime(#[source] io::Error),
    /// The log could not be written. The write may be incomplete, so run `kvd recover` again.
    #[error("data directory {}: {reason}; repair the disk, then run kvd recover again", path.display())]
    Write {
        /// The path of the data directory.
        path: PathBuf,
        /// The underlying log error.
        reason: StoreError,
    },
    /// The revision cannot advance this far. Nothing was changed.
    #[error("cannot advance the revision by {0}: the maximum is 2^62; choose a smaller --bump-revision")]
    Bump(u64),
}

impl RecoverError {
    pub(super) fn is_corruption(&self) -> bool {
        match self {
            Self::DataDir(directory) => directory.is_corruption(),
            Self::NoNode { path } => salvage::has_snapshot(path),
            Self::Unfit { source: RecoveryError::Damaged { .. }, .. } => true,
            _ => false,
        }
    }
}

/// Opens the directory and verifies the whole log, because after a recovery there are no peers to repair it from. Ignores
/// corrupt entries that a snapshot covers.
fn open_verified<F: Fs>(
    directory: &DataDirectory<F>,
    log: &LogOptions,
    sinks: &Sinks,
) -> Result<Opened<F>, DataDirError> {
    let mut opened = directory.open(&LogOptions { verify: Verify::All, ..*log }, sinks, Peers::Unknown)?;
    let covered = opened.newest_snapshot().last.index;
    opened.recovered.damaged.retain(|index| *index > covered);
    Ok(opened)
}

/// The open directory of a node that can be recovered.
pub(crate) struct PreparedRecovery<F: Fs> {
    opened: Opened<F>,
    errors: Receiver<StoreError>,
    recovery: Recovery,
}

impl<F: Fs> PreparedRecovery<F> {
    /// Opens the directory and plans the recovery. Fails if the node is already the only voter, unless `is_forced`.
    pub(crate) fn prepare(
        directory: &DataDirectory<F>,
        log: &LogOptions,
        new_cluster: ClusterId,
        is_forced: bool,
    ) -> Result<Self, RecoverError> {
        let (sinks, errors) = error_sinks();
        let opened = open_verified(directory, log, &sinks)?;
        let recover = if is_forced { force_new_cluster } else { recover_alone };
        let recovery = recover(opened.node_id, &opened.recovered, opened.newest_snapshot(), new_cluster)
            .map_err(|source| RecoverError::Unfit { path: directory.path().to_owned(), source })?;
        Ok(Self { opened, errors, recovery })
    }

    pub(crate) const fn report(&self) -> &Report {
        &self.recovery.report
    }

    /// The role of the node in the old cluster.
    pub(crate) fn role(&self) -> MemberRole {
        let local =
            self.opened.configuration().and_then(|configuration| configuration.member(self.opened.node_id));
        local.map_or(self.report().survivor.role, |member| member.role)
    }

    /// Fails if the cluster may still be working, or if another member was already recovered.
    pub(crate) async fn check_others(
        &self,
        directory: &DataDirectory<F>,
        listed: &[Address],
        connector: &Arc<dyn Connector>,
    ) -> Result<(), RecoverError> {
        if let Some(old_cluster) = self.report().old_cluster
            && directory.is_superseded(old_cluster)?
        {
            return Err(
                Alive::Superseded { file: directory.path().join(superseded_file(old_cluster)) }.into()
            );
        }
        Ok(peer_check::check_members(self.report(), self.opened.configuration(), listed, connector).await?)
    }

    /// Durably makes the node the only member of a new cluster.
    pub(crate) fn apply(
        self,
        directory: &DataDirectory<F>,
        bump: Option<u64>,
    ) -> Result<Report, RecoverError> {
        let was_voter =
            self.opened.configuration().is_none_or(|old| old.quorum().contains(self.opened.node_id));
        let Self { opened, errors, recovery: Recovery { write, report } } = self;
        if let Some(old_cluster) = report.old_cluster {
            directory.add_ancestor(old_cluster)?;
        }
        directory.add_recovery(report.new_cluster, bump)?;
        opened.write(write);
        let failed = |reason| RecoverError::Write { path: directory.path().to_owned(), reason };
        errors.try_iter().next().map_or(Ok(()), |reason| Err(failed(reason)))?;
        if !was_voter {
            directory.await_first_write()?;
        }
        Ok(report)
    }
}
