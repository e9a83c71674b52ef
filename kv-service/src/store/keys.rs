//! All keys: their current versions, sorted by the bytes of the keys, and the history since the
//! last compaction.

mod changes;
mod key;
mod leases;
mod version;

use std::iter;
use std::mem;
use std::ops::Bound;

use imbl::OrdMap;
use kv_client::command::{KeyMeta, KeyRange, Keys as Selection};

use super::hash::HashSum;
pub(super) use changes::{Change, Draft};
use changes::{Changes, PART};
pub(super) use key::Key;
pub(super) use leases::Leases;
pub use leases::{Lease, LeaseList};
pub(super) use version::Version;

/// The revision of an empty store. This revision is not 0, because a `mod_revision` of 0 means that
/// a key does not exist.
const FIRST_REVISION: u64 = 1;

/// The minimum number of keys that a slow command visits.
const QUICK_DELETE: usize = 1000;

/// The minimum number of parts of the history that one call of [`Keys::release`] removes from
/// memory.
const RELEASED_AT_ONCE: usize = 32;

/// All keys with their versions, history and leases. A clone takes constant time: both copies share
/// their memory until one of them changes.
///
/// Invariant (sums): `sum` and `bytes` are calculated from exactly the versions in `live`.
///
/// Invariant (gone): `gone` contains all keys that do not exist now, but were deleted after the
/// oldest readable revision.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    live: OrdMap<Key, Version>,
    /// The keys that were deleted, with the revisions of their deletions.
    gone: OrdMap<Key, u64>,
    changes: Changes,
    pub(super) leases: Leases,
    bytes: u64,
    sum: HashSum,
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
            live: OrdMap::new(),
            gone: OrdMap::new(),
            changes: Changes::new(revision),
            leases: Leases::default(),
            bytes: 0,
            sum: HashSum::default(),
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Version> {
        self.live.get(key)
    }

    /// Returns the version of `key` at a readable revision. The revision 0 means the newest
    /// revision.
    pub(super) fn get_at(&self, key: &[u8], revision: u64) -> Option<&Version> {
        let live = self.live.get(key);
        if revision == 0 {
            return live;
        }
        let changed_at = match live {
            Some(version) => version.meta().mod_revision,
            None => *self.gone.get(key)?,
        };
        if changed_at <= revision { live } else { self.changes.version_at(key, changed_at, revision) }
    }

    /// Returns the keys in `range` that are greater than `after`, in ascending order, with their
    /// versions at a readable revision. If `after` is empty, returns all keys in the range. The
    /// revision 0 means the newest revision. If the range ends before it starts, the result is
    /// empty.
    pub(super) fn range<'a>(
        &'a self,
        range: KeyRange<'_>,
        after: &[u8],
        revision: u64,
    ) -> impl Iterator<Item = (&'a [u8], &'a Version)> {
        self.visited(range, after, revision).flatten()
    }

    /// Like [`range`](Self::range), but the result also contains `None` for each visited key that
    /// did not exist at `revision`.
    pub(super) fn visited<'a>(
        &'a self,
        range: KeyRange<'_>,
        after: &[u8],
        revision: u64,
    ) -> impl Iterator<Item = Option<(&'a [u8], &'a Version)>> {
        let first = range.start.max(after);
        let continues = !after.is_empty() && first == after;
        let start = if continues { Bound::Excluded(first) } else { Bound::Included(first) };
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(range.end) };
        let newest = if revision == 0 { u64::MAX } else { revision };
        let live = self.live.range::<_, [u8]>((start, end));
        let live = live.map(|(key, version)| (key.as_bytes(), version.meta().mod_revision, Some(version)));
        // Reads of the newest revision do not need the deleted keys.
        let gone = (newest < self.revision()).then(|| self.gone.range::<_, [u8]>((start, end)));
        let gone = gone.into_iter().flatten().map(|(key, &revision)| (key.as_bytes(), revision, None));
        merged(live, gone).map(move |(key, changed_at, version)| {
            let then =
                if changed_at <= newest { version } else { self.changes.version_at(key, changed_at, newest) };
            then.map(|then| (key, then))
        })
    }

    /// Returns the selected keys that exist now, with their current versions.
    pub(super) fn select<'a>(
        &'a self,
        selection: &Selection<'a>,
    ) -> impl Iterator<Item = (&'a [u8], &'a Version)> {
        let (one, range) = match *selection {
            Selection::One(key) => (self.get(key).map(|version| (key, version)), None),
            Selection::Range(range) => (None, Some(self.range(range, &[], 0))),
        };
        one.into_iter().chain(range.into_iter().flatten())
    }

    /// Removes leases and deletes their keys at one revision. Leases that do not exist are ignored.
    pub(super) fn end_leases(&mut self, leases: &[u64]) {
        let mut draft = self.draft();
        for &lease in leases {
            if self.leases.remove(lease) {
                let keys: Vec<_> = self.leases.keys_of(lease).cloned().collect();
                keys.iter().for_each(|key| drop(self.delete(&mut draft, key.as_bytes())));
            }
        }
        self.commit(draft);
    }

    /// Returns whether the leases have so many keys that the deletion of these keys takes long.
    pub(super) fn have_many(&self, leases: impl IntoIterator<Item = u64>) -> bool {
        let keys = leases.into_iter().flat_map(|lease| self.leases.keys_of(lease));
        keys.take(QUICK_DELETE).count() == QUICK_DELETE
    }

    /// Returns whether the ranges contain so many keys that a command needs more than a few
    /// milliseconds to visit them.
    pub(super) fn are_many(&self, ranges: &[KeyRange<'_>]) -> bool {
        // A read of an earlier revision also visits the keys that were deleted after that revision.
        let oldest = self.oldest_revision();
        let visited = ranges.iter().flat_map(|range| self.visited(*range, &[], oldest));
        visited.take(QUICK_DELETE).count() == QUICK_DELETE
    }

    pub(super) fn list(&self, range: KeyRange<'_>) -> Vec<Key> {
        self.range(range, &[], 0).map(|(key, _)| Key::new(key)).collect()
    }

    /// Starts the next revision. Reads see the changes of this revision immediately.
    /// [`commit`](Self::commit) ends the revision.
    pub(super) fn draft(&self) -> Draft {
        self.changes.draft()
    }

    /// Ends the revision of `draft`. If the draft contains no changes, the revision of the store
    /// stays the same.
    pub(super) fn commit(&mut self, draft: Draft) {
        self.changes.commit(draft);
    }

    /// Sets a key, and returns its previous version. If `value` or `lease` is `None`, the key keeps
    /// its current value or lease.
    pub(super) fn put(
        &mut self,
        draft: &mut Draft,
        key: &[u8],
        value: Option<&[u8]>,
        lease: Option<u64>,
    ) -> Option<Version> {
        let revision = draft.revision;
        let new = match self.live.get(key) {
            Some(old) => {
                let meta = old.meta();
                let lease = lease.unwrap_or(meta.lease);
                let meta = KeyMeta { mod_revision: revision, version: meta.version + 1, lease, ..meta };
                Version::new(meta, value.unwrap_or_else(|| old.value()))
            }
            None => {
                let lease = lease.unwrap_or(0);
                let meta = KeyMeta { create_revision: revision, mod_revision: revision, version: 1, lease };
                Version::new(meta, value.unwrap_or_default())
            }
        };
        self.set(draft, key, new)
    }

    /// Sets the value and the metadata of a key to the version `new`. Returns the previous version.
    pub(super) fn set(&mut self, draft: &mut Draft, key: &[u8], new: Version) -> Option<Version> {
        self.count(key, &new);
        let old = match self.live.get_mut(key) {
            Some(slot) => Some(mem::replace(slot, new.clone())),
            None => self.live.insert(Key::new(key), new.clone()),
        };
        self.leases.moved(key, old.as_ref().map_or(0, |old| old.meta().lease), new.meta().lease);
        let previous = match &old {
            Some(old) => {
                self.forget(key, old);
                old.meta().mod_revision
            }
            None if self.gone.is_empty() => 0,
            None => self.gone.remove(key).unwrap_or(0),
        };
        self.changes.add(draft, Key::new(key), old.clone(), Some(new), previous);
        old
    }

    /// Deletes a key. Returns its last version, or `None` if it does not exist.
    pub(super) fn delete(&mut self, draft: &mut Draft, key: &[u8]) -> Option<Version> {
        let (key, old) = self.live.remove_with_key(key)?;
        self.forget(key.as_bytes(), &old);
        self.leases.moved(key.as_bytes(), old.meta().lease, 0);
        self.gone.insert(key.clone(), draft.revision);
        self.changes.add(draft, key, Some(old.clone()), None, old.meta().mod_revision);
        Some(old)
    }

    /// Adds a key of a snapshot, without history. Returns `None` if the key is not greater than all
    /// keys that were added before.
    pub(super) fn load(&mut self, key: &[u8], version: Version) -> Option<()> {
        if self.live.get_max().is_some_and(|(last, _)| last.as_bytes() >= key) {
            return None;
        }
        self.count(key, &version);
        self.leases.moved(key, 0, version.meta().lease);
        self.live.insert(Key::new(key), version);
        Some(())
    }

    /// Makes `revision` the oldest readable revision.
    pub(super) const fn compact(&mut self, revision: u64) {
        self.changes.compact(revision);
    }

    /// Removes the whole history. The store continues after `revision`, which is not lower than the
    /// current one.
    pub(super) fn skip_to(&mut self, revision: u64) {
        self.gone = OrdMap::new();
        self.changes = Changes::new(revision);
    }

    /// Removes a part of the compacted revisions from memory. `added` is the number of changes of
    /// the last entry. Each call removes more parts than the last entry has added, so that the
    /// memory for compacted revisions does not grow.
    pub(super) fn release(&mut self, added: usize) {
        for _ in 0..RELEASED_AT_ONCE + 2 * added / PART {
            let Some((revision, deleted)) = self.changes.release() else { return };
            for key in deleted {
                if self.gone.get(&key) == Some(&revision) {
                    self.gone.remove(&key);
                }
            }
        }
    }

    /// Returns all changes after the oldest readable revision, each with its revision.
    pub(super) fn history(&self) -> impl Iterator<Item = (u64, &Change)> {
        self.changes_from(self.oldest_revision() + 1, &[])
    }

    /// Returns the changes at `revision` and at later revisions, each with its revision. Of the
    /// changes at `revision`, returns only those whose keys are greater than `after`.
    pub(super) fn changes_from<'a>(
        &'a self,
        revision: u64,
        after: &'a [u8],
    ) -> impl Iterator<Item = (u64, &'a Change)> {
        self.changes.from(revision, after)
    }

    /// Returns the number of changes at the newest revision, or 0 if the newest revision is not
    /// greater than `revision`.
    pub(super) fn changed_since(&self, revision: u64) -> usize {
        if self.revision() > revision { self.changes.last_len() } else { 0 }
    }

    pub(super) fn revision(&self) -> u64 {
        self.changes.newest()
    }

    /// The oldest revision that can be read.
    pub(super) const fn oldest_revision(&self) -> u64 {
        self.changes.oldest()
    }

    pub(super) fn len(&self) -> u64 {
        self.live.len() as u64
    }

    /// The size of all keys and values in bytes.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The estimated memory that the history uses, in bytes.
    pub(super) const fn history_bytes(&self) -> u64 {
        self.changes.bytes()
    }

    /// The number of bytes that were added to the history since the start of the node or the last
    /// restored snapshot.
    pub(super) const fn history_written(&self) -> u64 {
        self.changes.written()
    }

    /// The hash of all current versions.
    pub(super) const fn sum(&self) -> HashSum {
        self.sum
    }

    /// The hash of all keys and their versions at a readable revision. The revision 0 means the
    /// newest revision.
    pub(super) fn sum_at(&self, revision: u64) -> HashSum {
        if revision == 0 {
            return self.sum;
        }
        let mut sum = HashSum::default();
        let keys = self.range(KeyRange::default(), &[], revision);
        keys.for_each(|(key, version)| sum.add_hash(version.hash(key)));
        sum
    }

    fn count(&mut self, key: &[u8], version: &Version) {
        self.sum.add_hash(version.hash(key));
        self.bytes += (key.len() + version.value().len()) as u64;
    }

    fn forget(&mut self, key: &[u8], version: &Version) {
        self.sum.remove_hash(version.hash(key));
        self.bytes -= (key.len() + version.value().len()) as u64;
    }
}

/// Merges two sequences that are sorted by their first field and have no key in common.
fn merged<'a, T, U>(
    left: impl Iterator<Item = (&'a [u8], T, U)>,
    right: impl Iterator<Item = (&'a [u8], T, U)>,
) -> impl Iterator<Item = (&'a [u8], T, U)> {
    let (mut left, mut right) = (left.peekable(), right.peekable());
    iter::from_fn(move || match (left.peek(), right.peek()) {
        (Some((first, ..)), Some((second, ..))) if second < first => right.next(),
        (None, _) => right.next(),
        _ => left.next(),
    })
}
