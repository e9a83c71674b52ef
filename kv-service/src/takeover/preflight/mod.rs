//! `kvd config etcd --preflight`: a dry run of the takeover (the in-place migration from etcd) while etcd is still
//! running.
//!
//! etcd's snapshot stream provides a consistent copy of the database. That copy, plus the WAL up to etcd's applied index,
//! is equivalent to the files left by a clean shutdown, so the real takeover checks and conversion can run on it.

mod etcd;
mod listeners;
mod members;
mod scratch;

use std::fmt;

use kv_client::internal::escape::printable;
use raft_net::connector::Connector;

use super::checks;
use super::source::{Source, error_cause};
use crate::backup::BackupError;
use crate::backup::etcd::directory::EtcdDirectory;
use crate::config::TakeoverConfig;
use crate::config::listen::ListenPlan;
use crate::config::url::Url;
use crate::memory;
use crate::store::Store;
use etcd::{Credentials, Etcd};

/// The check restarts if a compaction, file rotation or membership change in etcd interrupts
/// it.
const MAX_ATTEMPTS: u32 = 3;

/// Why the verdict is not "ready".
#[derive(Debug, thiserror::Error)]
pub(crate) enum PreflightError {
    /// The takeover would fail or wait.
    #[error("not ready: {}", printable(.0))]
    NotReady(String),
    /// The checks could not be completed.
    #[error("not checked: {}", printable(.0))]
    NotChecked(String),
    /// etcd's state changed during the check, so a retry may succeed.
    #[error("not checked: {}", printable(.0))]
    Outdated(String),
}

impl PreflightError {
    fn not_ready(reason: impl fmt::Display) -> Self {
        Self::NotReady(reason.to_string())
    }

    pub(crate) fn not_checked(reason: impl fmt::Display) -> Self {
        Self::NotChecked(reason.to_string())
    }

    /// Classifies a database read error. Invalid contents would also fail the takeover, whereas an I/O error is
    /// inconclusive.
    pub(super) fn from_read_error(error: BackupError) -> Self {
        match &error {
            BackupError::Read { source, .. } if source.kind() != std::io::ErrorKind::Other => {
                Self::not_checked(error_cause(error))
            }
            _ => Self::not_ready(error_cause(error)),
        }
    }
}

pub(crate) struct Preflight<'a> {
    pub(crate) settings: TakeoverConfig,
    pub(crate) ports: &'a ListenPlan,
    pub(crate) advertised: Vec<Url>,
    /// The connector with which the takeover would reach the other members.
    pub(crate) peers: &'a dyn Connector,
    pub(crate) progress: &'a dyn Fn(&str),
}

