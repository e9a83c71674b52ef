//! The input of a takeover: this member's etcd data directory, and its conversion into a store.

use anyhow::{Result, anyhow};
use parking_lot::Mutex;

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
    /// The contents of the database, from [`measure_and_keep`](Self::measure_and_keep) until their first use.
    kept: Mutex<Option<Store>>,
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
            kept: Mutex::default(),
            converted: Mutex::default(),
        })
    }

    /// Measures the database without holding its values in memory. Also returns warnings about data that cannot be
    /// migrated.
    pub(super) fn measure(&self) -> Result<(Footprint, Vec<String>), BackupError> {
        let (loaded, warnings) = self.directory.read_database(Keep::Summary)?;
        Ok((loaded.summary.footprint, warnings))
    }

    /// Like [`measure`](Self::measure), but keeps the data if it takes at most half of `memory_limit`, so that the
    /// database is read only once. Larger data must not be loaded before it is known to fit.
    pub(super) fn measure_and_keep(
        &mut self,
        memory_limit: Option<u64>,
    ) -> Result<(Footprint, Vec<String>), BackupError> {
        let limit = memory_limit.unwrap_or(0);
        if self.directory.database_bytes() <= limit
            && let Ok((loaded, warnings)) = self.directory.read_database_within(limit / 2)
        {
            self.kept = Mutex::new(Some(loaded.store));
            return Ok((loaded.summary.footprint, warnings));
        }
        self.measure()
    }

    pub(super) fn take_kept(&self) -> Option<Store> {
        self.kept.lock().take()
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
        let mut store = match self.take_kept() {
            Some(store) => store,
            None => self.directory.read_database(Keep::Everything).map_err(error_cause)?.0.store,
        };
        let entries = log.unapplied.iter().take_while(|entry| entry.index <= through);
        replay::apply(&mut store, alarms, *auth_revision, entries)?;
        Ok(store)
    }

    /// Like [`replay`](Self::replay), but caches the result so that it can be sent to the other members.
    pub(super) fn convert(&self, through: u64) -> Result<Store> {
        let mut converted = self.converted.lock();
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

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::layout::{ETCD_DATABASE, ETCD_WAL, MEMBER};

    const DATABASE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/etcd-snapshots/3.5.db");

    /// Creates an etcd directory whose WAL holds only the IDs of the member and its cluster.
    fn source_in(dir: &Path) -> Source {
        let ids = b"\x08\x07\x10\x08";
        let mut record = b"\x08\x01\x10".to_vec();
        prost::encoding::encode_varint(crc32c::crc32c(ids).into(), &mut record);
        record.extend(b"\x1a\x04".iter().chain(ids));
        let frame = [&(record.len() as u64).to_le_bytes()[..], &record].concat();
        let database = fs::read(DATABASE).unwrap();
        for (file, bytes) in [(ETCD_DATABASE.into(), database), (Path::new(ETCD_WAL).join("0.wal"), frame)] {
            let path = dir.join(MEMBER).join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
        let directory = EtcdDirectory::open(dir, None).unwrap();
        let position = Position::from_directory(&directory, "n1", Vec::new());
        Source {
            directory,
            position,
            force_new_cluster: false,
            kept: Mutex::default(),
            converted: Mutex::default(),
        }
    }

    #[test]
    fn a_database_that_fits_in_memory_is_read_once() {
        for (memory_limit, is_kept) in [(Some(1 << 30), true), (Some(1000), false), (None, false)] {
            let dir = tempfile::tempdir().unwrap();
            let mut source = source_in(dir.path());
            let expected = source.replay(0).unwrap().checkpoint();
            assert_eq!(source.measure_and_keep(memory_limit).unwrap(), source.measure().unwrap());
            fs::write(dir.path().join(MEMBER).join(ETCD_DATABASE), "").unwrap();
            let replayed = source.replay(0).ok().map(|store| store.checkpoint());
            assert_eq!(replayed, is_kept.then_some(expected));
            assert!(source.take_kept().is_none(), "the source must not pin a second copy of the data");
        }
    }

    #[test]
    fn a_load_stops_when_it_exceeds_its_memory() {
        let dir = tempfile::tempdir().unwrap();
        let source = source_in(dir.path());
        let size = source.measure().unwrap().0.size();
        assert!(source.directory.read_database_within(size).is_ok());
        assert!(source.directory.read_database_within(size / 10).is_err());
    }
}
