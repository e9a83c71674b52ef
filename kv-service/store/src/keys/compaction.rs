//! Compacts the history, and decides which revisions clients can still read and watch.
//!
//! After a compaction at revision N, reads before N fail. As in etcd, a watch from N still gets the changes of N, so the
//! history keeps everything after N - 1. Cluster version 1 discards the changes of N too.
//!
//! After an automatic compaction, a watch may still start at a compacted revision if it provably misses nothing: the
//! compacted revisions that it skips must not have deleted any key or modified a watched key.

use std::borrow::Cow;

use kv_client::command::{KeyRange, KeyValue};

use super::history::History;
use super::tree::Tree;
use super::{Change, Keys, Version};

/// The maximum number of keys to scan when checking whether a watch missed a compacted change.
const MAX_SCANNED_KEYS: usize = 1000;

/// How far back clients can read and watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Horizon {
    /// The oldest revision that can be read.
    pub(crate) oldest: u64,
    /// Watches that start at or before this revision are always rejected.
    pub(crate) unwatchable_through: u64,
}

impl Horizon {
    /// The horizon after a compaction in cluster version 1, which also discards the changes made at `oldest`.
    pub(crate) const fn for_version_1(oldest: u64) -> Self {
        Self { oldest, unwatchable_through: if oldest > super::FIRST_REVISION { oldest } else { 0 } }
    }
}

impl Keys {
    /// The oldest revision that can be read.
    pub(crate) const fn oldest_revision(&self) -> u64 {
        self.horizon.oldest
    }

    /// The history contains the changes after this revision.
    pub(crate) const fn history_start(&self) -> u64 {
        self.changes.oldest()
    }

    /// The estimated memory of the changes that a compaction has kept for watches from its revision, in bytes.
    pub(crate) fn oldest_revision_bytes(&self) -> u64 {
        self.history_bytes() - self.changes.bytes_after(self.oldest_revision())
    }

    /// Returns the version that `change` replaced, as a snapshot stores it, or `None` unless it predates the history.
    ///
    /// Invariant (compacted values are not saved): the changes of the oldest revision are kept for watches, but the versions
    /// that they replaced can no longer be read. Those are saved without their values.
    pub(crate) fn saved_base<'a>(&self, change: &'a Change) -> Option<Cow<'a, Version>> {
        let old = change.old_since(self.history_start()).filter(|_| !change.is_repeated)?;
        Some(match change.new.revision() > self.oldest_revision() {
            true => Cow::Borrowed(old),
            false => Cow::Owned(Version::new(KeyValue { value: &[], ..old.pair() }, old.stamp().clone())),
        })
    }

    /// The version that `change` replaced, unless a snapshot has dropped its value.
    pub(crate) fn previous<'a>(&self, change: &'a Change) -> Option<&'a Version> {
        change.old.as_ref().filter(|_| change.new.revision() > self.oldest_when_loaded)
    }

    /// Returns a copy that has the history, but no keys and no leases.
    pub(crate) fn clone_history(&self) -> Self {
        let (live, leases) = (Tree::default(), super::Leases::default());
        Self { tombstones: live.clone(), live, changes: self.changes.clone(), leases, ..*self }
    }

    /// The oldest revision from which every watch can start.
    pub(crate) const fn oldest_watchable(&self) -> u64 {
        let Horizon { oldest, unwatchable_through } = self.horizon;
        if unwatchable_through < oldest { oldest } else { oldest + 1 }
    }

    /// Whether the history contains every change to `range` at or after `revision`.
    pub(crate) fn has_changes_from(&self, revision: u64, range: KeyRange<'_>) -> bool {
        let is_older = |version: &Version| version.revision() < revision;
        revision >= self.oldest_watchable()
            || (revision > self.horizon.unwatchable_through
                && self.count_with_deleted(range) <= MAX_SCANNED_KEYS
                && self.range(range, &[], self.history_start()).all(is_older))
    }

    /// Makes `revision` the oldest readable revision, and removes its changes too.
    pub(crate) const fn compact_through(&mut self, revision: u64) {
        self.changes.compact(revision);
        self.horizon = Horizon::for_version_1(revision);
    }

    /// Makes `revision` the oldest readable revision, and keeps its changes. Refuses all watches from earlier
    /// revisions, as etcd does.
    pub(crate) const fn compact_before(&mut self, revision: u64) {
        self.changes.compact(revision - 1);
        self.horizon = Horizon { oldest: revision, unwatchable_through: revision - 1 };
    }

    /// Like [`compact_before`](Self::compact_before), but still allows older watches that missed nothing.
    ///
    /// To clear the whole history, pass the current revision plus 1. The store then advances to that revision without
    /// changing any key.
    pub(crate) fn trim_before(&mut self, revision: u64) {
        let unwatchable_through =
            self.horizon.unwatchable_through.max(self.changes.last_deletion(revision - 1));
        let is_next = revision > self.revision();
        if is_next {
            self.changes.commit_empty();
        }
        self.changes.compact(if is_next { revision } else { revision - 1 });
        self.horizon = Horizon { oldest: revision, unwatchable_through };
    }

    /// Discards the whole history and advances to revision `horizon.oldest`, which must be above the current revision.
    pub(crate) fn skip_to(&mut self, horizon: Horizon) {
        self.tombstones = Tree::default();
        self.changes = History::new(horizon.oldest);
        self.horizon = horizon;
    }
}
