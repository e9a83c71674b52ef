//! Reports a backup that has vanished from its target, as when a share is not mounted or a bucket was emptied.
//!
//! The leader refills an empty target at once, after which everything looks healthy. Each node therefore records in its
//! data directory what it has seen in the target. A leader that misses it first uploads the empty object [`VANISHED`].
//! The warning lasts as long as that flag: it survives restarts and leader changes, and ends when the share is mounted
//! again or the operator deletes the flag.
//!
//! Invariant (no false alarm): retention always keeps a full backup, so only an outside cause removes the last one.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use raft_core::fs::Fs;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::catalog::Catalog;
use super::health::{Health, Warning};
use super::hint_file::{self, Hint};
use super::names::VANISHED;
use super::target::Target;
use crate::config::BackupConfig;
use crate::node::data_dir::SmallFile;

/// What a node has seen of its cluster's backup. The numbers are stored.
#[derive(Clone, Copy, Debug)]
pub(super) enum Seen {
    AnyObject = 1,
    FullBackup = 2,
}

pub(super) struct Witness {
    target_hash: u64,
    /// A hash of the target's location and the cluster id, and the highest [`Seen`].
    record: Mutex<Option<Hint>>,
    save: Box<dyn Fn(Hint) -> io::Result<()> + Send + Sync>,
    is_warning: AtomicBool,
}

impl Witness {
    pub(super) fn load(fs: impl Fs, settings: &BackupConfig) -> Self {
        let path = settings.data_dir.join(SmallFile::BackupSeen.name());
        Self {
            target_hash: xxh3_64(settings.target.as_os_str().as_bytes()),
            record: Mutex::new(hint_file::read(&fs, &path).ok()),
            save: Box::new(move |record| hint_file::write(&fs, &path, Some(record))),
            is_warning: false.into(),
        }
    }

    fn backup_id(&self, cluster: &str) -> u64 {
        xxh3_64_with_seed(cluster.as_bytes(), self.target_hash)
    }

    fn has_seen(&self, cluster: &str, seen: Seen) -> bool {
        self.record.lock().is_some_and(|(id, level)| id == self.backup_id(cluster) && level >= seen as u64)
    }

    /// Blocks when it has something new to record.
    pub(super) fn record(&self, cluster: &str, seen: Seen) {
        if !self.has_seen(cluster, seen) {
            let record = (self.backup_id(cluster), seen as u64);
            *self.record.lock() = Some(record);
            // Ignore errors, so that a full data disk does not stop the backup.
            _ = (self.save)(record);
        }
    }

    /// Compares a listing with the record. The leader calls this before it starts or continues a chain.
    pub(super) fn check(
        &self,
        target: &dyn Target,
        health: &Health,
        cluster: &str,
        catalog: &Catalog,
    ) -> io::Result<()> {
        let is_empty = catalog.objects().next().is_none();
        let lacks_full = !catalog.objects().any(|object| object.is_full());
        let has_vanished = (is_empty && self.has_seen(cluster, Seen::AnyObject))
            || (lacks_full && self.has_seen(cluster, Seen::FullBackup));
        if has_vanished && !catalog.has_vanished_flag {
            target.create(&flag(cluster), 0, &|_| Ok(()))?;
        }
        self.set_warning(health, cluster, has_vanished || catalog.has_vanished_flag);
        Ok(())
    }

    /// Ends the warning once the flag is gone.
    pub(super) fn recheck(&self, target: &dyn Target, health: &Health, cluster: &str) -> io::Result<()> {
        if self.is_warning.load(Ordering::Relaxed) && !target.exists(&flag(cluster))? {
            self.set_warning(health, cluster, false);
        }
        Ok(())
    }

    fn set_warning(&self, health: &Health, cluster: &str, is_warning: bool) {
        self.is_warning.store(is_warning, Ordering::Relaxed);
        let text = is_warning.then(|| {
            format!(
                "has lost this cluster's earlier restore points, because their objects have vanished, so the leader \
                 has started a new backup there. If the target's file system is not mounted, mount it. Otherwise \
                 find out what removed the objects, and delete {} in the target to clear this warning",
                flag(cluster)
            )
        });
        health.set_warning(Warning::Vanished, text);
    }
}

fn flag(cluster: &str) -> String {
    format!("{cluster}/{VANISHED}")
}
