//! Counts the memory that long-lived copies of the store keep.
//!
//! A copy shares all memory with the store until the store frees old versions of keys. So a copy keeps at most the freed
//! versions that are as old as the newest copy, and at most its own size. The owners of copies keep the sum within what
//! the memory has available. A copy is *large* from half of that, or from an eighth of the quota:
//!
//! | copy | if it is large | if the memory is not available |
//! |---|---|---|
//! | snapshot | is written without pauses | writes wait until the file is complete |
//! | backup | moves to a file | the same, or the backup ends if the disk has no space for the file |
//! | long range or event | | the call ends |

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The copies of one node's store.
#[derive(Debug)]
pub(crate) struct Copies {
    /// The bytes that the store has freed since the start of the node.
    freed: AtomicU64,
    /// The part of them that a copy may have had.
    left: AtomicU64,
    /// The revision of the newest copy, or 0.
    revision: AtomicU64,
    /// The part of the quota for copies.
    share: AtomicU64,
    /// What the memory allows, or `u64::MAX` if the node knows no limit. The share then takes its place.
    available: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    last_id: u64,
    all: BTreeSet<Key>,
    /// The revision and the id of each copy.
    revisions: BTreeSet<(u64, u64)>,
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
            share: u64::MAX.into(),
            available: u64::MAX.into(),
            state: Mutex::default(),
        }
    }
}

impl Copies {
    fn state(&self) -> MutexGuard<'_, State> {
        // A panic never leaves the state invalid, so a poisoned lock is safe to use.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_share(&self, bytes: u64) {
        self.share.store(bytes, Relaxed);
    }

    pub(crate) fn set_available(&self, bytes: u64) {
        self.available.store(bytes, Relaxed);
    }

    fn limit(&self) -> u64 {
        match self.available.load(Relaxed) {
            u64::MAX => self.share.load(Relaxed),
            available => available,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state().all.is_empty()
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

    fn update(&self, state: &State) {
        self.revision.store(state.revisions.last().map_or(0, |(revision, _)| *revision), Relaxed);
    }
}

impl Held {
    /// Whether the copies are large, and this one is old enough to be the cause.
    pub(crate) fn is_large(&self) -> bool {
        self.exceeds(self.copies.limit().min(self.copies.share.load(Relaxed)) / 2)
    }

    /// The same for all memory that is available.
    pub(crate) fn is_too_large(&self) -> bool {
        self.exceeds(self.copies.limit())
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
        self.copies.update(&state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_copies_of_a_large_store_count_and_none_is_too_large_while_memory_is_available() {
        let copies = Arc::<Copies>::default();
        copies.set_share(100);
        let small = copies.hold(1, 40);
        copies.add_freed((2000, 1000));
        assert_eq!((copies.kept(), small.is_large()), (40, false));
        drop(small);
        let old = copies.hold(2, 500);
        copies.add_freed((2000, 60));
        let young = copies.hold(3, 500);
        assert_eq!((old.is_large(), old.is_too_large()), (true, false));
        copies.add_freed((2000, 45));
        assert_eq!((copies.kept(), old.is_too_large(), young.is_large()), (105, true, false));
        copies.set_available(1000);
        assert_eq!((old.is_large(), old.is_too_large()), (true, false));
        copies.set_available(80);
        assert_eq!((old.is_too_large(), young.is_large(), young.is_too_large()), (true, true, false));
        drop(old);
        assert_eq!((copies.kept(), copies.revision()), (45, 3));
        drop(young);
        assert_eq!((copies.revision(), copies.kept()), (0, 0));
    }
}
