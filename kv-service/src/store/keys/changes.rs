//! The history: the changes of each revision since the last compaction.

use std::ops::Range;

use smallvec::SmallVec;

use super::prefetch;
use super::queue::Queue;
use super::version::Version;

/// The estimated memory that a change uses in addition to its key and its old value, in bytes.
const CHANGE_BYTES: u64 = 128;

/// A position before all changes.
const NOWHERE: u64 = 0;

/// The number of new changes whose `earlier` links are computed together.
const LINKED_AT_ONCE: u64 = 32;

/// The changes of all revisions after the oldest readable revision, sorted by revision and key.
///
/// Each change links to the previous change of the same key, and to a still earlier one. With these
/// two links, a search finds the version of a key at any revision in O(log n) steps, if the key has
/// n changes.
///
/// Invariant (ends): `ends` has an item for every readable revision.
#[derive(Clone, Debug)]
pub(in crate::store) struct Changes {
    changes: Queue<Option<Change>>,
    ends: Queue<End>,
    /// The oldest revision that can be read.
    oldest: u64,
    /// The estimated memory of all changes that were ever added, in bytes.
    added: u64,
    /// The part of `added` that has already been freed.
    released: u64,
}

/// The end of a revision in the history.
#[derive(Clone, Copy, Debug, Default)]
struct End {
    /// The position after the last change of the revision.
    position: u64,
    /// The estimated memory of all changes through the revision, in bytes. See [`Changes::added`].
    added: u64,
}

/// The change of one key.
#[derive(Clone, Debug)]
pub(in crate::store) struct Change {
    /// The version of the key after the change. It is a tombstone if the change deleted the key.
    pub(in crate::store) new: Version,
    /// The version of the key before the change, or `None` if the key did not exist.
    pub(in crate::store) old: Option<Version>,
    /// The position of the key's previous change.
    previous: u64,
    /// The position of an earlier change of the key. A search uses it to skip changes.
    earlier: u64,
    /// The number of changes of the key after `earlier`, up to and including this change.
    skipped: u64,
}

/// The changes of a new revision that is not part of the history yet.
#[derive(Debug)]
pub(in crate::store) struct Draft {
    pub(in crate::store) revision: u64,
    changes: SmallVec<[Change; 1]>,
}

impl Changes {
    /// Creates an empty history that starts at `revision`.
    pub(super) fn new(revision: u64) -> Self {
        let (changes, mut ends) = (Queue::new(NOWHERE + 1), Queue::new(revision));
        ends.push(End { position: changes.end(), added: 0 });
        Self { changes, ends, oldest: revision, added: 0, released: 0 }
    }

    pub(super) const fn newest(&self) -> u64 {
        self.ends.end() - 1
    }

    pub(super) const fn oldest(&self) -> u64 {
        self.oldest
    }

    /// Returns the estimated memory of the changes after a readable revision, in bytes.
    pub(super) fn bytes_after(&self, revision: u64) -> u64 {
        self.ends.get(revision).map_or(0, |end| self.added - end.added)
    }

    pub(super) fn compacted_bytes(&self) -> u64 {
        self.added - self.released - self.bytes_after(self.oldest)
    }

    /// Returns the oldest readable revision after which the changes need at most `bytes` bytes.
    pub(super) fn oldest_within(&self, bytes: u64) -> u64 {
        partition_point(self.oldest..self.newest(), |revision| self.bytes_after(revision) > bytes)
    }

    /// Returns the number of changes after `revision`.
    pub(super) fn count_after(&self, revision: u64) -> usize {
        (self.changes.end() - self.end_of(revision)) as usize
    }

    /// Starts the next revision.
    pub(super) fn draft(&self) -> Draft {
        Draft { revision: self.newest() + 1, changes: SmallVec::new() }
    }

