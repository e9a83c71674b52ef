//! The state that the store shares with its worker, sinks, sources and readers.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use raft_core::fs::{File, Fs};
use raft_core::snapshot::{ChunkSource, SnapshotInfo, SnapshotMeta};
use raft_core::types::EntryId;

use crate::directory::{Directory, drop_cache};
use crate::error::{Closing, FsError};
use crate::file_error::FileError;
use crate::inbox::Inbox;
use crate::name::Name;
use crate::options::Options;
use crate::reader::BodyReader;
use crate::scan::{ReadMode, Verified};
use crate::source::{EVICT_INTERVAL_BYTES, Sources};
use crate::verify::Depth;

/// The state of one store. Only the worker publishes snapshots.
pub(crate) struct Shared<F: Fs> {
    pub(crate) directory: Directory<F>,
    pub(crate) options: Options,
    latest: Mutex<Option<Arc<Verified<F::File>>>>,
    inbox: Mutex<Inbox<F::File>>,
    pub(crate) sources: Sources<F::File>,
    last_ticket: AtomicU64,
}

impl<F: Fs> Shared<F> {
    pub(crate) fn new(directory: Directory<F>, options: Options, latest: Option<Verified<F::File>>) -> Self {
        let (latest, inbox) = (Mutex::new(latest.map(Arc::new)), Mutex::new(Inbox::default()));
        Self { directory, options, latest, inbox, sources: Sources::new(), last_ticket: AtomicU64::new(0) }
    }

    /// The newest published snapshot. Never waits for the disk.
    pub(crate) fn latest(&self) -> Option<Arc<Verified<F::File>>> {
        self.latest.lock().clone()
    }

    /// Last entry of the newest published snapshot, or [`EntryId::ZERO`] if there is none.
    pub(crate) fn last(&self) -> EntryId {
        self.latest().map_or(EntryId::ZERO, |snapshot| snapshot.info.meta.last)
    }

    /// Whether a snapshot that ends at `last` is newer than the newest published one.
    pub(crate) fn is_newer(&self, last: EntryId) -> bool {
        let latest = self.last();
        last.index > latest.index && last.term >= latest.term
    }

    pub(crate) fn set_latest(&self, snapshot: Arc<Verified<F::File>>) {
        *self.latest.lock() = Some(snapshot);
    }

    /// Reads a new file from the disk, not from the page cache, and verifies all of it. Returns an error soon
    /// after `closing` is set.
    pub(crate) fn read_back<E>(
        &self,
        path: &Path,
        depth: Depth,
        closing: &AtomicBool,
    ) -> Result<Verified<F::File>, E>
    where
        E: From<FsError> + From<FileError>,
    {
        let file = self.directory.open_file(path)?;
        drop_cache(&file, path)?;
        let mut cached = 0;
        let read = Verified::read_with(file, ReadMode::Direct, depth, &self.options, |file, length| {
            cached += length as u64;
            if cached >= EVICT_INTERVAL_BYTES {
                cached = 0;
                // For file systems without direct I/O. A failure is harmless: the pages just stay in the cache.
                _ = file.drop_cache();
            }
            if closing.load(Ordering::Relaxed) { Err(io::Error::other(Closing)) } else { Ok(()) }
        });
        read.map_err(|flaw| flaw.with_path(path).into())
    }

    /// Locks the state of incoming transfers. Blocks while a `ChunkSink` method runs, or while the worker
    /// publishes a received file.
    pub(crate) fn inbox(&self) -> MutexGuard<'_, Inbox<F::File>> {
        self.inbox.lock()
    }

    /// Implements [`SnapshotStore::latest`](raft_core::storage::SnapshotStore::latest).
    pub(crate) fn latest_info(&self) -> Option<SnapshotInfo> {
        self.latest().map(|snapshot| snapshot.info.clone())
    }

    /// Implements [`SnapshotStore::uncompressed_bytes`](raft_core::storage::SnapshotStore::uncompressed_bytes).
    pub(crate) fn uncompressed_bytes(&self) -> u64 {
        self.latest().map_or(0, |snapshot| snapshot.body_bytes)
    }

    /// Implements [`SnapshotStore::source`](raft_core::storage::SnapshotStore::source).
    pub(crate) fn source(&self) -> Option<(SnapshotInfo, Box<dyn ChunkSource>)> {
        let snapshot = self.latest()?;
        let (info, path) = (snapshot.info.clone(), self.path_of(&snapshot));
        Some((info, Box::new(self.sources.open(path, snapshot))))
    }

    /// Frees space on a full disk by removing corrupt snapshots and all snapshots except the newest. A removed file
    /// occupies space as long as a transfer has it open, so this may also abort transfers of older snapshots (see
    /// [`Sources`]). Returns whether it removed a snapshot or aborted a transfer.
    pub(crate) fn reclaim_space(&self) -> Result<bool, FsError> {
        let has_freed = self.sources.close_older(self.last()) | self.remove_spare_snapshots()?;
        // Sync now, because journaling file systems reuse a removed file's space only once the removal is durable.
        self.directory.sync()?;
        Ok(has_freed)
    }

    /// Removes corrupt snapshots and all but the newest snapshot. Returns whether anything was removed.
    pub(crate) fn remove_spare_snapshots(&self) -> Result<bool, FsError> {
        let newest = self.last();
        let mut names = self.directory.names()?;
        names.retain(|name| match name {
            Name::Snapshot(last) => *last < newest,
            Name::Corrupt(_) => true,
            Name::Creating(_) | Name::Receiving(..) => false,
        });
        names.iter().try_for_each(|name| self.directory.remove(&self.directory.path_of(*name)))?;
        Ok(!names.is_empty())
    }

    /// Implements [`SnapshotStore::reader`](raft_core::storage::SnapshotStore::reader).
    pub(crate) fn reader(&self) -> Option<(SnapshotMeta, BodyReader<F::File>)> {
        let snapshot = self.latest()?;
        let (meta, path) = (snapshot.info.meta.clone(), self.path_of(&snapshot));
        Some((meta, BodyReader::new(path, &snapshot, self.options.state_version)))
    }

    /// Returns the ticket (sequence number) for a new `ChunkSink`. A sink with a higher ticket supersedes older sinks.
    pub(crate) fn next_ticket(&self) -> u64 {
        self.last_ticket.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn path_of(&self, snapshot: &Verified<F::File>) -> PathBuf {
        self.directory.path_of(Name::Snapshot(snapshot.info.meta.last))
    }
}