impl Preflight<'_> {
    /// Runs the preflight. The conversion step blocks the async runtime.
    pub(crate) async fn run(&self) -> Result<(), PreflightError> {
        listeners::check(self.ports).map_err(PreflightError::not_ready)?;
        if !EtcdDirectory::is_in_use(&self.settings.dir)
            .map_err(|error| PreflightError::not_checked(error_cause(error)))?
        {
            return self.check_stopped();
        }
        for _ in 1..MAX_ATTEMPTS {
            match self.check_running().await {
                Err(PreflightError::Outdated(reason)) => (self.progress)(&format!("trying again: {reason}")),
                verdict => return verdict,
            }
        }
        self.check_running().await
    }

    fn check_stopped(&self) -> Result<(), PreflightError> {
        let settings = &self.settings;
        let directory = EtcdDirectory::peek(&settings.dir, Some(&settings.wal_dir))
            .map_err(PreflightError::from_read_error)?;
        let source = Source::new(directory, settings).map_err(PreflightError::not_ready)?;
        if source.position.members.len() > 1 {
            return Err(PreflightError::NotChecked(
                "cannot compare this member with the others because etcd is not running on it: start etcd"
                    .to_owned(),
            ));
        }
        self.convert(source).map(drop)
    }

    async fn check_running(&self) -> Result<(), PreflightError> {
        let credentials = Credentials::new(&self.ports.client);
        let urls = [&self.ports.client.urls[..], &self.advertised].concat();
        let local = Etcd::connect(&urls, &credentials, None).await.map_err(|error| {
            PreflightError::NotChecked(format!(
                "cannot connect to this member's etcd ({error}). {}",
                etcd::CREDENTIALS_HINT
            ))
        })?;
        let listed = local.members().await?;
        let source = self.copy(&local).await?;
        let position = source.position.clone();
        if !self.settings.force_new_cluster {
            if local.members().await? != listed {
                return Err(PreflightError::Outdated(
                    "the cluster membership changed during the check".to_owned(),
                ));
            }
            members::check_list(&position, &listed).map_err(PreflightError::not_ready)?;
            members::check_reachable(self.peers, &position).await.map_err(PreflightError::not_ready)?;
        }
        let store = self.convert(source)?;
        if !self.settings.force_new_cluster {
            for member in &listed {
                let outcome = members::compare(member, &credentials, &store).await?;
                (self.progress)(&outcome);
            }
        }
        Ok(())
    }

    /// Returns what this member's directory would contain if etcd stopped now.
    async fn copy(&self, local: &Etcd) -> Result<Source, PreflightError> {
        let settings = &self.settings;
        let database_bytes = local.status.db_size.cast_unsigned();
        let mut file = scratch::create(settings, database_bytes).map_err(PreflightError::not_checked)?;
        (self.progress)(&format!(
            "copying {} MiB from etcd at {}",
            database_bytes.div_ceil(1 << 20),
            local.url
        ));
        local.snapshot(&mut file).await?;
        let directory = EtcdDirectory::with_snapshot(
            &settings.dir,
            &settings.wal_dir,
            file,
            local.status.raft_applied_index,
        );
        let directory =
            directory.map_err(|error| PreflightError::Outdated(error_cause(error).to_string()))?;
        if directory.log.member_id != local.member_id() {
            return Err(PreflightError::NotChecked(format!(
                "etcd at {} is member {:x}, but the local WAL belongs to member {:x}: pass all of this member's \
                 settings so that the preflight connects to the right etcd",
                local.url,
                local.member_id(),
                directory.log.member_id
            )));
        }
        if let Some(gap) = directory.log.gap() {
            return Err(PreflightError::Outdated(gap));
        }
        Source::new(directory, settings).map_err(PreflightError::not_ready)
    }

    fn convert(&self, source: Source) -> Result<Store, PreflightError> {
        let settings = &self.settings;
        checks::flags(&source.directory, settings).map_err(PreflightError::not_ready)?;
        let database_bytes = source.directory.database_bytes();
        scratch::check_memory(database_bytes, database_bytes).map_err(PreflightError::not_checked)?;
        let (footprint, warnings) = source.measure().map_err(PreflightError::from_read_error)?;
        for warning in warnings {
            (self.progress)(&format!("warning: {warning}"));
        }
        checks::capacity(footprint, settings).map_err(PreflightError::not_ready)?;
        scratch::check_memory(memory::needed_limit(footprint), database_bytes)
            .map_err(PreflightError::not_checked)?;
        let through =
            source.directory.log.unapplied.last().map_or(source.position.applied, |entry| entry.index);
        source.check_members(through, &source.position.members).map_err(PreflightError::not_ready)?;
        let store = source.replay(through).map_err(PreflightError::not_ready)?;
        // Delete the temporary copy before checking free space, because it may be on the data directory's disk.
        drop(source);
        checks::disk_space(footprint, settings).map_err(PreflightError::not_ready)?;
        let stats = store.stats();
        (self.progress)(&format!(
            "converted {} keys at revision {}; kvd needs a memory limit of at least {} MiB for them",
            stats.keys,
            stats.revision,
            memory::needed_limit(footprint).div_ceil(1 << 20)
        ));
        Ok(store)
    }
}
