//! Snapshots: the log removes entries that a snapshot covers, and a received snapshot can replace a whole
//! log. `[Raft §7]`
//!
//! This module handles the events that depend on the node's role. `server/snapshots.rs` changes the log, and
//! `leader/replication.rs` decides when the leader sends a snapshot. `leader/snapshot_refresh.rs` first replaces a
//! snapshot that is outdated.

use crate::raft::Raft;
use crate::raft::effect::Effect;
use crate::raft::role::Role;
use crate::raft::server::snapshots::Installing;
use crate::snapshot::{SnapshotInfo, SnapshotMeta, SnapshotOffer, TransferId};
use crate::types::{NodeId, Term};

impl Raft {
    pub(super) fn on_snapshot_offered(&mut self, from: NodeId, transfer: TransferId, offer: SnapshotOffer) {
        let current_term = self.server.hard_state.current_term;
        let is_current = (current_term..Term::LIMIT).contains(&offer.term)
            && self.server.hard_state.cluster_id.is_some()
            && self.follow(from, offer.term).is_some();
        let last = offer.info.meta.last;
        let is_needed = self.server.needs_snapshot_through(last.index);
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
            Some(term) if term != last.term => self.server.halt(self.server.conflict_error(from, last)),
            _ => self.acknowledge_committed(),
        }
    }

    /// Reports the size of the snapshot that the store has just published.
    pub(crate) const fn set_snapshot_bytes(&mut self, bytes: u64) {
        self.server.snapshot_bytes = bytes;
    }

    /// Compacts the log after the snapshot store has durably stored a snapshot of this node's own state.
    pub(super) fn on_snapshot_created(&mut self, meta: SnapshotMeta) {
        if meta.last.index > self.server.snapshot.last.index {
            let needed_after = match &self.role {
                Role::Leader(leader) if !self.server.disk_is_full => leader.compaction_limit(&self.server),
                _ => None,
            };
            self.server.set_snapshot(meta);
            self.server.compact(needed_after);
        }
    }

    pub(super) fn on_snapshot_published(&mut self, info: Option<SnapshotInfo>) {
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
            self.server.reset_to_snapshot(meta);
        }
        self.acknowledge_committed();
    }

    fn acknowledge_committed(&mut self) {
        if let Role::Follower(follower) = &mut self.role {
            follower.acknowledge_committed(&self.server);
        }
    }
}
