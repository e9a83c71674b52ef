//! Accounts for the memory that long-lived *copies* (copy-on-write clones) of the store pin.
//!
//! A copy covers a range of revisions, and costs nothing until the store frees a key version that was live in that
//! range. The copy then pins that version in memory. It never pins more than its own size.
//!
//! All copies share a memory budget and a portion of the storage quota (normally a quarter). The pinned total is
//! *large* once it exceeds half of either limit. Each copy's owner must react as follows:
//!
//! | owner | when large | when over budget |
//! |---|---|---|
//! | snapshot | is written without throttling | writes wait until the file is complete |
//! | backup | spills to a file | spills to a file, or fails if the disk is too full |
//! | large range read or watch event | | the request fails |

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::{Mutex, MutexGuard};

/// Tracks all copies of one node's store.
#[derive(Debug)]
pub struct Copies {
    /// Bytes freed by the store since node startup.
    freed: AtomicU64,
    /// The bytes that the store has replaced or deleted, whether freed or still in the history.
    changed: AtomicU64,
    /// The part of `freed` that a copy may still pin.
    maybe_pinned: AtomicU64,
    /// The oldest and newest revisions held by any copy, or 0 if there are no copies.
    oldest: AtomicU64,
    newest: AtomicU64,
    /// The share of the quota allotted to copies.
    quota_share: AtomicU64,
    /// The memory budget for copies. `u64::MAX` means that there is no memory limit, and `quota_share` applies instead.
    available: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    last_id: u64,
    registered: BTreeSet<Key>,
    /// `(revision, copy id)` for the first and last revision of each copy.
    revisions: BTreeSet<(u64, u64)>,
    total_bytes: u64,
}

/// The value of `Copies::maybe_pinned` when a copy was made, and the copy's id.
type Key = (u64, u64);

/// Keeps a copy registered until this guard is dropped.
#[derive(Debug)]
pub struct CopyGuard {
    copies: Arc<Copies>,
    key: Key,
    revisions: [u64; 2],
    /// The value of `Copies::changed` when the copy was made. The copy pins at most as many bytes as that counter has
    /// grown since. For a copy that includes history, this field is 0, because the copy also pins versions that were
    /// replaced earlier.
    changed_before: u64,
    bytes: u64,
}

impl Default for Copies {
    fn default() -> Self {
        Self {
            freed: 0.into(),
            changed: 0.into(),
            maybe_pinned: 0.into(),
            oldest: 0.into(),
            newest: 0.into(),
            quota_share: u64::MAX.into(),
            available: u64::MAX.into(),
            state: Mutex::default(),
        }
    }
}

impl Copies {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn set_quota_share(&self, bytes: u64) {
        self.quota_share.store(bytes, Relaxed);
    }

    pub fn set_available(&self, bytes: u64) {
        self.available.store(bytes, Relaxed);
    }

