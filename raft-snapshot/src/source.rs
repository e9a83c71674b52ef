//! Sends a published snapshot.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use raft_core::fs::File;
use raft_core::snapshot::ChunkSource;
use raft_core::types::EntryId;

use crate::error::TransferError;
use crate::layout::read_range;
use crate::lock::lock;
use crate::scan::Verified;

/// The open file of a source, or `None` after [`Sources::close_before`] has closed it.
type Slot<F> = Mutex<Option<Arc<Verified<F>>>>;

/// Reads the chunks of a published snapshot. The source verifies each chunk, so that damage is found before
/// the chunk is sent. It keeps the file open, because the store may unlink the file during the transfer.
pub(crate) struct FileSource<F> {
    path: PathBuf,
    last: EntryId,
    slot: Arc<Slot<F>>,
}

/// The sources of a store. An unlinked file occupies disk space while a source has it open, and a transfer
/// has no time limit. So on a full disk, the store closes the sources of older snapshots.
pub(crate) struct Sources<F>(Mutex<Vec<Weak<Slot<F>>>>);

impl<F: File> Sources<F> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    /// Creates a source for the snapshot at `path`.
    pub(crate) fn open(&self, path: PathBuf, snapshot: Arc<Verified<F>>) -> FileSource<F> {
        let (last, slot) = (snapshot.info.meta.last, Arc::new(Mutex::new(Some(snapshot))));
        let mut slots = lock(&self.0);
        slots.retain(|slot| slot.strong_count() > 0);
        slots.push(Arc::downgrade(&slot));
        FileSource { path, last, slot }
    }

    /// Closes the sources of the snapshots that end before `newest`. Returns whether there was
    /// such a source. Closing a large unlinked file can take long, so no lock is held meanwhile.
    pub(crate) fn close_before(&self, newest: EntryId) -> bool {
        let slots: Vec<_> = lock(&self.0).iter().filter_map(Weak::upgrade).collect();
        let take = |slot: &Arc<Slot<F>>| lock(slot).take_if(|snapshot| snapshot.info.meta.last < newest);
        slots.iter().filter_map(take).count() > 0
    }
}

impl<F: File> ChunkSource for FileSource<F> {
    fn read_chunk(&mut self, number: u64) -> io::Result<Bytes> {
        let snapshot = lock(&self.slot).clone().ok_or(TransferError::Removed { last: self.last })?;
        let Verified { info, pages, file } = &*snapshot;
        let Some((offset, length)) = info.chunk_range(number) else {
            let chunks = info.chunk_count();
            return Err(TransferError::Chunk { number, found: 0, expected: 0, chunks }.into());
        };
        read_range(&**file, pages, offset, length).map_err(|flaw| flaw.of(&self.path).into())
    }
}
