//! The MVCC history: a queue of all key changes since the last compaction. Watches read it forwards, and reads at an old
//! revision search it backwards. A *position* is an index into the queue.

mod lookup;
mod order;
mod timeline;

use std::iter::successors;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use arrayvec::ArrayVec;
use smallvec::SmallVec;

use super::counting::CountCache;
use super::prefetch::PREFETCH_BATCH;
use super::queue::Queue;
use super::stamp::Stamp;
use super::version::Version;

/// Estimated memory overhead per change, in bytes, excluding its key and old value.
pub(crate) const CHANGE_OVERHEAD_BYTES: u64 = 128;

/// A position before all changes.
pub(super) const NO_POSITION: u64 = 0;

const LINK_BATCH_SIZE: u64 = PREFETCH_BATCH as u64;

/// The longest gap between two changes of a key, in revisions, for which the later change gets a `skip` link. Computing
/// the link reads the earlier change, which would miss the CPU cache after a longer gap. A key can have only a few gaps
/// this long, so a search can afford to cross them one by one.
const MAX_LINKED_GAP: u64 = 1 << 16;

/// The changes of all revisions after the oldest readable revision, sorted by revision and key.
///
/// Each change refers to the previous change of the same key, and most changes of a hot key also have a skip link to an
/// earlier change. Finding a key's version at any revision therefore takes O(log n) steps for a key with n changes, plus
/// O(log n) for each gap of more than [`MAX_LINKED_GAP`] revisions between changes.
///
/// Invariant (ends): `ends` has an item for every readable revision.
#[derive(Clone, Debug)]
pub(crate) struct History {
    changes: Queue<Option<Change>>,
    ends: Queue<RevisionEnd>,
    /// The revisions at which a new run of the [`timeline`] starts.
    run_starts: Queue<u64>,
    /// The oldest revision that can be read.
    oldest: u64,
    /// The estimated memory of all changes that were ever added, in bytes.
    added: u64,
    /// The part of `added` that has already been freed.
    released: u64,
    count_cache: Arc<CountCache>,
}

#[derive(Clone, Copy, Debug, Default)]
struct RevisionEnd {
    /// The position after the last change of the revision.
    position: u64,
    /// The value of [`History::added`] at the end of this revision.
    added: u64,
    /// The latest revision, up to and including this one, that deleted a key, or 0 if none is known.
    last_deletion: u64,
    /// The latest time in the revision's run of the [`timeline`] so far, or 0 if the revision has no time.
    time_ms: u64,
}

/// The change of one key.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    /// The version of the key after the change. It is a tombstone if the change deleted the key.
    pub(crate) new: Version,
    /// The version of the key before the revision, or `None` if the key did not exist.
    pub(crate) old: Option<Version>,
    /// The revision of the key's previous change, or 0 if there is none.
    previous: u64,
    /// The position of an earlier change of the key, or [`NO_POSITION`]. A search uses it to skip changes.
    skip: u64,
    /// Following `skip` goes back 2^`level` - 1 changes of the key. The level is 0 if no link has been computed, for
    /// example because the gap to the previous change exceeds [`MAX_LINKED_GAP`].
    level: u8,
    /// Recovers the execution order after a revision's changes have been sorted by key. If this is the n-th change in
    /// key order, its position plus this offset is the position of the n-th change in execution order.
    order_offset: i32,
    /// Whether the same revision has an earlier change of the key.
    pub(crate) is_repeated: bool,
    /// Whether the same revision has a later change of the key.
    is_superseded: bool,
}

/// The changes of a new revision that is not part of the history yet.
#[derive(Debug, Default)]
pub(crate) struct Draft {
    pub(crate) revision: u64,
    pub(crate) stamp: Stamp,
    changes: SmallVec<Change, 1>,
    /// The position of the first change added by [`History::append_deletions`].
    first_appended: Option<u64>,
    /// Whether the appended changes are out of key order.
    is_unsorted: bool,
    /// Whether to record the execution order of the changes.
    pub(crate) keeps_order: bool,
}

