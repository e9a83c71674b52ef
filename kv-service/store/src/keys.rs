//! The MVCC key space: current versions sorted by key, tombstones, and the history since the last compaction. The [store's
//! documentation](super) shows how they work together.
//!
//! A revision is *readable* if it is neither compacted nor in the future.

mod browsing;
mod compaction;
mod counting;
mod deletion;
mod footprint;
mod history;
mod leases;
mod loading;
pub(super) mod prefetch;
mod queue;
mod relocation;
mod stamp;
mod tree;
mod version;

use std::cmp::Ordering;
use std::iter;
use std::ops::{Bound, RangeInclusive};

use kv_client::TimeError;
use kv_client::command::{KeyMeta, KeyRange, KeyValue, Keys as Selection};

use super::hash::HashSum;
pub(super) use browsing::intersections;
pub use browsing::{ChangeFilter, Changes, Level, LevelEntry, Revision};
pub(super) use compaction::Horizon;
pub use footprint::Footprint;
use history::History;
pub(super) use history::{CHANGE_OVERHEAD_BYTES, Change, Draft};
pub use leases::{Lease, LeaseList};
pub(super) use leases::{Leases, granter_id};
pub use loading::Keep;
pub(super) use loading::Loading;
pub use relocation::Relocation;
pub(super) use stamp::{Author, Stamp};
use tree::{Bounds, Tree};
pub(super) use version::Version;

/// The revision of an empty store. It is not 0, because a `mod_revision` of 0 means that a key does not exist.
const FIRST_REVISION: u64 = 1;

/// The estimated memory overhead of each key and each lease, in bytes.
pub const KEY_OVERHEAD_BYTES: u64 = 100;

/// The memory overhead of a deleted key: its tombstone, history entry and tree slot, excluding the key bytes.
const DELETED_KEY_BYTES: u64 = 160;

/// A version is *large* if it has more bytes than this.
const LARGE_VERSION_BYTES: u64 = 16 << 10;

/// The sample size for estimating the mean value length in a range.
const SAMPLE_SIZE: usize = 32;

/// All keys with their versions, history and leases. A clone takes constant time: both copies share
/// their memory until one of them changes.
///
/// Invariant (sums): `sum`, `stamp_sum`, `bytes`, `key_bytes` and `large_bytes` are calculated from exactly the versions in `live`.
///
/// Invariant (gone): `tombstones` contains all keys that do not exist now, but were deleted after the
/// start of the history.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    live: Tree,
    tombstones: Tree,
    changes: History,
    pub(super) horizon: Horizon,
    /// The oldest revision of the snapshot that the keys were loaded from, or 0.
    pub(super) oldest_when_loaded: u64,
    pub(super) leases: Leases,
    bytes: u64,
    key_bytes: u64,
    /// The total size of the versions larger than `LARGE_VERSION_BYTES`.
    pub(super) large_bytes: u64,
    /// The quota that all puts have needed, ignoring what they have replaced. Not part of the replicated state.
    put_bytes: u64,
    sum: HashSum,
    /// Kept apart from `sum`, which the etcd API reports, and which a rollback to etcd preserves.
    pub(super) stamp_sum: HashSum,
    /// Whether any revision has ever had a stamp.
    pub(super) has_stamps: bool,
}

impl Default for Keys {
    fn default() -> Self {
        Self::starting_at(FIRST_REVISION)
    }
}

impl Keys {
    /// Creates an empty set of keys, whose history starts at `revision`.
    pub(super) fn starting_at(revision: u64) -> Self {
        Self {
            live: Tree::default(),
            tombstones: Tree::default(),
            changes: History::new(revision),
            horizon: Horizon::for_version_1(revision),
            oldest_when_loaded: 0,
            leases: Leases::default(),
            bytes: 0,
            key_bytes: 0,
            large_bytes: 0,
            put_bytes: 0,
            sum: HashSum::default(),
            stamp_sum: HashSum::default(),
            has_stamps: false,
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Version> {
        self.live.get(key)
    }

    /// Returns the version of `key` at a readable revision. Revision 0 means the newest.
    pub(super) fn get_at(&self, key: &[u8], revision: u64) -> Option<&Version> {
        match revision {
            0 => self.get(key),
            _ => self.changes.version_at(self.get(key).or_else(|| self.tombstones.get(key))?, revision),
        }
    }

    /// Returns the current versions of all keys, in ascending order. The iterator does not access
    /// the memory of the versions, so the caller can prefetch it.
    pub(super) fn current(&self) -> impl Iterator<Item = &Version> {
        self.live.range((Bound::Unbounded, Bound::Unbounded))
    }

    /// Returns the keys in `range` that are greater than `after`, in ascending order, with their versions at a readable
    /// revision (0 means the newest). An empty `after` skips no keys. A range that ends before it starts is empty.
    pub(super) fn range<'a>(
        &'a self,
        range: KeyRange<'_>,
        after: &[u8],
        revision: u64,
    ) -> impl Iterator<Item = &'a Version> {
        self.scan(range, after, revision).flatten()
    }

