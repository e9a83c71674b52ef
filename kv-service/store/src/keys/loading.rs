//! Saves memory in offline commands by discarding history or values while a snapshot or backup loads.
//!
//! A running node always keeps [`Everything`](Keep::Everything): transactions can read old revisions, so only a committed
//! compaction may remove a revision.

use kv_client::command::KeyValue;

use super::{HashSum, KEY_OVERHEAD_BYTES, Keys, Stamp, Version};

/// A value's contribution to the state hash, followed by the value's length.
type Digest = [u8; HASH_BYTES + size_of::<u32>()];

const HASH_BYTES: usize = size_of::<u128>();

/// What to keep in memory while loading. The whole input is always read and verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    Everything,
    /// The store as it would be after a compaction at its newest revision.
    NewestRevision,
    /// Only statistics, users and roles. During the load, each value is replaced by a digest.
    Summary,
}

/// The state of a load in progress.
pub(crate) struct Loading {
    pub(crate) keep: Keep,
    digest: Digest,
    /// The last revision included in `history_bytes` and `below_peak`.
    counted_through: u64,
    history_bytes: u64,
    /// How far the size of the live data is below its peak so far.
    pub(crate) below_peak: u64,
}

impl Loading {
    pub(crate) const fn new(keep: Keep) -> Self {
        Self { keep, digest: [0; _], counted_through: 0, history_bytes: 0, below_peak: 0 }
    }

    /// Returns `pair` as it should be stored. In [`Keep::Summary`] mode, a digest replaces its value.
    pub(crate) fn reduce<'a>(&'a mut self, pair: KeyValue<'a>) -> KeyValue<'a> {
        if self.keep != Keep::Summary {
            return pair;
        }
        let (hash, length) = self.digest.split_at_mut(HASH_BYTES);
        hash.copy_from_slice(&Version::new(pair, Stamp::UNKNOWN).hash().to_le_bytes());
        length.copy_from_slice(&(pair.value.len() as u32).to_le_bytes());
        KeyValue { value: &self.digest, ..pair }
    }

    /// The length of the value before [`reduce`](Self::reduce).
    fn value_bytes(&self, version: &Version) -> usize {
        match version.value().last_chunk() {
            Some(length) if self.keep == Keep::Summary => u32::from_le_bytes(*length) as usize,
            _ => version.value().len(),
        }
    }

    fn live_bytes(&self, version: &Version) -> u64 {
        if version.is_tombstone() {
            return 0;
        }
        (version.key().len() + self.value_bytes(version)) as u64 + KEY_OVERHEAD_BYTES
    }

    /// Adds the newest revision to the size statistics and frees the older history, unless everything is to be kept.
    /// Must be called after each [`Keys::commit`]. The store's compaction revision stays unchanged, because it is part
    /// of the state hash.
    pub(crate) fn after_commit(&mut self, keys: &mut Keys) {
        let revision = keys.revision();
        if self.keep == Keep::Everything || revision <= self.counted_through.max(keys.history_start()) {
            return;
        }
        self.counted_through = revision;
        for change in keys.changes_in_write_order(revision, 0) {
            self.history_bytes += change.bytes_with(|version| self.value_bytes(version));
            if !change.is_repeated {
                self.below_peak += change.old.as_ref().map_or(0, |old| self.live_bytes(old));
                self.below_peak = self.below_peak.saturating_sub(self.live_bytes(&change.new));
            }
        }
        keys.changes.compact(revision - 1);
        keys.release(usize::MAX, 0..=0);
    }

    /// Makes the hash and size in `keys` reflect the original values instead of their digests. Returns the size of the
    /// history in bytes, including the discarded changes.
    pub(crate) fn finish(&self, keys: &mut Keys) -> u64 {
        if self.keep == Keep::Summary {
            let mut sum = HashSum::default();
            let mut bytes = 0;
            for version in keys.current() {
                sum.add_hash(u128::from_le_bytes(
                    *version.value().first_chunk().expect("values are digests"),
                ));
                bytes += (version.key().len() + self.value_bytes(version)) as u64;
            }
            keys.sum = sum;
            keys.bytes = bytes;
        }
        if self.keep == Keep::Everything { keys.history_bytes() } else { self.history_bytes }
    }
}
