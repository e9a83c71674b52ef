//! The contents of one file, in the page cache and on disk.

use std::collections::BTreeSet;
use std::sync::Arc;

/// The size of a sector. Each sector survives a power failure independently.
pub(super) const SECTOR_BYTES: usize = 512;

/// The contents of a file. Clones are cheap, because they share their bytes until one of them changes.
///
/// Invariant (clean): a sector that is not dirty has the same bytes in `cached` and in `durable`, unless a
/// sync of it has failed.
#[derive(Clone, Default)]
pub(super) struct FileData {
    cached: Arc<Vec<u8>>,
    durable: Arc<Vec<u8>>,
    dirty: BTreeSet<usize>,
}

impl FileData {
    pub(super) fn durable(bytes: Vec<u8>) -> Self {
        let durable = Arc::new(bytes);
        Self { cached: Arc::clone(&durable), durable, dirty: BTreeSet::new() }
    }

    pub(super) fn cached(&self) -> &[u8] {
        &self.cached
    }

    pub(super) fn length_is_unsynced(&self) -> bool {
        self.cached.len() != self.durable.len()
    }

    pub(super) fn dirty_sectors(&self) -> usize {
        self.dirty.len()
    }

    /// Writes to the cache. The file grows if necessary.
    pub(super) fn write(&mut self, bytes: &[u8], offset: usize) {
        let end = offset + bytes.len();
        if bytes.is_empty() {
            return;
        }
        if end > self.cached.len() {
            self.set_len(end);
        }
        Arc::make_mut(&mut self.cached)[offset..end].copy_from_slice(bytes);
        self.dirty.extend(offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES));
    }

    /// Changes the length in the cache. If the file grows, the new bytes are zeros.
    pub(super) fn set_len(&mut self, length: usize) {
        let old = self.cached.len();
        Arc::make_mut(&mut self.cached).resize(length, 0);
        // Mark the zero-filled sectors dirty, because the disk may still hold data from before a truncation.
        self.dirty.extend(old / SECTOR_BYTES..length.min(self.durable.len()).div_ceil(SECTOR_BYTES));
        self.dirty.split_off(&length.div_ceil(SECTOR_BYTES));
    }

    pub(super) fn sync(&mut self) {
        if self.dirty.is_empty() && !self.length_is_unsynced() {
            return;
        }
        let durable = Arc::make_mut(&mut self.durable);
        durable.resize(self.cached.len(), 0);
        for sector in std::mem::take(&mut self.dirty) {
            copy_sector(sector, &self.cached, durable, SECTOR_BYTES);
        }
    }

    /// Simulates a failed fsync on Linux: the dirty sectors are marked clean without being written, so later fsyncs
    /// skip them.
    pub(super) fn fail_sync(&mut self) {
        self.dirty.clear();
    }

    /// Evicts clean sectors from the cache, so that later reads of them return the bytes on disk.
    pub(super) fn drop_cache(&mut self) {
        let mut on_disk = Arc::clone(&self.durable);
        if !self.dirty.is_empty() || self.length_is_unsynced() {
            let on_disk = Arc::make_mut(&mut on_disk);
            on_disk.resize(self.cached.len(), 0);
            for &sector in &self.dirty {
                copy_sector(sector, &self.cached, on_disk, SECTOR_BYTES);
            }
        }
        self.cached = on_disk;
    }

    /// Flips a bit in every copy of `pattern`, cached or on disk. Returns the number of cached copies.
    pub(super) fn corrupt(&mut self, pattern: &[u8]) -> usize {
        flip_each(&mut Arc::make_mut(&mut self.durable)[..], pattern);
        flip_each(&mut Arc::make_mut(&mut self.cached)[..], pattern)
    }

    /// The bytes on disk after a power failure. `keep_length` determines whether an unsynced change of the
    /// file length survives. `survives` is called for each unsynced sector, and returns how many leading
    /// bytes of the sector survive.
    pub(super) fn after_power_cut(&self, keep_length: bool, mut survives: impl FnMut() -> usize) -> Vec<u8> {
        let (old, new) = (self.durable.len(), self.cached.len());
        let mut image = self.durable.to_vec();
        image.resize(old.max(new), 0);
        for &sector in &self.dirty {
            copy_sector(sector, &self.cached, &mut image, survives());
        }
        image.truncate(if keep_length { new } else { old });
        image
    }
}

/// Copies the first `bytes` bytes of a sector. Stops early at the end of `from` or `to`.
fn copy_sector(sector: usize, from: &[u8], to: &mut [u8], bytes: usize) {
    let start = sector * SECTOR_BYTES;
    let end = (start + bytes).min(from.len()).min(to.len());
    if start < end {
        to[start..end].copy_from_slice(&from[start..end]);
    }
}

/// Flips a bit in every copy of `pattern`. Returns the number of copies.
pub(in crate::testing) fn flip_each(image: &mut [u8], pattern: &[u8]) -> usize {
    let Some(first) = pattern.first() else { return 0 };
    let is_copy = |at: &usize| image[*at] == *first && image[*at..].starts_with(pattern);
    let found: Vec<_> = (0..image.len()).filter(is_copy).collect();
    found.iter().for_each(|&at| image[at] ^= 1);
    found.len()
}
