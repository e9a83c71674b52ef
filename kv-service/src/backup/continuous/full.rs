//! Uploads and verifies the full backups of a continuous backup, and decides when the next is due.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, Read};
use std::path::Path;
use std::thread;

use raft_core::state_machine::StateMachine;
use tokio::runtime::Builder;
use tokio::sync::mpsc::{Receiver, channel};

use super::catalog::{Catalog, Chain};
use super::names::{Kind, Object};
use super::target::Target;
use crate::backup::format::{self, Contents, ReadError};
use crate::backup::sending::BackupSender;
use crate::store::Store;
use crate::store::journal::HistoryPoint;

/// However small the store is, this many bytes of entries may accumulate between full backups.
const MIN_REPLAY_BYTES: u64 = 256 << 20;

/// An upper bound on the size of a snapshot's first record.
const HEAD_BYTES: u64 = 4096;

/// When a backup chain needs its next full backup.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FullBackupDue {
    /// Now, because the end of the chain cannot be restored from any full backup.
    Missing,
    /// Now, because the latest full backup is old, or a restore would replay too many entries.
    Stale,
    /// After this many more bytes of entries.
    After(u64),
}

/// How many bytes of entries may follow `full` before the next full backup is due.
pub(super) fn max_replay_bytes(full: &Object) -> u64 {
    MIN_REPLAY_BYTES.max(2 * full.bytes)
}

/// Decides when `chain` needs its next full backup. The latest one is stale if it was taken at or before
/// `stale_cutoff_ms` and entries follow it.
pub(super) fn due(chain: &Chain, stale_cutoff_ms: Option<u64>) -> FullBackupDue {
    let newest =
        chain.full_backups().next_back().filter(|_| chain.restorable_index() == Some(chain.end().index));
    let Some(full) = newest else { return FullBackupDue::Missing };
    let bytes: u64 = chain.entries_between(full.end.index + 1, u64::MAX).map(|object| object.bytes).sum();
    let is_stale =
        bytes > 0 && stale_cutoff_ms.is_some_and(|stale_cutoff_ms| full.end.time_ms <= stale_cutoff_ms);
    match max_replay_bytes(full).saturating_sub(bytes) {
        left if left > 0 && !is_stale => FullBackupDue::After(left),
        _ => FullBackupDue::Stale,
    }
}

/// Caches verification results for full backups. Each backup is read at most twice: once while it is the latest, and once
/// before retention deletes the objects it supersedes.
#[derive(Debug, Default)]
pub(super) struct IntegrityCache {
    /// Maps the key of each full backup that was verified for retention to whether it was intact.
    retention_results: BTreeMap<String, bool>,
    cluster_times: BTreeMap<String, Option<u64>>,
    /// The key of the latest full backup, and whether it was intact.
    newest: Option<(String, bool)>,
}

/// Downloads the object and verifies its hash.
fn verify(target: &dyn Target, full: &Object) -> io::Result<bool> {
    match format::check(BufReader::with_capacity(256 << 10, target.open(&full.key)?), full.bytes) {
        Ok(()) => Ok(true),
        Err(ReadError::Io(error)) => Err(error),
        Err(_) => {
            tracing::error!("full backup {} is corrupt; ignoring it", full.key);
            Ok(false)
        }
    }
}

impl IntegrityCache {
    /// Evicts the results for deleted objects.
    pub(super) fn retain(&mut self, catalog: &Catalog) {
        let fulls: BTreeSet<_> =
            catalog.objects().filter(|object| object.is_full()).map(|object| &object.key).collect();
        self.retention_results.retain(|key, _| fulls.contains(key));
        self.cluster_times.retain(|key, _| fulls.contains(key));
    }

    pub(super) fn is_intact(&mut self, target: &dyn Target, full: &Object) -> io::Result<bool> {
        if !self.retention_results.contains_key(&full.key) {
            self.retention_results.insert(full.key.clone(), verify(target, full)?);
        }
        Ok(self.retention_results[&full.key])
    }

