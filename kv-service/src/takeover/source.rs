//! The input of a takeover: this member's etcd data directory, and its conversion into a store.

use std::sync::{Mutex, PoisonError};

use anyhow::{Result, anyhow};

use super::plan::Position;
use super::{checks, replay};
use crate::backup::BackupError;
use crate::backup::etcd::directory::{EtcdDirectory, Member, Unusable};
use crate::config::TakeoverConfig;
use crate::store::{Footprint, Keep, Store};

/// A locked etcd data directory. All methods block.
pub(super) struct Source {
    pub(super) directory: EtcdDirectory,
    pub(super) position: Position,
    force_new_cluster: bool,
    /// The last converted store and its log index, cached for sending to the other members.
    converted: Mutex<Option<(u64, Store)>>,
}

impl Source {
    pub(super) fn new(directory: EtcdDirectory, settings: &TakeoverConfig) -> Result<Self> {
        let members = checks::members(&directory, settings)?;
        let position = Position::from_directory(&directory, &settings.name, members);
        Ok(Self {
            directory,
            position,
            force_new_cluster: settings.force_new_cluster,
            converted: Mutex::default(),
        })
    }

    /// Measures the database without holding its values in memory. Also returns warnings about data that cannot be
    /// migrated.
    pub(super) fn measure(&self) -> Result<(Footprint, Vec<String>), BackupError> {
        let (loaded, warnings) = self.directory.read_database(Keep::Summary)?;
        Ok((loaded.summary.footprint, warnings))
    }

    /// If the WAL contains unapplied membership changes, checks that applying them up to `through` yields `voters`.
    pub(super) fn check_members(&self, through: u64, voters: &[Member]) -> Result<()> {
        match self.directory.log.unapplied.iter().rfind(|entry| entry.request.is_none()) {
            Some(change) if !self.force_new_cluster && !self.directory.has_voters(through, voters) => {
                Err(replay::uncertain_entry_error(change, "a membership change"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the state after the entry `through`.
    pub(super) fn replay(&self, through: u64) -> Result<Store> {
        let EtcdDirectory { log, alarms, auth_revision, .. } = &self.directory;
        let (loaded, _warnings) = self.directory.read_database(Keep::Everything).map_err(error_cause)?;
        let mut store = loaded.store;
        let entries = log.unapplied.iter().take_while(|entry| entry.index <= through);
        replay::apply(&mut store, alarms, *auth_revision, entries)?;
        Ok(store)
    }

    /// Like [`replay`](Self::replay), but caches the result so that it can be sent to the other members.
    pub(super) fn convert(&self, through: u64) -> Result<Store> {
        let mut converted = self.converted.lock().unwrap_or_else(PoisonError::into_inner);
        converted.take_if(|(last, _)| *last != through);
        if let Some((_, store)) = &*converted {
            return Ok(store.clone());
        }
        let store = self.replay(through)?;
        *converted = Some((through, store.clone()));
        Ok(store)
    }
}

/// Extracts the cause from an error, without the path and advice that the takeover's own message supplies.
pub(super) fn error_cause(error: BackupError) -> anyhow::Error {
    if let BackupError::Read { source, .. } = &error
        && let Some(Unusable(reason)) = source.get_ref().and_then(|inner| inner.downcast_ref())
    {
        return anyhow!("{reason}");
    }
    match error {
        // Omit the restore's advice to empty the directory, which does not apply to a takeover.
        BackupError::Write { source, .. } => source.into(),
        BackupError::Store { reason, .. } => anyhow!("{reason}"),
        other => other.into(),
    }
}
