//! Sends a published snapshot.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::{io, mem};

use bytes::Bytes;
use parking_lot::Mutex;
use raft_core::fs::File;
use raft_core::snapshot::ChunkSource;
use raft_core::types::EntryId;

use crate::error::TransferError;
use crate::layout::read_range;
use crate::scan::Verified;

/// Bytes read from a snapshot between evictions from the page cache. Otherwise a large snapshot would push other data out
/// of the cache.
pub(crate) const EVICT_INTERVAL_BYTES: u64 = 32 << 20;

/// The state that a `FileSource` shares with the store, so that the store can close the source's file.
struct Slot<F> {
    /// The open file, or `None` after the store has closed it.
    snapshot: Option<Arc<Verified<F>>>,
    /// Whether the source was created or read after the last call of [`Sources::close_older`].
    was_used: bool,
}

/// Reads the chunks of a published snapshot. The source verifies each chunk, so that corruption is found before
/// the chunk is sent. It keeps the file open, because the store may unlink the file during the transfer.
pub(crate) struct FileSource<F> {
    path: PathBuf,
    last: EntryId,
    slot: Arc<Mutex<Slot<F>>>,
}

/// Tracks every `FileSource` of a store. An unlinked file occupies disk space while a source has it open, and
/// a transfer has no timeout. So on a full disk, the store closes the stalled sources of older snapshots.
pub(crate) struct Sources<F> {
    slots: Mutex<Vec<Weak<Mutex<Slot<F>>>>>,
    /// Whether `close_older` closes active sources as well as stalled ones. The drawback is that on a full disk, a slow
    /// transfer may be aborted repeatedly, for as long as new snapshots are created faster than they can be sent.
    pub(crate) closes_active: AtomicBool,
}

impl<F: File> Sources<F> {
    pub(crate) const fn new() -> Self {
        Self { slots: Mutex::new(Vec::new()), closes_active: AtomicBool::new(false) }
    }

    /// Creates a source for the snapshot at `path`.
    pub(crate) fn open(&self, path: PathBuf, snapshot: Arc<Verified<F>>) -> FileSource<F> {
        let last = snapshot.info.meta.last;
        let slot = Arc::new(Mutex::new(Slot { snapshot: Some(snapshot), was_used: true }));
        let mut slots = self.slots.lock();
        slots.retain(|slot| slot.strong_count() > 0);
        slots.push(Arc::downgrade(&slot));
        FileSource { path, last, slot }
    }

    /// Closes the sources of snapshots older than `newest`, and returns whether any were closed. Sources used since the
    /// previous call stay open unless `closes_active` is set.
    pub(crate) fn close_older(&self, newest: EntryId) -> bool {
        let closes_active = self.closes_active.load(Ordering::Relaxed);
        let slots: Vec<_> = self.slots.lock().iter().filter_map(Weak::upgrade).collect();
        let take = |slot: &Arc<Mutex<Slot<F>>>| {
            let mut slot = slot.lock();
            let is_stalled = !mem::take(&mut slot.was_used);
            slot.snapshot
                .take_if(|snapshot| (is_stalled || closes_active) && snapshot.info.meta.last < newest)
        };
        // Closing a large unlinked file can be slow. So `take` only moves the file out of its slot, and
        // `count` drops the file after the slot is unlocked.
        slots.iter().filter_map(take).count() > 0
    }
}

impl<F: File> ChunkSource for FileSource<F> {
    fn read_chunk(&mut self, number: u64) -> io::Result<Bytes> {
        let snapshot = {
            let mut slot = self.slot.lock();
            slot.was_used = true;
            slot.snapshot.clone().ok_or(TransferError::Removed { last: self.last })?
        };
        let Verified { info, pages, file, is_unreadable, .. } = &*snapshot;
        let Some((offset, length)) = info.chunk_range(number) else {
            let chunks = info.chunk_count();
            return Err(TransferError::Chunk { number, found: 0, expected: 0, chunks }.into());
        };
        if offset % EVICT_INTERVAL_BYTES + length as u64 >= EVICT_INTERVAL_BYTES {
            // A failure is harmless: the pages just stay in the cache.
            _ = file.drop_cache();
        }
        read_range(&**file, pages, offset, length).map_err(|flaw| {
            is_unreadable.store(true, Ordering::Relaxed);
            flaw.with_path(&self.path).into()
        })
    }
}
