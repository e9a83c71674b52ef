//! Accounts for the memory that long-lived *copies* (copy-on-write clones) of the store pin.
//!
//! A copy costs nothing until the store frees old key versions that the copy still references. It pins at most the freed
//! versions that were current at one of its revisions, and never more than its own size. Each copy's owner must react when
//! the pinned total is *large* (half the memory budget for copies, or an eighth of the quota) or exceeds that budget:
//!
//! | owner | when large | when over budget |
//! |---|---|---|
//! | snapshot | is written without throttling | writes wait until the file is complete |
//! | backup | spills to a file | spills to a file, or fails if the disk is too full |
//! | large range read or watch event | | the request fails |

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Tracks all copies of one node's store.
#[derive(Debug)]
pub(crate) struct Copies {
    /// Bytes freed by the store since node startup.
    freed: AtomicU64,
    /// The bytes that the store has replaced or deleted, whether freed or still in the history.
    changed: AtomicU64,
    /// The part of `freed` that a copy may still pin.
    left: AtomicU64,
    /// The oldest and newest revisions held by any copy, or 0 if there are no copies.
    oldest: AtomicU64,
    newest: AtomicU64,
    /// The share of the quota allotted to copies.
    share: AtomicU64,
    /// The memory budget for copies. `u64::MAX` means that there is no memory limit, and `share` applies instead.
    available: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    last_id: u64,
    all: BTreeSet<Key>,
    /// `(revision, copy id)` for the first and last revision of each copy.
    revisions: BTreeSet<(u64, u64)>,
    sum: u64,
}

/// The value of `Copies::left` when a copy was made, and the copy's id.
type Key = (u64, u64);

/// Keeps a copy registered until this guard is dropped.
#[derive(Debug)]
pub(crate) struct Held {
    copies: Arc<Copies>,
    key: Key,
    revisions: [u64; 2],
    /// `Copies::changed` when the copy was made, or 0 if it includes history. It pins at most the increase since then.
    changed_before: u64,
    bytes: u64,
}

impl Default for Copies {
    fn default() -> Self {
        Self {
            freed: 0.into(),
            changed: 0.into(),
            left: 0.into(),
            oldest: 0.into(),
            newest: 0.into(),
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

    /// The range of revisions spanned by all copies.
    pub(super) fn revisions(&self) -> RangeInclusive<u64> {
        self.oldest.load(Relaxed)..=self.newest.load(Relaxed)
    }

    /// Records that the store freed `all` bytes, of which `old` were current at one of the copies'
    /// [`revisions`](Self::revisions). `history` is the size of the remaining history.
    pub(super) fn add_freed(&self, (all, old): (u64, u64), history: u64) {
        let freed = self.freed.fetch_add(all, Relaxed) + all;
        self.changed.store(freed + history, Relaxed);
        self.left.fetch_add(old, Relaxed);
    }

    fn left(&self) -> u64 {
        self.left.load(Relaxed)
    }

    pub(crate) fn freed(&self) -> u64 {
        self.freed.load(Relaxed)
    }

    /// Registers a new copy of this size.
    pub(super) fn hold(self: &Arc<Self>, revisions: RangeInclusive<u64>, bytes: u64) -> Held {
        let revisions = [*revisions.start(), *revisions.end()];
        let mut state = self.state();
        (state.last_id, state.sum) = (state.last_id + 1, state.sum + bytes);
        let key = (self.left(), state.last_id);
        state.all.insert(key);
        state.revisions.extend(revisions.map(|revision| (revision, key.1)));
        self.update(&state);
        let changed_before = if revisions[0] == revisions[1] { self.changed.load(Relaxed) } else { 0 };
        Held { copies: Arc::clone(self), key, revisions, changed_before, bytes }
    }

    /// An upper bound on the bytes that copies pin.
    pub(crate) fn kept(&self) -> u64 {
        let state = self.state();
        state.all.first().map_or(0, |(oldest, _)| (self.left() - oldest).min(state.sum))
    }

    fn update(&self, state: &State) {
        self.oldest.store(state.revisions.first().map_or(0, |(revision, _)| *revision), Relaxed);
        self.newest.store(state.revisions.last().map_or(0, |(revision, _)| *revision), Relaxed);
    }
}

impl Held {
    /// Whether the pinned total is *large* (see the module docs), and this copy is old enough to be the cause.
    pub(crate) fn is_large(&self) -> bool {
        self.exceeds(self.copies.limit().min(self.copies.share.load(Relaxed)) / 2)
    }

    /// Like [`is_large`](Self::is_large), but compares with the whole budget.
    pub(crate) fn is_too_large(&self) -> bool {
        self.exceeds(self.copies.limit())
    }

    fn exceeds(&self, bytes: u64) -> bool {
        let changed = self.copies.changed.load(Relaxed).saturating_sub(self.changed_before);
        changed > bytes && self.copies.left() - self.key.0 > bytes && self.copies.kept() > bytes
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let mut state = self.copies.state();
        state.all.remove(&self.key);
        state.sum -= self.bytes;
        for revision in self.revisions {
            state.revisions.remove(&(revision, self.key.1));
        }
        self.copies.update(&state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_does_not_end_for_the_history_that_a_snapshot_keeps() {
        let copies = Arc::<Copies>::default();
        copies.set_available(100);
        copies.add_freed((0, 0), 1000);
        let snapshot = copies.hold(1..=9, 1500);
        let list = copies.hold(9..=9, 500);
        copies.add_freed((1000, 1000), 0);
        assert!(snapshot.is_too_large() && !list.is_too_large());
    }

    #[test]
    fn only_old_copies_of_a_large_store_count_and_none_is_too_large_while_memory_is_available() {
        let copies = Arc::<Copies>::default();
        copies.set_share(100);
        let small = copies.hold(1..=1, 40);
        copies.add_freed((2000, 1000), 0);
        assert_eq!((copies.kept(), small.is_large()), (40, false));
        drop(small);
        let old = copies.hold(1..=2, 500);
        copies.add_freed((2000, 60), 0);
        let young = copies.hold(2..=3, 500);
        assert_eq!((old.is_large(), old.is_too_large()), (true, false));
        copies.add_freed((2000, 45), 0);
        assert_eq!((copies.kept(), old.is_too_large(), young.is_large()), (105, true, false));
        copies.set_available(1000);
        assert_eq!((old.is_large(), old.is_too_large()), (true, false));
        copies.set_available(80);
        assert_eq!((old.is_too_large(), young.is_large(), young.is_too_large()), (true, true, false));
        drop(old);
        assert_eq!((copies.kept(), copies.revisions()), (45, 2..=3));
        drop(young);
        assert_eq!((copies.revisions(), copies.kept()), (0..=0, 0));
    }
}
