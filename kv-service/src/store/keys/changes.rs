//! The history: the changes of each revision since the last compaction.

use std::cmp::Ordering;
use std::slice;
use std::sync::Arc;

use imbl::Vector;
use smallvec::SmallVec;

use super::key::Key;
use super::version::Version;

/// The estimated memory that a change uses in addition to its key and its old value, in bytes.
const CHANGE_BYTES: u64 = 128;

/// The maximum number of changes that [`Changes::release`] removes at once.
pub(super) const PART: usize = 32;

/// The changes of all revisions after the oldest readable revision.
///
/// Each change contains the revision of the previous change of the same key, and the revision of a
/// still earlier change of this key. With these two links, a search finds the version of a key at
/// any revision in O(log n) steps, if the key has n changes.
///
/// Invariant (one element a revision): the element of `revisions` at position `i` contains the
/// changes of revision `released + 1 + i`. Each revision changes at least one key. If the first
/// revision in memory is compacted, some of its changes may already be removed.
#[derive(Clone, Debug)]
pub(in crate::store) struct Changes {
    revisions: Vector<Revision>,
    /// The last revision whose changes were removed from memory.
    released: u64,
    /// The oldest revision that can be read. This revision is never lower than `released`.
    oldest: u64,
    /// The estimated memory that the history uses, in bytes.
    bytes: u64,
    /// The number of bytes that were added to the history since the start of the node or the last
    /// restored snapshot.
    written: u64,
}

/// The change of one key.
#[derive(Clone, Debug)]
pub(in crate::store) struct Change {
    pub(in crate::store) key: Key,
    /// The version of the key after the change, or `None` if the change deleted the key.
    pub(in crate::store) new: Option<Version>,
    /// The version of the key before the change, or `None` if the key did not exist.
    pub(in crate::store) old: Option<Version>,
    /// The revision of the key's previous change, or 0 if no previous change is known.
    previous: u64,
    /// The revision of an earlier change of the key, or 0 if there is none. A search uses it to
    /// skip changes.
    earlier: u64,
    /// The number of changes of the key after the revision `earlier`, up to and including this
    /// change.
    skipped: u32,
}

