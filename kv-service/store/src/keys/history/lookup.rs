//! History lookups by key or by revision, for the key browser and `kvctl history`.

use std::iter::successors;
use std::ops::Range;

use kv_client::command::KeyRange;

use super::super::version::Version;
use super::{Change, History, partition_point};

impl History {
    /// Returns a key's readable changes at or before revision `through`, newest first. Each iterator step takes O(log
    /// n). `newest` is the key's newest version or its tombstone.
    pub(in crate::keys) fn changes_of_key<'a>(
        &'a self,
        newest: &'a Version,
        through: u64,
    ) -> impl Iterator<Item = &'a Change> {
        let first = if newest.revision() <= through {
            newest.revision()
        } else {
            self.search(newest, through).last().map_or(0, |change| change.previous)
        };
        let change_at = move |revision| self.get(self.position(revision, newest.key()));
        successors(change_at(first), move |change| change_at(change.previous))
    }

    /// Returns one revision's changes within `range`, in key order. The call and each iterator step take O(log n).
    pub(in crate::keys) fn changes_in_range<'a>(
        &'a self,
        revision: u64,
        range: KeyRange<'_>,
    ) -> impl DoubleEndedIterator<Item = &'a Change> + ExactSizeIterator + use<'a> {
        let first_from = |positions: Range<u64>, key: &[u8]| {
            partition_point(positions, |at| self.get(at).is_some_and(|change| change.new.key() < key))
        };
        let all = self.positions(revision);
        let start = first_from(all.clone(), range.start);
        let end = if range.end.is_empty() { all.end } else { first_from(start..all.end, range.end) };
        let change = move |offset| self.get(start + offset as u64).expect("a readable position has a change");
        (0..(end - start) as usize).map(change)
    }
}

impl Change {
    /// Whether this is the revision's last change to the key.
    pub(crate) const fn is_final(&self) -> bool {
        !self.is_superseded
    }
}
