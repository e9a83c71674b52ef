//! Compacts the log after a snapshot, and installs a snapshot from the leader. `[Raft §7]`
//!
//! Invariant (publish-before-reset): a node removes its log only after the snapshot that replaces it is
//! *published* (durable, and the newest one in the store). A crash between the two steps leaves a log that
//! lacks the snapshot's last entry. The log store removes such a log at the next start, see
//! [`Recovered`](crate::storage::Recovered).

#[cfg(feature = "testing")]
mod fingerprint;

use std::sync::Arc;

use crate::membership::history::ConfigurationHistory;
use crate::raft::effect::Effect;
use crate::raft::log::cache::Cache;
use crate::raft::log::sizes::LogSizes;
use crate::raft::server::Server;
use crate::raft::server::apply::Applying;
use crate::raft::server::fetch::Fetch;
use crate::snapshot::{SnapshotInfo, SnapshotMeta, SnapshotOffer};
use crate::types::{EntryId, LogIndex, Term};

/// The progress of an incoming snapshot. A node receives at most one at a time.
#[derive(Clone, Debug)]
pub(in crate::raft) enum Installing {
    /// The transport is still receiving the chunks of the snapshot file.
    Receiving(SnapshotInfo),
    /// The snapshot is complete. The node publishes it (makes it the store's newest snapshot) once the
    /// sender's term (the second field) is durable on this node.
    Received(SnapshotInfo, Term),
    /// The snapshot store is publishing the snapshot.
    Publishing,
}

impl Server {
    pub(in crate::raft) fn set_snapshot(&mut self, meta: SnapshotMeta) {
        self.previous_snapshot = self.snapshot.last.index;
        self.snapshot = meta;
    }

    /// The log keeps the entries after this one, so that a peer that was away can continue without a snapshot. See
    /// [`Options::retained_entries`](crate::Options::retained_entries). A full or nearly full disk retains nothing.
    fn retained_after(&self) -> LogIndex {
        let covered = self.snapshot.last.index;
        if self.disk_is_full {
            return covered;
        }
        let by_count = LogIndex(covered.0.saturating_sub(self.options.retained_entries));
        let configured = by_count.max(self.sizes.earliest_within(covered, self.options.max_lag_bytes));
        if !self.options.retains_previous_interval() {
            return configured;
        }
        // A peer that lacks more than the snapshot's size is better served by the snapshot. This range never includes
        // the log's first entry, so it does not keep a new member from starting with the snapshot.
        let cheaper_than_snapshot = self.sizes.earliest_surely_within(covered, self.snapshot_bytes);
        configured.min(self.previous_snapshot.max(cheaper_than_snapshot))
    }

    /// Removes entries that the newest snapshot covers, except for the retained ones and those after `needed_after`.
    pub(in crate::raft) fn compact(&mut self, needed_after: Option<LogIndex>) {
        let covered = self.snapshot.last.index;
        let unneeded = self.retained_after();
        let unneeded = needed_after.map_or(unneeded, |needed| unneeded.min(needed));
        // If the snapshot covers a corrupt entry, compaction removes that entry and all before it, regardless
        // of retention and `needed_after`. A peer that needs the removed entries gets the snapshot.
        let unneeded = self.corruption.last_hole_through(covered).map_or(unneeded, |hole| unneeded.max(hole));
        // The log keeps the entries that the state machine still has to receive, even if a snapshot from the
        // leader covers them. The log also keeps the entries after `durable_last`, because the log store may
        // compact only durable entries. While a truncation is pending, the disk still holds outdated entries
        // at those indexes.
        let through = unneeded.min(self.applying.emitted()).min(self.writes.durable_last());
        if through > self.terms.base().index {
            self.terms.compact(through);
            self.corruption.compact(through);
            self.writes.compact(through);
            self.sizes.compact(through);
            self.effects.push(Effect::Compact { through });
        }
        self.history.compact(covered);
    }

    /// Whether a snapshot through `index` covers entries that this node has not committed, or has lost.
    /// Returns false if a gap would remain between the snapshot and the start of the log.
    pub(in crate::raft) fn needs_snapshot_through(&self, index: LogIndex) -> bool {
        let is_lost = self.first_hole().is_some_and(|hole| hole <= index);
        index > self.commit_index || (is_lost && index >= self.terms.base().index)
    }

