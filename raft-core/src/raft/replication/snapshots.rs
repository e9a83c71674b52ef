//! Snapshots: the log removes entries that a snapshot covers, and a received snapshot can replace a whole
//! log. `[Raft §7]`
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
use crate::raft::replication::apply::Applying;
use crate::raft::replication::fetch::Fetch;
use crate::raft::role::Role;
use crate::raft::{Raft, Server};
use crate::snapshot::{SnapshotInfo, SnapshotMeta, SnapshotOffer, TransferId};
use crate::types::{LogIndex, NodeId, Term};

/// The progress of a snapshot that this node receives. A node receives at most one snapshot at a time.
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

impl Raft {
    pub(in crate::raft) fn on_snapshot_offered(
        &mut self,
        from: NodeId,
        transfer: TransferId,
        offer: SnapshotOffer,
    ) {
        let current_term = self.server.hard_state.current_term;
        let is_current = (current_term..Term::LIMIT).contains(&offer.term)
            && self.server.hard_state.cluster_id.is_some()
            && self.follow(from, offer.term).is_some();
        let last = offer.info.meta.last;
        let is_needed = self.server.lacks(last.index);
        if is_current && is_needed && self.server.installing.is_none() {
            self.server.installing = Some(Installing::Receiving(offer.info.clone()));
            return self.server.effects.push(Effect::AcceptSnapshot { transfer, offer });
        }
        self.server.effects.push(Effect::RefuseSnapshot { transfer });
        if !is_current || is_needed {
            return;
        }
        // The node has already committed all entries that this snapshot covers, so it acknowledges them.
        match self.server.terms.term_at(last.index) {
            Some(term) if term != last.term => self.server.halt(self.server.contradicted(from, last)),
            _ => self.acknowledge_committed(),
        }
    }

    /// Compacts the log after the snapshot store has durably stored a snapshot of this node's own state.
    pub(in crate::raft) fn on_snapshot_created(&mut self, meta: SnapshotMeta) {
        if meta.last.index > self.server.snapshot.last.index {
            let needed_after = match &self.role {
                Role::Leader(leader) if !self.server.disk_is_full => leader.needed_after(&self.server),
                _ => None,
            };
            self.server.snapshot = meta;
            self.server.compact(needed_after);
        }
    }

    pub(in crate::raft) fn on_snapshot_published(&mut self, info: Option<SnapshotInfo>) {
        self.server.installing = None;
        let Some(SnapshotInfo { meta, .. }) = info else { return };
        if meta.last.index <= self.server.snapshot.last.index {
            return;
        }
        if self.server.terms.contains(meta.last) {
            self.server.retain_after(meta);
        } else if meta.last.index > self.server.commit_index {
            // Enforces invariant `leader-append-only`: only a follower replaces its log.
            if !matches!(self.role, Role::Follower(_)) {
                self.become_follower(self.server.hard_state.current_term, None);
            }
            // Enforces invariant `publish-before-reset`: the log can be discarded, because the store has just
            // reported that the snapshot is durable.
            self.server.restart_from(meta);
        }
        self.acknowledge_committed();
    }

    fn acknowledge_committed(&mut self) {
        if let Role::Follower(follower) = &mut self.role {
            follower.acknowledge_committed(&self.server);
        }
    }
}