    /// Adds the change of a key to a new revision. `changed_at` is the revision of the key's previous
    /// change, or 0 if there is none. Returns a reference to `old`.
    pub(super) fn add<'d>(
        &self,
        draft: &'d mut Draft,
        old: Option<Version>,
        new: Version,
        changed_at: u64,
    ) -> Option<&'d Version> {
        let previous = self.position(changed_at, new.key());
        draft.changes.push(Change { new, old, previous, earlier: previous, skipped: 1 });
        draft.changes.last()?.old.as_ref()
    }

    /// Adds the changes of the draft to the history as one revision. A draft without changes
    /// creates no revision.
    pub(super) fn commit(&mut self, mut draft: Draft) {
        debug_assert_eq!(draft.revision, self.newest() + 1, "there is one draft at a time");
        if draft.is_empty() {
            return;
        }
        draft.changes.sort_unstable_by(|left, right| left.new.key().cmp(right.new.key()));
        for change in draft.changes {
            self.added += change.bytes();
            self.changes.push(Some(change));
            let end = self.changes.end();
            if end.is_multiple_of(LINKED_AT_ONCE) {
                self.link(end - LINKED_AT_ONCE..end);
            }
        }
        self.ends.push(End { position: self.changes.end(), added: self.added });
    }

    /// Computes the `earlier` links of new changes. Before this call, `earlier` equals `previous`,
    /// so searches are correct but skip nothing.
    fn link(&mut self, positions: Range<u64>) {
        // Prefetches the older changes for the loop below, because they are rarely in the processor's cache.
        let links = positions.clone().filter_map(|position| self.last_two_links(position));
        prefetch::load(links.map(|(_, earlier)| earlier.skipped));
        for position in positions {
            // The previous change has an `earlier` link, and the target of that link has one too.
            // If both links skip the same number of changes, the new link jumps to the target of
            // the second. This scheme (skew-binary jump pointers) gives searches in O(log n).
            if let Some((last, &Change { earlier, skipped, .. })) = self.last_two_links(position)
                && last.skipped == skipped
                && let Some(Some(change)) = self.changes.get_mut(position)
            {
                (change.earlier, change.skipped) = (earlier, 1 + 2 * skipped);
            }
        }
    }

    /// Returns the previous change of the key that changed at `position`, and the `earlier` change of
    /// that previous change.
    fn last_two_links(&self, position: u64) -> Option<(&Change, &Change)> {
        let last = self.get(self.get(position)?.previous)?;
        Some((last, self.get(last.earlier)?))
    }

    /// Returns the version of a key at a readable revision, or `None` if the key did not exist.
    /// `newest` is the newest version of the key, or its tombstone.
    pub(super) fn version_at<'a>(&'a self, newest: &'a Version, revision: u64) -> Option<&'a Version> {
        if newest.revision() <= revision {
            return Some(newest).filter(|version| !version.is_tombstone());
        }
        let later = self.end_of(revision);
        let mut change = self.get(self.position(newest.revision(), newest.key()))?;
        while change.previous >= later {
            change = self.get(if change.earlier >= later { change.earlier } else { change.previous })?;
        }
        change.old.as_ref()
    }

    /// Returns the changes at `revision` and at later revisions. Of the changes at `revision`, returns
    /// only those whose keys are greater than `after`.
    pub(super) fn from<'a>(
        &'a self,
        revision: u64,
        after: &[u8],
    ) -> impl Iterator<Item = &'a Change> + use<'a> {
        let first = self.first_after(self.positions(revision), after);
        (first..).map_while(|position| self.get(position))
    }

    /// Makes `revision` the oldest readable revision. Later calls of [`release`](Self::release)
    /// remove the changes up to this revision from memory.
    pub(super) const fn compact(&mut self, revision: u64) {
        self.oldest = revision;
    }

    /// Removes at most `most` compacted changes from memory, and passes each of them to `released`.
    pub(super) fn release(&mut self, most: usize, mut released: impl FnMut(Change)) {
        let positions = (self.changes.start()..self.end_of(self.oldest)).take(most);
        // The versions are rarely in the processor's cache. Summing their sizes in a separate pass
        // lets the processor overlap the cache misses.
        self.released +=
            positions.clone().filter_map(|position| self.get(position)).map(Change::bytes).sum::<u64>();
        for change in positions.filter_map(|_| self.changes.pop()) {
            if self.ends.start() < change.new.revision() {
                self.ends.pop();
            }
            released(change);
        }
    }

    /// Whether no readable change of the same key precedes `change`.
    pub(super) fn is_first_of_its_key(&self, change: &Change) -> bool {
        change.previous < self.end_of(self.oldest)
    }

    fn get(&self, position: u64) -> Option<&Change> {
        self.changes.get(position)?.as_ref()
    }

    /// Returns the position of the first readable change after `revision`.
    fn end_of(&self, revision: u64) -> u64 {
        self.ends.get(revision.max(self.oldest)).map_or(self.changes.end(), |end| end.position)
    }

    /// Returns the positions of the changes of a revision. The range is empty if they are compacted.
    fn positions(&self, revision: u64) -> Range<u64> {
        self.end_of(revision.saturating_sub(1))..self.end_of(revision)
    }

    /// Returns the position of the change of `key` at `revision`, or [`NOWHERE`] if it is compacted.
    fn position(&self, revision: u64, key: &[u8]) -> u64 {
        let Range { start, end } = self.positions(revision);
        // The search starts at `start + 1`, so it compares no keys if the revision has only one change.
        if start == end { NOWHERE } else { self.first_after(start + 1..end, key) - 1 }
    }

    /// Returns the first position in the range whose key is after `key`. The range is within one revision.
    fn first_after(&self, positions: Range<u64>, key: &[u8]) -> u64 {
        partition_point(positions, |at| self.get(at).is_some_and(|change| change.new.key() <= key))
    }
}

/// Like [`slice::partition_point`], for a range of numbers.
fn partition_point(Range { mut start, mut end }: Range<u64>, is_before: impl Fn(u64) -> bool) -> u64 {
    while start < end {
        let middle = start.midpoint(end);
        match is_before(middle) {
            true => start = middle + 1,
            false => end = middle,
        }
    }
    start
}

impl Change {
    fn bytes(&self) -> u64 {
        let old_value = self.old.as_ref().map_or(0, |old| old.value().len());
        CHANGE_BYTES + (self.new.key().len() + old_value) as u64
    }
}

impl Draft {
    /// Creates the draft for the revision after `last`. The caller must commit `last` before this
    /// draft.
    pub(in crate::store) fn after(last: &Self) -> Self {
        Self { revision: last.revision + 1, changes: SmallVec::new() }
    }

    pub(in crate::store) fn last_key(&self) -> Option<&[u8]> {
        self.changes.last().map(|change| change.new.key())
    }

    pub(in crate::store) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::iter::successors;

    use crate::store::keys::Keys;

    #[test]
    fn few_links_lead_through_a_long_history_and_each_version_is_found() {
        let mut keys = Keys::default();
        for revision in 2..10_000_u64 {
            let mut draft = keys.draft();
            keys.put(&mut draft, &[(revision % 3) as u8], Some(b""), None);
            keys.commit(draft);
        }
        for revision in 3..10_000 {
            assert_eq!(keys.get_at(&[0], revision).unwrap().revision(), revision / 3 * 3);
        }
        let links = successors(keys.history().last(), |change| keys.changes.get(change.earlier));
        assert!(links.count() < 30);
    }
}