    /// If the snapshot is lost, returns the entry just before the log, which a replacement snapshot must cover.
    pub(in crate::raft) fn lost_snapshot(&self) -> Option<EntryId> {
        let base = self.terms.base();
        (base.index > self.snapshot.last.index).then_some(base)
    }

    pub(in crate::raft) fn on_snapshot_received(&mut self, offer: SnapshotOffer, is_complete: bool) {
        match &self.installing {
            Some(Installing::Receiving(info)) if *info == offer.info => {
                let is_wanted = is_complete && self.needs_snapshot_through(offer.info.meta.last.index);
                self.installing = is_wanted.then_some(Installing::Received(offer.info, offer.term));
                self.publish_when_durable();
            }
            _ => {}
        }
    }

    pub(in crate::raft) fn publish_when_durable(&mut self) {
        let durable_term = self.writes.durable_hard_state().current_term;
        // Enforces invariant `stores-agree`: the node stores the leader's term before it publishes the
        // snapshot. A crash then cannot leave a snapshot whose term is later than the stored term.
        match &self.installing {
            Some(Installing::Received(info, term)) if durable_term >= *term => {
                self.effects.push(Effect::PublishSnapshot(info.clone()));
                self.installing = Some(Installing::Publishing);
            }
            _ => {}
        }
    }

    /// Adopts a received snapshot whose last entry is already in the log, so the log is kept. The commit
    /// index advances to that entry, because a snapshot covers only committed entries.
    ///
    /// `[Raft Figure 13, 6]`: "If existing log entry has same index and term as snapshot's last included
    /// entry, retain log entries following it and reply".
    pub(in crate::raft) fn retain_after(&mut self, meta: SnapshotMeta) {
        self.commit_index = self.commit_index.max(meta.last.index);
        if self.first_hole().is_some_and(|hole| hole <= meta.last.index) {
            self.skip_corrupt_entries(&meta);
        }
        self.set_snapshot(meta);
        self.compact(None);
    }

    /// Skips the corrupt entries that a snapshot covers, restoring the state machine from the snapshot if it is behind.
    /// Later entries stay in the log, because the node may have acknowledged them.
    fn skip_corrupt_entries(&mut self, meta: &SnapshotMeta) {
        let last = meta.last;
        self.corruption.compact(last.index);
        if last.index > self.applying.emitted() {
            self.applying = Applying::new(last.index);
            self.fetches.retain(|_, fetch| *fetch != Fetch::Apply);
            self.effects.push(Effect::Restore(last));
        }
        if let Some(configuration) = &meta.configuration {
            // Takes the configuration from the snapshot, because its log entry may be among the corrupt ones.
            self.history.insert(meta.configuration_index, Arc::clone(configuration));
        }
    }

    /// Handles a corrupt entry. If the state machine has not received this entry yet, and the newest snapshot
    /// covers it, the node loads that snapshot into the state machine.
    pub(super) fn fall_back_on_snapshot(&mut self, corrupt_index: LogIndex) {
        let meta = self.snapshot.clone();
        if corrupt_index <= meta.last.index && corrupt_index > self.applying.emitted() {
            self.skip_corrupt_entries(&meta);
        }
        self.compact(None);
    }

    /// Replaces the whole log and the state by the snapshot.
    ///
    /// `[Raft Figure 13, 7 and 8]`: "Discard the entire log. Reset state machine using snapshot contents (and
    /// load snapshot's cluster configuration)".
    pub(in crate::raft) fn reset_to_snapshot(&mut self, meta: SnapshotMeta) {
        // The write that discards the log queues behind earlier writes, which a full disk can block. To free
        // space for those writes, the node first compacts the entries that the state machine has received.
        let through = self.applying.emitted().min(self.writes.durable_last());
        if through > self.terms.base().index {
            self.effects.push(Effect::Compact { through });
        }
        self.terms.reset(meta.last);
        self.cache = Cache::default();
        self.sizes = LogSizes::default();
        self.writes.reset(meta.last);
        self.corruption.compact(LogIndex(u64::MAX));
        self.history = ConfigurationHistory::new(meta.configuration_index, meta.configuration.clone());
        self.commit_index = meta.last.index;
        self.fetches.clear();
        // If the log lost entries, an on-disk state machine may already have applied everything that the snapshot
        // covers. It then needs no restore.
        if meta.last.index > self.applying.emitted() {
            self.applying = Applying::new(meta.last.index);
            self.effects.push(Effect::Restore(meta.last));
        }
        self.set_snapshot(meta);
    }
}