impl History {
    /// Creates an empty history that starts at `revision`.
    pub(super) fn new(revision: u64) -> Self {
        let (changes, mut ends) = (Queue::new(NO_POSITION + 1), Queue::new(revision));
        ends.push(RevisionEnd { position: changes.end(), ..RevisionEnd::default() });
        let count_cache = Arc::new(CountCache::new(revision));
        Self {
            changes,
            ends,
            run_starts: Queue::new(0),
            oldest: revision,
            added: 0,
            released: 0,
            count_cache,
        }
    }

    pub(super) fn count_cache(&self) -> &CountCache {
        &self.count_cache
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

    /// The estimated memory of all changes not yet freed, in bytes.
    pub(super) const fn bytes(&self) -> u64 {
        self.added - self.released
    }

    pub(super) fn compacted_bytes(&self) -> u64 {
        self.bytes() - self.bytes_after(self.oldest)
    }

    /// Returns the oldest readable revision such that all later changes fit in `bytes`.
    pub(super) fn oldest_within(&self, bytes: u64) -> u64 {
        partition_point(self.oldest..self.newest(), |revision| self.bytes_after(revision) > bytes)
    }

    /// Returns the number of changes after `revision`.
    pub(super) fn count_after(&self, revision: u64) -> usize {
        (self.changes.end() - self.end_of(revision)) as usize
    }

    /// The number of compacted changes that are still in memory.
    pub(super) fn count_compacted(&self) -> usize {
        (self.end_of(self.oldest) - self.changes.start()) as usize
    }

    /// Starts the next revision.
    pub(super) fn draft(&self) -> Draft {
        Draft { revision: self.newest() + 1, ..Draft::default() }
    }

    /// Adds the changes of the draft to the history as one revision. A draft without changes
    /// creates no revision.
    pub(super) fn commit(&mut self, mut draft: Draft) {
        debug_assert_eq!(draft.revision, self.newest() + 1, "there is one draft at a time");
        if draft.is_empty() {
            return;
        }
        if let Some(first) = draft.first_appended {
            return self.commit_appended(draft, first);
        }
        if draft.changes.len() > 1 {
            order::sort_changes(&mut draft.changes, draft.keeps_order);
        }
        let has_deletion = draft.changes.iter().any(|change| change.new.is_tombstone());
        let last_deletion = if has_deletion { draft.revision } else { self.last_deletion(self.newest()) };
        for change in draft.changes {
            self.push(change);
            let end = self.changes.end();
            if end.is_multiple_of(LINK_BATCH_SIZE) {
                self.link(end - LINK_BATCH_SIZE..end);
            }
        }
        self.end_revision(last_deletion, draft.stamp.time_ms());
    }

    fn end_revision(&mut self, last_deletion: u64, time_ms: Option<u64>) {
        let time_ms = self.extend_timeline(time_ms);
        self.ends.push(RevisionEnd {
            position: self.changes.end(),
            added: self.added,
            last_deletion,
            time_ms,
        });
        if !self.count_cache.claim(self.newest()) {
            self.count_cache = Arc::new(CountCache::new(self.newest()));
        }
    }

    /// Adds deletions to a draft, as (deleted version, tombstone) pairs in key order. They go directly into the queue
    /// to avoid a copy. Committing such a draft computes no `skip` links.
    pub(super) fn append_deletions(
        &mut self,
        draft: &mut Draft,
        pairs: impl Iterator<Item = (Version, Version)>,
    ) {
        let start = *draft.first_appended.get_or_insert(self.changes.end());
        draft.is_unsorted |= !draft.changes.is_empty();
        draft.changes.drain(..).for_each(|change| self.push(change));
        let first = self.changes.end();
        for (old, new) in pairs {
            let previous = old.revision();
            self.push(Change::new(Some(old), new, previous));
        }
        let key = |position| self.get(position).map(|change| change.new.key());
        draft.is_unsorted |= start < first && key(first - 1) > key(first);
    }

    #[inline]
    fn push(&mut self, change: Change) {
        self.added += change.bytes();
        self.changes.push(Some(change));
    }

    /// Commits a draft that already appended changes to the queue, starting at position `first`.
    fn commit_appended(&mut self, draft: Draft, first: u64) {
        if draft.is_unsorted || !draft.changes.is_empty() {
            self.added -= self.bytes_after(self.newest());
            let mut all: Vec<_> =
                self.changes.split_off(first).into_iter().flatten().chain(draft.changes).collect();
            order::sort_changes(&mut all, draft.keeps_order);
            all.into_iter().for_each(|change| self.push(change));
        }
        self.end_revision(draft.revision, draft.stamp.time_ms());
    }

    /// Adds a revision without changes.
    pub(super) fn commit_empty(&mut self) {
        self.end_revision(self.last_deletion(self.newest()), None);
    }

    /// Returns the latest revision at or before `revision` that deleted a key, or 0. Ignores revisions before the start
    /// of this history.
    pub(super) fn last_deletion(&self, revision: u64) -> u64 {
        self.ends.get(revision).map_or(0, |end| end.last_deletion)
    }

    /// Computes the `skip` links of new changes. The links only speed up searches and are not needed for correctness.
    fn link(&mut self, positions: Range<u64>) {
        // The older changes are rarely in the CPU cache. Reading them in separate short loops lets
        // the CPU overlap the cache misses.
        let revisions = positions.clone().filter_map(|position| self.get(position)?.recent_previous());
        self.ends.prefetch(revisions, |end| end.position);
        let previous: ArrayVec<_, PREFETCH_BATCH> =
            positions.filter_map(|position| Some((position, self.previous_position(position)?))).collect();
        let level = |change: &Option<Change>| change.as_ref().map_or(0, |change| change.level.into());
        self.changes.prefetch(previous.iter().map(|(_, at)| *at), level);
        self.changes.prefetch(previous.iter().filter_map(|(_, at)| Some(self.get(*at)?.skip)), level);
        for (position, previous) in previous {
            let link = self.link_after(previous);
            if let Some(Some(change)) = self.changes.get_mut(position) {
                (change.skip, change.level) = link;
            }
        }
    }

    /// Given the change at `position`, returns the position of the same key's previous change, or [`NO_POSITION`] if none is
    /// readable. Returns `None` if the gap exceeds [`MAX_LINKED_GAP`].
    fn previous_position(&self, position: u64) -> Option<u64> {
        let change = self.get(position)?;
        Some(self.position(change.recent_previous()?, change.new.key()))
    }

    /// Returns `skip` and `level` for the change that follows the change at `previous`.
    ///
    /// If the two successive links from `previous` span the same number of changes, the new link jumps over both. This
    /// scheme (skew-binary jump pointers) makes searches O(log n).
    fn link_after(&self, previous: u64) -> (u64, u8) {
        match self.get(previous).and_then(|first| Some((first, self.get(first.skip)?))) {
            Some((first, second)) if first.level == second.level => (second.skip, first.level + 1),
            _ => (previous, 1),
        }
    }

    /// Returns the version of a key at a readable revision, or `None` if the key did not exist.
    /// `newest` is the newest version of the key, or its tombstone.
    pub(super) fn version_at<'a>(&'a self, newest: &'a Version, revision: u64) -> Option<&'a Version> {
        if newest.revision() <= revision {
            return Some(newest).filter(|version| !version.is_tombstone());
        }
        // A key that was created later can only have existed then if a deletion lies in between.
        let created = newest.meta().create_revision;
        if created > revision && self.ends.get(created).is_some_and(|end| end.last_deletion <= revision) {
            return None;
        }
        self.first_change_after(newest, revision)?.old_since(revision)
    }

    /// Returns a key's first change after a readable revision. `newest` is the key's newest version, or its tombstone.
    pub(super) fn first_change_after<'a>(&'a self, newest: &'a Version, revision: u64) -> Option<&'a Change> {
        if newest.revision() <= revision { None } else { self.search(newest, revision).last() }
    }

    /// Returns the search path from the change that created `newest` back to the key's first change after `revision`.
    fn search<'a>(&'a self, newest: &'a Version, revision: u64) -> impl Iterator<Item = &'a Change> {
        let (first_later_position, key) = (self.end_of(revision), newest.key());
        successors(self.get(self.position(newest.revision(), key)), move |change| match change {
            Change { skip, .. } if *skip >= first_later_position => self.get(*skip),
            Change { previous, .. } if *previous > revision => self.get(self.position(*previous, key)),
            _ => None,
        })
    }

    /// Iterates over the changes in (revision, key) order, starting just past the key `after` in `revision`. If a
    /// revision changed a key more than once, only the last change is returned.
    pub(super) fn iter_from<'a>(
        &'a self,
        revision: u64,
        after: &[u8],
    ) -> impl Iterator<Item = &'a Change> + use<'a> {
        let first = self.first_after(self.positions(revision), after);
        (first..).map_while(|position| self.get(position)).filter(|change| !change.is_superseded)
    }

