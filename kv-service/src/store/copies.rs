//! Counts the memory that long-lived copies of the store keep.
//!
//! A copy shares all memory with the store until the store frees old versions of keys. So a copy keeps at most the freed
//! versions that are as old as the newest copy, and at most its own size. The owners of copies keep the sum within a limit:
//!
//! | copy | from half of the limit | from the limit |
//! |---|---|---|
//! | snapshot | is written without pauses | the store applies writes slowly |
//! | backup | moves to a file | the same, until the file is complete |
//! | long range or event | | the call ends |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The bytes of entries that the store applies in a second while it waits for the disk.
const SLOW_BYTES_PER_SECOND: u64 = 16 << 20;

/// The copies of one node's store.
#[derive(Debug)]
pub(crate) struct Copies {
    /// The bytes that the store has freed since the start of the node.
    freed: AtomicU64,
    /// The part of them that a copy may have had.
    left: AtomicU64,
    /// The revision of the newest copy, or 0.
    revision: AtomicU64,
    limit: AtomicU64,
    /// The value of `left` from which on the store applies slowly.
    slow_from: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    last_id: u64,
    all: BTreeSet<Key>,
    /// The revision and the id of each copy.
    revisions: BTreeSet<(u64, u64)>,
    /// The sizes of the copies that a disk is writing.
    writing: BTreeMap<Key, u64>,
    sum: u64,
}

/// The value of `left` when a copy was made, and an id.
type Key = (u64, u64);

/// Counts a copy until it is dropped.
#[derive(Debug)]
pub(crate) struct Held {
    copies: Arc<Copies>,
    key: Key,
    revision: u64,
    bytes: u64,
}

impl Default for Copies {
    fn default() -> Self {
        Self {
            freed: 0.into(),
            left: 0.into(),
            revision: 0.into(),
            limit: u64::MAX.into(),
            slow_from: u64::MAX.into(),
            state: Mutex::default(),
        }
    }
}

impl Copies {
    fn state(&self) -> MutexGuard<'_, State> {
        // A panic never leaves the state invalid, so a poisoned lock is safe to use.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_limit(&self, bytes: u64) {
        self.limit.store(bytes, Relaxed);
    }

    /// No copy has a version from after this revision.
    pub(super) fn revision(&self) -> u64 {
        self.revision.load(Relaxed)
    }

    /// Records freed bytes, and the part of them that is not newer than [`revision`](Self::revision).
    pub(super) fn add_freed(&self, (all, old): (u64, u64)) {
        self.freed.fetch_add(all, Relaxed);
        self.left.fetch_add(old, Relaxed);
    }

    fn left(&self) -> u64 {
        self.left.load(Relaxed)
    }

    pub(crate) fn freed(&self) -> u64 {
        self.freed.load(Relaxed)
    }

    /// Counts a new copy of this size.
    pub(super) fn hold(self: &Arc<Self>, revision: u64, bytes: u64) -> Held {
        let mut state = self.state();
        (state.last_id, state.sum) = (state.last_id + 1, state.sum + bytes);
        let key = (self.left(), state.last_id);
        state.all.insert(key);
        state.revisions.insert((revision, key.1));
        self.update(&state);
        Held { copies: Arc::clone(self), key, revision, bytes }
    }

    /// An upper bound of the bytes that only copies keep.
    pub(crate) fn kept(&self) -> u64 {
        let state = self.state();
        state.all.first().map_or(0, |(oldest, _)| (self.left() - oldest).min(state.sum))
    }

    pub(super) fn is_slow(&self) -> bool {
        self.left() >= self.slow_from.load(Relaxed)
    }

    /// The pause before the store applies an entry of this length, while it [is slow](Self::is_slow).
    pub(super) const fn pause(bytes: usize) -> Duration {
        Duration::from_nanos(bytes as u64 * 1_000_000_000 / SLOW_BYTES_PER_SECOND)
    }

    fn update(&self, state: &State) {
        let limit = self.limit.load(Relaxed);
        let oldest = state.writing.iter().find(|(_, bytes)| **bytes > limit);
        self.slow_from.store(oldest.map_or(u64::MAX, |((left, _), _)| left.saturating_add(limit)), Relaxed);
        self.revision.store(state.revisions.last().map_or(0, |(revision, _)| *revision), Relaxed);
    }
}

impl Held {
    /// Records whether only the speed of the disk decides how long the copy lives. The store can then wait for it.
    pub(crate) fn set_writing(&self, is_writing: bool) {
        let mut state = self.copies.state();
        _ = if is_writing {
            state.writing.insert(self.key, self.bytes)
        } else {
            state.writing.remove(&self.key)
        };
        self.copies.update(&state);
    }

    /// Whether the copies keep half of the limit, and this one is old enough to be the cause.
    pub(crate) fn is_large(&self) -> bool {
        self.exceeds(self.copies.limit.load(Relaxed) / 2)
    }

    /// The same for the whole limit.
    pub(crate) fn is_too_large(&self) -> bool {
        self.exceeds(self.copies.limit.load(Relaxed))
    }

    fn exceeds(&self, bytes: u64) -> bool {
        self.copies.left() - self.key.0 > bytes && self.copies.kept() > bytes
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let mut state = self.copies.state();
        state.all.remove(&self.key);
        state.sum -= self.bytes;
        state.revisions.remove(&(self.revision, self.key.1));
        state.writing.remove(&self.key);
        self.copies.update(&state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_copies_of_a_large_store_count_and_only_those_on_their_way_to_the_disk_slow_it() {
        let copies = Arc::<Copies>::default();
        copies.set_limit(100);
        let small = copies.hold(1, 40);
        small.set_writing(true);
        copies.add_freed((2000, 1000));
        assert_eq!((copies.kept(), small.is_large(), copies.is_slow()), (40, false, false));
        drop(small);
        let old = copies.hold(2, 500);
        copies.add_freed((2000, 60));
        let young = copies.hold(3, 500);
        assert_eq!((old.is_large(), old.is_too_large()), (true, false));
        copies.add_freed((2000, 45));
        assert_eq!(
            (copies.kept(), old.is_too_large(), young.is_large(), copies.is_slow()),
            (105, true, false, false)
        );
        old.set_writing(true);
        assert!(copies.is_slow());
        drop(old);
        assert_eq!((copies.kept(), copies.is_slow()), (45, false));
        assert_eq!(copies.revision(), 3);
        drop(young);
        assert_eq!((copies.revision(), copies.kept()), (0, 0));
    }
}