/// The changes of one revision, sorted by key.
#[derive(Clone, Debug)]
enum Revision {
    One(Change),
    Some(Arc<[Change]>),
    /// A revision with many changes, which [`Changes::release`] can remove in parts.
    Many(Vector<Change>),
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
        Self { revisions: Vector::new(), released: revision, oldest: revision, bytes: 0, written: 0 }
    }

    pub(super) fn newest(&self) -> u64 {
        self.released + self.revisions.len() as u64
    }

    /// The number of changes at the newest revision.
    pub(super) fn last_len(&self) -> usize {
        self.revisions.last().map_or(0, Revision::len)
    }

    pub(super) const fn oldest(&self) -> u64 {
        self.oldest
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) const fn written(&self) -> u64 {
        self.written
    }

    /// Starts the next revision.
    pub(super) fn draft(&self) -> Draft {
        Draft { revision: self.newest() + 1, changes: SmallVec::new() }
    }

    /// Adds the change of a key to a new revision. `previous` is the revision of the key's previous
    /// change, or 0 if there is none.
    pub(super) fn add(
        &self,
        draft: &mut Draft,
        key: Key,
        old: Option<Version>,
        new: Option<Version>,
        previous: u64,
    ) {
        let (mut earlier, mut skipped) = (0, 0);
        if let Some(last) = self.find(previous, key.as_bytes()) {
            (earlier, skipped) = (previous, 1);
            // If the last two links skip the same number of changes, the new link skips the changes
            // of both. So the lengths of the links are the digits of a skew binary number.
            if last.skipped > 0
                && let Some(middle) = self.find(last.earlier, key.as_bytes())
                && last.skipped == middle.skipped
            {
                (earlier, skipped) = (middle.earlier, 1 + last.skipped + middle.skipped);
            }
        }
        draft.changes.push(Change { key, new, old, previous, earlier, skipped });
    }

    /// Adds the changes of the draft to the history as one revision. A draft without changes
    /// creates no revision.
    pub(super) fn commit(&mut self, mut draft: Draft) {
        debug_assert_eq!(draft.revision, self.newest() + 1, "there is one draft at a time");
        let bytes = draft.changes.iter().map(Change::bytes).sum::<u64>();
        (self.bytes, self.written) = (self.bytes + bytes, self.written + bytes);
        let revision = match draft.changes.len() {
            0 => return,
            1 => draft.changes.pop().map(Revision::One).expect("there is one"),
            count => {
                draft.changes.sort_unstable_by(|left, right| left.key.cmp(&right.key));
                match count <= PART {
                    true => Revision::Some(draft.changes.into_iter().collect()),
                    false => Revision::Many(draft.changes.into_iter().collect()),
                }
            }
        };
        self.revisions.push_back(revision);
    }

    /// Returns the version of `key` at the readable revision `revision`. `changed_at`, the revision
    /// of the key's last change, must be greater than `revision`.
    pub(super) fn version_at(&self, key: &[u8], mut changed_at: u64, revision: u64) -> Option<&Version> {
        loop {
            let change = self.find(changed_at, key)?;
            if change.earlier > revision {
                changed_at = change.earlier;
            } else if change.previous > revision {
                changed_at = change.previous;
            } else {
                return change.old.as_ref();
            }
        }
    }

    /// Returns the changes at `revision` and at later revisions, each with its revision, in
    /// ascending order of revision and key. Of the changes at `revision`, returns only those whose
    /// keys are greater than `after`.
    pub(super) fn from<'a>(
        &'a self,
        revision: u64,
        after: &'a [u8],
    ) -> impl Iterator<Item = (u64, &'a Change)> {
        let first = revision.max(self.released + 1);
        let skipped = usize::try_from(first - self.released - 1).unwrap_or(usize::MAX);
        let wanted = self.revisions.focus().narrow(skipped.min(self.revisions.len())..);
        (first..).zip(wanted).flat_map(move |(number, changes)| {
            let after = if number == revision { after } else { &[] };
            changes.after(after).map(move |change| (number, change))
        })
    }

    /// Makes `revision` the oldest readable revision. Later calls of [`release`](Self::release)
    /// remove the changes up to this revision from memory.
    pub(super) const fn compact(&mut self, revision: u64) {
        self.oldest = revision;
    }

    /// Removes the changes of the oldest compacted revision from memory. If this revision has more
    /// than [`PART`] changes, removes only the next [`PART`] of them. Returns the revision, and the
    /// keys that the removed changes had deleted.
    pub(super) fn release(&mut self) -> Option<(u64, Vec<Key>)> {
        if self.released == self.oldest {
            return None;
        }
        let number = self.released + 1;
        let part = match self.revisions.front_mut()? {
            Revision::Many(changes) if changes.len() > PART => Revision::Many(changes.slice(..PART)),
            _ => {
                self.released = number;
                self.revisions.pop_front()?
            }
        };
        self.bytes -= part.changes().map(Change::bytes).sum::<u64>();
        let deleted = part.changes().filter(|change| change.new.is_none());
        Some((number, deleted.map(|change| change.key.clone()).collect()))
    }

    fn find(&self, revision: u64, key: &[u8]) -> Option<&Change> {
        let position = usize::try_from(revision.checked_sub(self.released + 1)?).ok()?;
        let order = |change: &Change| change.key.as_bytes().cmp(key);
        match self.revisions.get(position)? {
            Revision::One(change) => Some(change),
            Revision::Some(changes) => changes.get(changes.binary_search_by(order).ok()?),
            Revision::Many(changes) => changes.get(changes.binary_search_by(order).ok()?),
        }
    }
}

impl Change {
    fn bytes(&self) -> u64 {
        CHANGE_BYTES
            + self.key.as_bytes().len() as u64
            + self.old.as_ref().map_or(0, |old| old.value().len() as u64)
    }
}

impl Revision {
    fn len(&self) -> usize {
        match self {
            Self::One(_) => 1,
            Self::Some(changes) => changes.len(),
            Self::Many(changes) => changes.len(),
        }
    }

    fn changes(&self) -> impl Iterator<Item = &Change> {
        self.after(&[])
    }

    /// Returns the changes whose keys are greater than `key`, or all changes if `key` is empty.
    fn after(&self, key: &[u8]) -> impl Iterator<Item = &Change> {
        let is_before = |change: &Change| !key.is_empty() && change.key.as_bytes() <= key;
        let sorted = |changes: &[Change]| changes.partition_point(is_before);
        let (few, many) = match self {
            Self::One(change) => (slice::from_ref(change), None),
            Self::Some(changes) => (&changes[..], None),
            Self::Many(changes) => {
                let start = changes.binary_search_by(|change| match is_before(change) {
                    true => Ordering::Less,
                    false => Ordering::Greater,
                });
                (&[][..], Some(changes.focus().narrow(start.unwrap_or_else(|start| start)..)))
            }
        };
        few[sorted(few)..].iter().chain(many.into_iter().flatten())
    }
}

impl Draft {
    /// Creates the draft for the revision after `last`. The caller must commit `last` before this
    /// draft.
    pub(in crate::store) fn after(last: &Self) -> Self {
        Self { revision: last.revision + 1, changes: SmallVec::new() }
    }

    pub(in crate::store) fn last_key(&self) -> Option<&[u8]> {
        self.changes.last().map(|change| change.key.as_bytes())
    }

    pub(in crate::store) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }
}