    /// Like [`range`](Self::range), but the result also contains `None` for each visited key that
    /// did not exist at `revision`.
    pub(super) fn scan<'a>(
        &'a self,
        range: KeyRange<'_>,
        after: &[u8],
        revision: u64,
    ) -> impl Iterator<Item = Option<&'a Version>> {
        let bounds = bounds(range, after);
        let revision = if revision == 0 { u64::MAX } else { revision };
        // Reads of the newest revision do not need the deleted keys.
        let tombstones = (revision < self.revision()).then(|| self.tombstones.range(bounds));
        let live = self.live.leaves(bounds).inspect(|leaf| prefetch::metadata(leaf.iter())).flatten();
        let newest = merged(live, tombstones.into_iter().flatten(), Ordering::Less);
        newest.map(move |newest| self.changes.version_at(newest, revision))
    }

    /// Like [`scan`](Self::scan), but in descending order, for the keys that are less than `before`.
    pub(super) fn scan_descending<'a>(
        &'a self,
        range: KeyRange<'_>,
        before: &[u8],
        revision: u64,
    ) -> impl Iterator<Item = Option<&'a Version>> {
        let end = [range.end, before].into_iter().filter(|end| !end.is_empty()).min().unwrap_or_default();
        let bounds = bounds(KeyRange { end, ..range }, &[]);
        let revision = if revision == 0 { u64::MAX } else { revision };
        let tombstones = (revision < self.revision()).then(|| self.tombstones.descending(bounds));
        let newest =
            merged(self.live.descending(bounds), tombstones.into_iter().flatten(), Ordering::Greater);
        newest.map(move |newest| self.changes.version_at(newest, revision))
    }

    /// Returns the selected keys that exist now, with their current versions.
    pub(super) fn select<'a>(&'a self, selection: &Selection<'a>) -> impl Iterator<Item = &'a Version> {
        let (one, range) = match *selection {
            Selection::One(key) => (self.get(key), None),
            Selection::Range(range) => (None, Some(self.range(range, &[], 0))),
        };
        one.into_iter().chain(range.into_iter().flatten())
    }

    /// Returns upper bounds on the number of live and deleted keys that [`scan`](Self::scan) yields.
    pub(super) fn count_visited(&self, range: KeyRange<'_>, revision: u64) -> (u64, u64) {
        let bounds = bounds(range, &[]);
        (self.live.count(bounds) as u64, if revision == 0 { 0 } else { self.tombstones.count(bounds) as u64 })
    }

    /// Estimates the mean length of the values in a range, from a sample.
    pub(super) fn mean_value_bytes(&self, range: KeyRange<'_>, revision: u64) -> u64 {
        let mean = |tree: &Tree| {
            let sample = tree.sample(bounds(range, &[]), SAMPLE_SIZE);
            let lengths =
                sample.filter_map(|newest| Some(self.get_at(newest.key(), revision)?.value().len()));
            let (count, sum) = lengths.fold((0, 0), |(count, sum), length| (count + 1, sum + length as u64));
            sum / u64::max(count, 1)
        };
        mean(&self.live).max(mean(&self.tombstones))
    }

    /// Returns the number of readable changes after `revision`.
    pub(super) fn count_changes_after(&self, revision: u64) -> usize {
        self.changes.count_after(revision)
    }

    /// The number of changes that [`release`](Self::release) still has to remove.
    pub(super) fn count_compacted(&self) -> usize {
        self.changes.count_compacted()
    }

    /// Returns the maximum number of keys that a range read visits, in O(log n). Includes deleted keys, because reads at
    /// earlier revisions visit them too.
    pub(super) fn count_with_deleted(&self, range: KeyRange<'_>) -> usize {
        self.live.count(bounds(range, &[])) + self.tombstones.count(bounds(range, &[]))
    }

    /// Returns the last revision that changed a key in `range`, or 0 if there is none. May ignore deletions at compacted
    /// revisions. Scans the whole range.
    pub(super) fn last_change(&self, range: KeyRange<'_>) -> u64 {
        let bounds = bounds(range, &[]);
        self.live.range(bounds).chain(self.tombstones.range(bounds)).map(Version::revision).max().unwrap_or(0)
    }

    /// Returns the first and the last revision that changed a key in `range`, among the readable revisions from `from` on.
    /// Scans the whole range.
    pub(super) fn changed_revisions(&self, range: KeyRange<'_>, from: u64) -> Option<RangeInclusive<u64>> {
        let bounds = bounds(range, &[]);
        let before = from.saturating_sub(1).max(self.history_start());
        let newest = self.live.range(bounds).chain(self.tombstones.range(bounds));
        let spans = newest.filter_map(|newest| {
            Some(self.changes.first_change_after(newest, before)?.new.revision()..=newest.revision())
        });
        spans.reduce(|all, span| *all.start().min(span.start())..=*all.end().max(span.end()))
    }

    /// Starts the next revision. Reads see the changes of this revision immediately.
    /// [`commit`](Self::commit) ends the revision.
    pub(super) fn draft(&self) -> Draft {
        self.changes.draft()
    }

    /// Ends the revision of `draft`. If the draft contains no changes, the revision of the store
    /// stays the same.
    pub(super) fn commit(&mut self, draft: Draft) {
        self.has_stamps |= draft.stamp.is_known() && !draft.is_empty();
        self.changes.commit(draft);
    }

    /// Sets a key, and returns its previous version. If `value` or `lease` is `None`, the key keeps
    /// its current value or lease.
    pub(super) fn put<'d>(
        &mut self,
        draft: &'d mut Draft,
        key: &[u8],
        value: Option<&[u8]>,
        lease: Option<u64>,
    ) -> Option<&'d Version> {
        let revision = draft.revision;
        let stamp = draft.stamp.clone();
        self.set(draft, key, |old| {
            let absent = KeyMeta { create_revision: revision, mod_revision: 0, version: 0, lease: 0 };
            let meta = old.map_or(absent, Version::meta);
            let lease = lease.unwrap_or(meta.lease);
            let meta = KeyMeta { mod_revision: revision, version: meta.version + 1, lease, ..meta };
            let value = value.or_else(|| old.map(Version::value)).unwrap_or_default();
            Version::new(KeyValue { meta, key, value }, stamp)
        })
    }

    /// Calls `create` with the current version of `key`, and stores the result as the new version.
    /// Returns the previous version.
    pub(super) fn set<'d>(
        &mut self,
        draft: &'d mut Draft,
        key: &[u8],
        create: impl FnOnce(Option<&Version>) -> Version,
    ) -> Option<&'d Version> {
        let (old, new) = self.live.set(key, create);
        self.account_for_change(key, old.as_ref(), Some(&new));
        let changed_at = match &old {
            Some(old) => old.revision(),
            None => self.tombstones.remove(key).map_or(0, |tombstone| tombstone.revision()),
        };
        draft.add(old, new, changed_at)
    }

    /// Deletes a key. Returns its last version, or `None` if it does not exist.
    pub(super) fn delete<'d>(&mut self, draft: &'d mut Draft, key: &[u8]) -> Option<&'d Version> {
        let old = self.live.remove(key)?;
        self.account_for_change(key, Some(&old), None);
        let (_, tombstone) = self.tombstones.set(key, |_| draft.tombstone(key));
        let changed_at = old.revision();
        draft.add(Some(old), tombstone, changed_at)
    }

    /// Like [`delete`](Self::delete), but for loading a saved history. A key deleted at the compacted revision may be
    /// missing, because etcd does not keep its last version. Returns `None` if the key is missing in any other case.
    pub(super) fn load_deletion(&mut self, draft: &mut Draft, key: &[u8]) -> Option<()> {
        if self.delete(draft, key).is_some() {
            return Some(());
        }
        let may_be_missing = draft.revision == self.oldest_revision() && u16::try_from(key.len()).is_ok();
        (may_be_missing && self.tombstones.get(key).is_none()).then(|| {
            let (_, tombstone) = self.tombstones.set(key, |_| draft.tombstone(key));
            draft.add(None, tombstone, 0);
        })
    }

    /// Removes a key added by [`load`](Self::load), without recording a change in the history.
    pub(super) fn unload(&mut self, key: &[u8]) {
        if let Some(old) = self.live.remove(key) {
            self.account_for_change(key, Some(&old), None);
        }
    }

    /// Adds the version that a key had at the start of the history. Returns `None` if the
    /// version is newer than that revision, or if the key already has a version or a tombstone.
    /// After such a failure, `self` is inconsistent, and the caller must discard it.
    pub(super) fn load(&mut self, pair: KeyValue<'_>, stamp: Stamp) -> Option<()> {
        let (old, new) = self.live.set(pair.key, |_| Version::new(pair, stamp));
        self.account_for_change(pair.key, old.as_ref(), Some(&new));
        let is_first = old.is_none() && self.tombstones.get(pair.key).is_none();
        (is_first && new.revision() <= self.history_start()).then_some(())
    }

    /// Returns the greatest key that exists.
    pub(super) fn last_key(&self) -> Option<&[u8]> {
        self.live.descending((Bound::Unbounded, Bound::Unbounded)).next().map(Version::key)
    }

    /// Frees up to `max` compacted changes. Returns two estimates: the bytes freed, and how many of those bytes may
    /// stay allocated because a clone of the store still refers to them.
    ///
    /// `copied` is the range of revisions that the clones hold. A clone may refer to any version that was current at
    /// one of those revisions.
    pub(super) fn release(&mut self, max: usize, copied: RangeInclusive<u64>) -> (u64, u64) {
        self.changes.release(max, copied, |Change { new, .. }| {
            if new.is_tombstone()
                && self.tombstones.get(new.key()).map(Version::revision) == Some(new.revision())
            {
                self.tombstones.remove(new.key());
            }
        })
    }

    /// Returns all changes of the history, in the order in which they were made.
    pub(super) fn history(&self) -> impl Iterator<Item = &Change> {
        self.changes_in_write_order(self.history_start() + 1, 0)
    }

    /// Returns the changes from `revision` on in their original order, skipping the first `skipped` changes.
    pub(super) fn changes_in_write_order(
        &self,
        revision: u64,
        skipped: u64,
    ) -> impl Iterator<Item = &Change> {
        self.changes.in_write_order(revision, skipped)
    }

    /// Returns the changes at `revision` and at later revisions. Of the changes at `revision`, returns
    /// only those whose keys are greater than `after`.
    pub(super) fn changes_from<'a>(
        &'a self,
        revision: u64,
        after: &[u8],
    ) -> impl Iterator<Item = &'a Change> + use<'a> {
        self.changes.iter_from(revision, after)
    }

    /// The stamp of a revision whose changes are in the history.
    pub(super) fn stamp_of(&self, revision: u64) -> Option<&Stamp> {
        let first = &self.changes_in_write_order(revision, 0).next()?.new;
        (first.revision() == revision).then(|| first.stamp())
    }

    /// See [`History::revision_at`].
    pub(super) fn revision_at(&self, time_ms: u64, now_ms: Option<u64>) -> Result<u64, TimeError> {
        self.changes.revision_at(self.oldest_revision(), time_ms, now_ms)
    }

    pub(super) fn revision(&self) -> u64 {
        self.changes.newest()
    }

    /// The revisions whose versions this copy can hold, including compacted ones that are not released yet.
    pub(super) fn revisions_in_memory(&self) -> RangeInclusive<u64> {
        let first = if self.count_compacted() > 0 { 0 } else { self.history_start() };
        first..=self.revision()
    }

    pub(super) fn len(&self) -> u64 {
        self.live.len() as u64
    }

    /// The size of all keys and values in bytes.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The part of the quota that the keys in a range use, in O(log n).
    pub(super) fn quota_used_in(&self, range: KeyRange<'_>) -> u64 {
        let bounds = bounds(range, &[]);
        self.live.bytes(bounds) + self.live.count(bounds) as u64 * KEY_OVERHEAD_BYTES
    }

    /// A counter that grows at least as fast as the quota used by any set of keys and leases.
    pub(super) const fn added_bytes(&self) -> u64 {
        self.put_bytes + self.leases.change_count() * KEY_OVERHEAD_BYTES
    }

    pub(super) fn footprint(&self) -> Footprint {
        Footprint {
            live: self.bytes + (self.len() + self.leases.len()) * KEY_OVERHEAD_BYTES,
            history: self.changes.bytes(),
            deletion: self.deletion_bytes(),
        }
    }

    /// See [`Footprint::deletion`].
    pub(super) fn deletion_bytes(&self) -> u64 {
        self.len() * DELETED_KEY_BYTES + self.key_bytes + self.key_bytes / 8
    }

    /// The estimated memory of the keys, the leases and all changes, in bytes.
    pub(super) fn memory(&self) -> u64 {
        self.footprint().size()
    }

    /// The estimated memory that the readable history uses, in bytes.
    pub(super) fn history_bytes(&self) -> u64 {
        self.changes.bytes_after(self.history_start())
    }

    /// The estimated memory that [`release`](Self::release) still has to free, in bytes.
    pub(super) fn compacted_bytes(&self) -> u64 {
        self.changes.compacted_bytes()
    }

    pub(super) fn oldest_revision_within(&self, history_bytes: u64) -> u64 {
        self.changes.oldest_within(history_bytes)
    }

    /// The hash of all current versions.
    pub(super) const fn sum(&self) -> HashSum {
        self.sum
    }

    /// The hash of all keys and their versions at a readable revision. Revision 0 means the newest. Any other
    /// revision hashes the values again, so that comparing members also detects corrupt memory.
    pub(super) fn sum_at(&self, revision: u64) -> HashSum {
        if revision == 0 {
            return self.sum;
        }
        let mut sum = HashSum::default();
        let keys = self.range(KeyRange::default(), &[], revision);
        keys.for_each(|version| sum.add_hash(version.rehash()));
        sum
    }

    /// Updates the sums and the leases after the current version of a key has changed.
    fn account_for_change(&mut self, key: &[u8], old: Option<&Version>, new: Option<&Version>) {
        if let Some(old) = old {
            self.subtract(old);
        }
        if let Some(new) = new {
            self.sum.add_hash(new.hash());
            self.stamp_sum.add_hash(new.stamp().hash(new.revision()));
            self.bytes += new.bytes();
            self.put_bytes += new.bytes() + KEY_OVERHEAD_BYTES;
            self.key_bytes += key.len() as u64;
            self.large_bytes += large_bytes(new);
        }
        let [from, to] = [old, new].map(|version| version.map_or(0, |version| version.meta().lease));
        self.leases.move_key(key, from, to);
    }

    /// Removes a version from the sums.
    fn subtract(&mut self, old: &Version) {
        self.sum.remove_hash(old.hash());
        self.stamp_sum.remove_hash(old.stamp().hash(old.revision()));
        self.bytes -= old.bytes();
        self.key_bytes -= old.key().len() as u64;
        self.large_bytes -= large_bytes(old);
    }
}

fn large_bytes(version: &Version) -> u64 {
    if version.bytes() > LARGE_VERSION_BYTES { version.bytes() } else { 0 }
}

/// Returns the bounds of the keys in `range` that are greater than `after`.
fn bounds<'a>(range: KeyRange<'a>, after: &'a [u8]) -> Bounds<'a> {
    let start = if after >= range.start { Bound::Excluded(after) } else { Bound::Included(range.start) };
    (start, if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(range.end) })
}

/// Merges two sorted sequences with no key in common. `order` is `Less` for ascending, `Greater` for descending.
fn merged<'a>(
    left: impl Iterator<Item = &'a Version>,
    right: impl Iterator<Item = &'a Version>,
    order: Ordering,
) -> impl Iterator<Item = &'a Version> {
    let (mut left, mut right) = (left.peekable(), right.peekable());
    iter::from_fn(move || match (left.peek(), right.peek()) {
        (Some(first), Some(second)) if second.key().cmp(first.key()) == order => right.next(),
        (None, _) => right.next(),
        _ => left.next(),
    })
}