    pub(super) fn is_newest_intact(&mut self, target: &dyn Target, full: &Object) -> io::Result<bool> {
        if self.newest.as_ref().is_none_or(|(key, _)| *key != full.key) {
            self.newest = Some((full.key.clone(), verify(target, full)?));
        }
        Ok(self.newest.as_ref().is_some_and(|(_, is_intact)| *is_intact)
            && self.retention_results.get(&full.key) != Some(&false))
    }

    /// Reads the cluster time from the first bytes of an object. Returns `None` if they are corrupt.
    pub(super) fn cluster_time(&mut self, target: &dyn Target, full: &Object) -> io::Result<Option<u64>> {
        if !self.cluster_times.contains_key(&full.key) {
            let mut head = Vec::new();
            target.open(&full.key)?.take(HEAD_BYTES).read_to_end(&mut head)?;
            self.cluster_times.insert(full.key.clone(), Store::cluster_time_of_snapshot(&head));
        }
        Ok(self.cluster_times[&full.key])
    }
}

/// Uploads a full backup of `copy`, then reads it back to verify it.
pub(super) fn upload_and_verify(
    target: &dyn Target,
    cache: &mut IntegrityCache,
    directory: &str,
    copy: Store,
    time_ms: u64,
    data_dir: &Path,
) -> io::Result<Object> {
    let cluster_time = copy.stats().cluster_time_micros;
    let object = upload(target, directory, copy, time_ms, data_dir)?;
    // Discard cached results: the upload may have replaced a corrupt object with the same name.
    cache.newest = None;
    cache.retention_results.remove(&object.key);
    if !cache.is_newest_intact(target, &object)? {
        target.remove(&[&object.key])?;
        return Err(io::Error::other(format!("the new object {} was corrupt when read back", object.key)));
    }
    cache.cluster_times.insert(object.key.clone(), Some(cluster_time));
    tracing::info!(revision = object.end.revision, bytes = object.bytes, "stored a full backup");
    Ok(object)
}

/// The size of a full backup of this store.
pub(super) fn encoded_len(store: &Store) -> io::Result<u64> {
    Ok(Contents::measure(store.clone().without_secret().freeze())?.length())
}

/// Uploads a full backup of `store`. If the target is slow, the backup may be spooled to `data_dir`.
fn upload(
    target: &dyn Target,
    directory: &str,
    store: Store,
    time_ms: u64,
    data_dir: &Path,
) -> io::Result<Object> {
    let copy = store.register_copy();
    let end = HistoryPoint::from_store(&store, time_ms);
    let contents = Contents::measure(store.without_secret().freeze())?;
    let object = Object::new(directory, Kind::Full, end, contents.length());
    let (sender, parts) = channel(1);
    let dir = data_dir.to_owned();
    let runtime = Builder::new_current_thread().enable_time().build()?;
    let sending = runtime.spawn_blocking(move || BackupSender::run(contents, copy, &dir, sender));
    thread::scope(|scope| {
        // This thread runs the timers of `sending`.
        let timer_thread = thread::Builder::new().spawn_scoped(scope, || runtime.block_on(sending)?)?;
        let created = upload_parts(target, &object, parts);
        match timer_thread.join() {
            // `BrokenPipe` only means that the upload failed, so report the upload's error in that case.
            Ok(Err(error)) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
            _ => created.map(|()| object),
        }
    })
}

fn upload_parts(target: &dyn Target, object: &Object, parts: Receiver<Vec<u8>>) -> io::Result<()> {
    let parts = RefCell::new(parts);
    target.create(&object.key, object.bytes, &|out| {
        let mut parts = parts.borrow_mut();
        let mut written = 0;
        while let Some(part) = parts.blocking_recv() {
            out.write_all(&part)?;
            written += part.len() as u64;
        }
        if written == object.bytes { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    })
}