    /// Iterates over the changes in execution order, starting at `revision` and omitting the first `skipped`.
    pub(super) fn in_write_order(&self, revision: u64, skipped: u64) -> impl Iterator<Item = &Change> {
        (self.positions(revision).start + skipped..).map_while(|position| match self.get(position)? {
            change @ Change { order_offset: 0, .. } => Some(change),
            Change { order_offset, .. } => self.get(position.wrapping_add_signed((*order_offset).into())),
        })
    }

    /// Makes `revision` the oldest readable revision. Later calls of [`release`](Self::release)
    /// remove the changes up to this revision from memory.
    pub(super) const fn compact(&mut self, revision: u64) {
        self.oldest = revision;
    }

    /// Frees at most `max` compacted changes, passing each to `on_release`. Returns the estimated bytes freed, and how
    /// many of those bytes a clone of the store may still pin. `copied` is the range of revisions that the clones hold.
    pub(super) fn release(
        &mut self,
        max: usize,
        copied: RangeInclusive<u64>,
        mut on_release: impl FnMut(Change),
    ) -> (u64, u64) {
        let positions = (self.changes.start()..self.end_of(self.oldest)).take(max);
        // The versions are rarely in the CPU cache. Summing their sizes in a separate pass
        // lets the CPU overlap the cache misses.
        let changes = positions.clone().filter_map(|position| self.get(position));
        let bytes = changes.fold((0, 0), |(all, old), change| {
            let created = change.old.as_ref().unwrap_or(&change.new).revision();
            let is_copied = created <= *copied.end() && change.new.revision() > *copied.start();
            (all + change.bytes(), old + u64::from(is_copied) * change.bytes())
        });
        self.released += bytes.0;
        self.release_runs();
        for change in positions.filter_map(|_| self.changes.pop()) {
            while self.ends.start() < change.new.revision() {
                self.ends.pop();
            }
            on_release(change);
        }
        bytes
    }

