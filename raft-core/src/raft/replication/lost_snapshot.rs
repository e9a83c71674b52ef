//! Repairs a node whose log starts after the end of its newest intact snapshot. The snapshot that covered the
//! entries in between is damaged or missing, so the node cannot rebuild its state.
//!
//! The node keeps its log, its term and its vote, and votes as usual. It treats the first lost entry as a
//! hole, see [`damage`](crate::raft::log::damage). It answers the leader with
//! [`AppendOutcome::SnapshotLost`], and the leader sends a snapshot that reaches the start of the log.
//!
//! Invariant (no-append-without-snapshot): until that snapshot is published, the node appends no entries. It
//! cannot campaign, so a longer log would only make it refuse votes to the nodes that can.
//!
//! [`AppendOutcome::SnapshotLost`]: crate::raft::message::AppendOutcome::SnapshotLost

use crate::raft::Server;
use crate::raft::effect::Effect;
use crate::raft::leader::Leader;
use crate::raft::replication::progress::ProgressState;
use crate::types::{EntryId, NodeId};

impl Server {
    /// If this node has lost its snapshot, returns the entry before the first one of its log. Only a snapshot
    /// that covers this entry can replace the lost one.
    pub(in crate::raft) fn lost_snapshot(&self) -> Option<EntryId> {
        let base = self.terms.base();
        (base.index > self.snapshot.last.index).then_some(base)
    }
}

impl Leader {
    /// Sends `peer` a snapshot that covers `base`, or first creates such a snapshot. The peer repeats its
    /// report after each heartbeat, so the leader does not have to remember it.
    pub(in crate::raft) fn on_snapshot_lost(&mut self, server: &mut Server, peer: NodeId, base: EntryId) {
        let Some(progress) = self.progress.get_mut(peer) else { return };
        progress.has_hole = true;
        if base.index <= server.snapshot.last.index {
            if !matches!(progress.state, ProgressState::Snapshot { .. }) {
                self.needs_snapshot(server, peer);
            }
            return;
        }
        if matches!(progress.state, ProgressState::Replicate(_)) {
            progress.probe();
        }
        // A snapshot has covered `base`, so an earlier leader or this one has committed it. This leader may
        // not know that yet, and may need this peer to commit an entry of its own term.
        if base.index > server.commit_index && server.terms.contains(base) {
            self.commit_through(server, base.index);
        }
        server.effects.push(Effect::CreateSnapshot { through: base.index });
    }
}