    fn limit(&self) -> u64 {
        match self.available.load(Relaxed) {
            u64::MAX => self.quota_share.load(Relaxed),
            available => available,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.state().registered.is_empty()
    }

    /// The range of revisions spanned by all copies.
    pub(super) fn revisions(&self) -> RangeInclusive<u64> {
        self.oldest.load(Relaxed)..=self.newest.load(Relaxed)
    }

    /// Records that the store freed `total` bytes. Of those, `pinned` bytes belong to versions that were current at one
    /// of the copies' [`revisions`](Self::revisions). `history` is the size of the remaining history.
    pub(super) fn add_freed(&self, (total, pinned): (u64, u64), history: u64) {
        let freed = self.freed.fetch_add(total, Relaxed) + total;
        self.changed.store(freed + history, Relaxed);
        self.maybe_pinned.fetch_add(pinned, Relaxed);
    }

    fn maybe_pinned(&self) -> u64 {
        self.maybe_pinned.load(Relaxed)
    }

    pub fn freed(&self) -> u64 {
        self.freed.load(Relaxed)
    }

    pub(super) fn register(self: &Arc<Self>, revisions: RangeInclusive<u64>, bytes: u64) -> CopyGuard {
        let revisions = [*revisions.start(), *revisions.end()];
        let mut state = self.state();
        (state.last_id, state.total_bytes) = (state.last_id + 1, state.total_bytes + bytes);
        let key = (self.maybe_pinned(), state.last_id);
        state.registered.insert(key);
        state.revisions.extend(revisions.map(|revision| (revision, key.1)));
        self.update_revision_range(&state);
        let changed_before = if revisions[0] == revisions[1] { self.changed.load(Relaxed) } else { 0 };
        CopyGuard { copies: Arc::clone(self), key, revisions, changed_before, bytes }
    }

    /// An upper bound on the bytes that copies pin.
    pub fn pinned_bytes(&self) -> u64 {
        let state = self.state();
        state
            .registered
            .first()
            .map_or(0, |(oldest, _)| (self.maybe_pinned() - oldest).min(state.total_bytes))
    }

    fn update_revision_range(&self, state: &State) {
        self.oldest.store(state.revisions.first().map_or(0, |(revision, _)| *revision), Relaxed);
        self.newest.store(state.revisions.last().map_or(0, |(revision, _)| *revision), Relaxed);
    }
}

impl CopyGuard {
    /// Whether the pinned total is *large* (see the module docs), and this copy is old enough to be the cause.
    pub fn is_large(&self) -> bool {
        self.exceeds(self.copies.limit().min(self.copies.quota_share.load(Relaxed)) / 2)
    }

    /// Like [`is_large`](Self::is_large), but compares with the whole budget.
    pub fn is_over_budget(&self) -> bool {
        self.exceeds(self.copies.limit())
    }

    fn exceeds(&self, bytes: u64) -> bool {
        let changed = self.copies.changed.load(Relaxed).saturating_sub(self.changed_before);
        changed > bytes
            && self.copies.maybe_pinned() - self.key.0 > bytes
            && self.copies.pinned_bytes() > bytes
    }
}

impl Drop for CopyGuard {
    fn drop(&mut self) {
        let mut state = self.copies.state();
        state.registered.remove(&self.key);
        state.total_bytes -= self.bytes;
        for revision in self.revisions {
            state.revisions.remove(&(revision, self.key.1));
        }
        self.copies.update_revision_range(&state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_pinned_by_a_snapshot_does_not_count_against_a_range_read() {
        let copies = Arc::<Copies>::default();
        copies.set_available(100);
        copies.add_freed((0, 0), 1000);
        let snapshot = copies.register(1..=9, 1500);
        let range_read = copies.register(9..=9, 500);
        copies.add_freed((1000, 1000), 0);
        assert!(snapshot.is_over_budget() && !range_read.is_over_budget());
    }

    #[test]
    fn only_old_large_copies_can_exceed_the_budget() {
        let copies = Arc::<Copies>::default();
        copies.set_quota_share(100);
        let small = copies.register(1..=1, 40);
        copies.add_freed((2000, 1000), 0);
        assert_eq!((copies.pinned_bytes(), small.is_large()), (40, false));
        drop(small);
        let old = copies.register(1..=2, 500);
        copies.add_freed((2000, 60), 0);
        let young = copies.register(2..=3, 500);
        assert_eq!((old.is_large(), old.is_over_budget()), (true, false));
        copies.add_freed((2000, 45), 0);
        assert_eq!((copies.pinned_bytes(), old.is_over_budget(), young.is_large()), (105, true, false));
        copies.set_available(1000);
        assert_eq!((old.is_large(), old.is_over_budget()), (true, false));
        copies.set_available(80);
        assert_eq!((old.is_over_budget(), young.is_large(), young.is_over_budget()), (true, true, false));
        drop(old);
        assert_eq!((copies.pinned_bytes(), copies.revisions()), (45, 2..=3));
        drop(young);
        assert_eq!((copies.revisions(), copies.pinned_bytes()), (0..=0, 0));
    }
}
