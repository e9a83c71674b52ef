//! The data of etcd on this member, and its conversion into a store.

use std::sync::{Mutex, PoisonError};

use super::plan::Position;
use super::{checks, replay};
use crate::backup::BackupError;
use crate::backup::etcd::folder::{EtcdFolder, Unusable};
use crate::config::TakeoverConfig;
use crate::store::{Keep, Store};

/// A locked data directory of etcd. All methods block.
pub(super) struct Source {
    pub(super) folder: EtcdFolder,
    pub(super) position: Position,
    /// The result of the last conversion, with its last entry. The other members get the same one.
    converted: Mutex<Option<(u64, Store)>>,
}

impl Source {
    pub(super) fn new(folder: EtcdFolder, settings: &TakeoverConfig) -> Result<Self, String> {
        let members = checks::members(&folder, settings)?;
        let position = Position::of(&folder, &settings.name, members);
        Ok(Self { folder, position, converted: Mutex::default() })
    }

    /// Checks the resources for this member's own data, without holding its values in memory.
    pub(super) fn check_resources(
        &self,
        settings: &TakeoverConfig,
    ) -> Result<Result<(), String>, BackupError> {
        if checks::certainly_fits(&self.folder, settings) {
            return Ok(Ok(()));
        }
        let (loaded, _) = self.folder.read_database(Keep::Summary)?;
        Ok(checks::resources(loaded.summary.footprint, settings))
    }

    /// Returns the state after the entry `through`.
    pub(super) fn convert(&self, through: u64) -> Result<Store, String> {
        let mut converted = self.converted.lock().unwrap_or_else(PoisonError::into_inner);
        converted.take_if(|(last, _)| *last != through);
        if let Some((_, store)) = &*converted {
            return Ok(store.clone());
        }
        let (loaded, warnings) = self.folder.read_database(Keep::Everything).map_err(reason)?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let mut store = loaded.store;
        let entries = self.folder.log.unapplied.iter().take_while(|entry| entry.index <= through);
        replay::apply(&mut store, &self.folder.alarms, entries)?;
        *converted = Some((through, store.clone()));
        Ok(store)
    }
}

/// The part of an error that a refusal of the takeover does not say by itself.
pub(super) fn reason(error: BackupError) -> String {
    if let BackupError::Read { source, .. } = &error
        && let Some(Unusable(reason)) = source.get_ref().and_then(|inner| inner.downcast_ref())
    {
        return reason.clone();
    }
    match error {
        // The remedy of a restore is to empty the directory.
        BackupError::Write { source, .. } => source.to_string(),
        BackupError::Store { reason, .. } => reason.to_string(),
        other => other.to_string(),
    }
}