    /// The readable changes with their positions.
    pub(super) fn iter_with_positions(&self) -> impl Iterator<Item = (u64, &Change)> {
        (self.end_of(self.oldest)..).map_while(|position| Some((position, self.get(position)?)))
    }

    /// The version replaced by the change at `position`.
    pub(super) fn replaced_version(&mut self, position: u64) -> Option<&mut Version> {
        self.changes.get_mut(position)?.as_mut()?.old.as_mut()
    }

    /// Finds the last change with the same key and revision as `version` and returns its `new` field. Returns `None` if
    /// that change has been compacted.
    pub(super) fn created_version(&mut self, version: &Version) -> Option<&mut Version> {
        let position = self.position(version.revision(), version.key());
        Some(&mut self.changes.get_mut(position)?.as_mut()?.new)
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

    /// Returns the position of the change of `key` at `revision`, or [`NO_POSITION`] if it is compacted.
    fn position(&self, revision: u64, key: &[u8]) -> u64 {
        let Range { start, end } = self.positions(revision);
        // The search starts at `start + 1`, so it compares no keys if the revision has only one change.
        if start == end { NO_POSITION } else { self.first_after(start + 1..end, key) - 1 }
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
    const fn new(old: Option<Version>, new: Version, previous: u64) -> Self {
        Self {
            new,
            old,
            previous,
            skip: NO_POSITION,
            level: 0,
            order_offset: 0,
            is_repeated: false,
            is_superseded: false,
        }
    }

    /// Returns the replaced version if it was already current at `revision`. Avoids dereferencing the version, which
    /// could miss the CPU cache.
    pub(crate) fn old_since(&self, revision: u64) -> Option<&Version> {
        self.old.as_ref().filter(|_| self.previous <= revision)
    }

    /// The revision of the key's previous change, unless the gap is above [`MAX_LINKED_GAP`].
    fn recent_previous(&self) -> Option<u64> {
        (self.new.revision() - self.previous <= MAX_LINKED_GAP).then_some(self.previous)
    }

    fn bytes(&self) -> u64 {
        self.bytes_with(|version| version.value().len())
    }

    /// The estimated memory of the change, using `value_bytes` to measure values.
    pub(super) fn bytes_with(&self, value_bytes: impl Fn(&Version) -> usize) -> u64 {
        let retained_version = if self.is_superseded { Some(&self.new) } else { self.old.as_ref() };
        let old_value = retained_version.map_or(0, value_bytes);
        CHANGE_OVERHEAD_BYTES + (self.new.key().len() + old_value) as u64
    }
}

impl Draft {
    /// Creates the draft for the revision after `last`. The caller must commit `last` before this
    /// draft.
    pub(crate) fn after(last: &Self) -> Self {
        Self { revision: last.revision + 1, keeps_order: last.keeps_order, ..Self::default() }
    }

    /// Adds the change of a key. `previous` is the revision of the key's previous change, or 0 if there is
    /// none. Returns a reference to `old`.
    pub(super) fn add(&mut self, old: Option<Version>, new: Version, previous: u64) -> Option<&Version> {
        self.changes.push(Change::new(old, new, previous));
        self.changes.last()?.old.as_ref()
    }

    pub(super) fn tombstone(&self, key: &[u8]) -> Version {
        Version::tombstone(key, self.revision, self.stamp.clone())
    }

    pub(crate) fn last_key(&self) -> Option<&[u8]> {
        self.changes.last().map(|change| change.new.key())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.first_appended.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::{MAX_LINKED_GAP, NO_POSITION};
    use crate::keys::Keys;

    fn put(keys: &mut Keys, key: u8) {
        let mut draft = keys.draft();
        keys.put(&mut draft, &[key], Some(b""), None);
        keys.commit(draft);
    }

    #[test]
    fn skip_links_find_versions_in_few_steps() {
        let mut keys = Keys::default();
        for revision in 2..10_000_u64 {
            put(&mut keys, (revision % 3) as u8);
        }
        for revision in 3..10_000 {
            assert_eq!(keys.get_at(&[0], revision).unwrap().revision(), revision / 3 * 3);
        }
        assert!(steps_to_the_first_change(&keys) < 50);
    }

    #[test]
    #[ignore = "slow"]
    fn a_search_crosses_gaps_that_have_no_links() {
        let (mut keys, mut revisions) = (Keys::default(), Vec::new());
        for _ in 0..3 {
            (0..MAX_LINKED_GAP).for_each(|_| put(&mut keys, 1));
            for _ in 0..1000 {
                put(&mut keys, 0);
                revisions.push(keys.revision());
            }
        }
        for (before, revision) in revisions.iter().zip(&revisions[1..]) {
            assert_eq!(keys.get_at(&[0], revision - 1).unwrap().revision(), *before);
        }
        assert!(keys.get_at(&[0], revisions[0] - 1).is_none());
        assert_eq!(keys.changes_from(revisions[1000], &[]).next().unwrap().skip, NO_POSITION);
        assert!(steps_to_the_first_change(&keys) < 100);
    }

    fn steps_to_the_first_change(keys: &Keys) -> usize {
        keys.changes.search(keys.get(&[0]).unwrap(), 1).count()
    }
}