impl Server {
    /// Removes entries that the newest snapshot covers. The log keeps all entries after `needed_after`.
    /// Unless the disk is full or nearly full, the log also keeps the last
    /// [`Options::retained_entries`](crate::Options::retained_entries) entries that the snapshot covers. Slow
    /// peers can then continue without a snapshot.
    pub(in crate::raft) fn compact(&mut self, needed_after: Option<LogIndex>) {
        let covered = self.snapshot.last.index;
        let retained = if self.disk_is_full { 0 } else { self.options.retained_entries };
        let unneeded = LogIndex(covered.0.saturating_sub(retained));
        let unneeded = unneeded.max(self.sizes.earliest_within(covered, self.options.max_lag_bytes));
        let unneeded = needed_after.map_or(unneeded, |needed| unneeded.min(needed));
        // If the snapshot covers a damaged entry, compaction removes that entry and all before it, regardless
        // of `retained` and `needed_after`. A peer that needs the removed entries gets the snapshot.
        let unneeded = self.damage.last_hole_through(covered).map_or(unneeded, |hole| unneeded.max(hole));
        // The log keeps the entries that the state machine still has to receive, even if a snapshot from the
        // leader covers them. The log also keeps the entries after `durable_last`, because the log store may
        // compact only durable entries. While a truncation is pending, the disk still holds outdated entries
        // at those indexes.
        let through = unneeded.min(self.applying.emitted()).min(self.writes.durable_last());
        if through > self.terms.base().index {
            self.terms.compact(through);
            self.damage.covered(through);
            self.writes.compact(through);
            self.sizes.compact(through);
            self.effects.push(Effect::Compact { through });
        }
        self.history.compact(covered);
    }

    /// Whether a snapshot through `index` covers entries that this node has not committed, or has lost.
    /// Returns false if a gap would remain between the snapshot and the start of the log.
    fn lacks(&self, index: LogIndex) -> bool {
        let is_lost = self.first_hole().is_some_and(|hole| hole <= index);
        index > self.commit_index || (is_lost && index >= self.terms.base().index)
    }

    pub(in crate::raft) fn on_snapshot_received(&mut self, offer: SnapshotOffer, is_complete: bool) {
        match &self.installing {
            Some(Installing::Receiving(info)) if *info == offer.info => {
                let is_wanted = is_complete && self.lacks(offer.info.meta.last.index);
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
    fn retain_after(&mut self, meta: SnapshotMeta) {
        self.commit_index = self.commit_index.max(meta.last.index);
        if self.first_hole().is_some_and(|hole| hole <= meta.last.index) {
            self.skip_damage(&meta);
        }
        self.snapshot = meta;
        self.compact(None);
    }

    /// Handles damaged entries that a snapshot covers. If the state machine has not received all entries of
    /// the snapshot, the node loads the snapshot into the state machine instead of applying these entries.
    /// The log keeps the entries after the snapshot, because the node may have acknowledged them.
    fn skip_damage(&mut self, meta: &SnapshotMeta) {
        let last = meta.last;
        self.damage.covered(last.index);
        if last.index > self.applying.emitted() {
            self.applying = Applying::new(last.index);
            self.fetches.retain(|_, fetch| *fetch != Fetch::Apply);
            self.effects.push(Effect::Restore(last));
        }
        if let Some(configuration) = &meta.configuration {
            // Takes the configuration from the snapshot, because its log entry may be among the damaged ones.
            self.history.insert(meta.configuration_index, Arc::clone(configuration));
        }
    }

    /// Handles a damaged entry. If the state machine has not received this entry yet, and the newest snapshot
    /// covers it, the node loads that snapshot into the state machine.
    pub(in crate::raft) fn fall_back_on_snapshot(&mut self, damaged: LogIndex) {
        let meta = self.snapshot.clone();
        if damaged <= meta.last.index && damaged > self.applying.emitted() {
            self.skip_damage(&meta);
        }
        self.compact(None);
    }

    /// Replaces the whole log and the state by the snapshot.
    ///
    /// `[Raft Figure 13, 7 and 8]`: "Discard the entire log. Reset state machine using snapshot contents (and
    /// load snapshot's cluster configuration)".
    fn restart_from(&mut self, meta: SnapshotMeta) {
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
        self.damage.covered(LogIndex(u64::MAX));
        self.history = ConfigurationHistory::new(meta.configuration_index, meta.configuration.clone());
        self.commit_index = meta.last.index;
        self.applying = Applying::new(meta.last.index);
        self.fetches.clear();
        self.effects.push(Effect::Restore(meta.last));
        self.snapshot = meta;
    }
}
