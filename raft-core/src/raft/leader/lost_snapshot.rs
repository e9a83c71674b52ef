//! Repairs a node whose log starts after the end of its newest intact snapshot. The snapshot that covered the
//! entries in between is corrupt or missing, so the node cannot rebuild its state.
//!
//! The node keeps its log, its term and its vote, and votes as usual. It treats the first entry of the gap as
//! corrupt, see [`corruption`](crate::raft::log::corruption). It answers the leader with
//! [`AppendOutcome::SnapshotLost`], and the leader sends a snapshot that covers all entries before the node's
//! log.
//!
//! [`AppendOutcome::SnapshotLost`]: crate::raft::message::AppendOutcome::SnapshotLost

use crate::raft::effect::Effect;
use crate::raft::leader::Leader;
use crate::raft::leader::progress::ProgressState;
use crate::raft::server::Server;
use crate::types::{EntryId, NodeId};

impl Leader {
    /// Sends `peer` a snapshot that covers `base`, the entry just before the peer's log. If the leader has no such
    /// snapshot, it creates one first. The peer reports its lost snapshot again after each heartbeat, so the leader
    /// need not remember the request.
    pub(super) fn on_snapshot_lost(&mut self, server: &mut Server, peer: NodeId, base: EntryId) {
        let Some(progress) = self.progress.get_mut(peer) else { return };
        progress.has_hole = true;
        if base.index <= server.snapshot.last.index {
            if !matches!(progress.state, ProgressState::Snapshot { .. }) {
                self.send_snapshot(server, peer);
            }
            return;
        }
        if matches!(progress.state, ProgressState::Replicate(_)) {
            progress.become_probe();
        }
        // `base` is committed, because the peer's lost snapshot covered it. The leader advances its commit
        // index to `base` now, so that it can create the snapshot. Waiting for a normal commit could
        // deadlock: the quorum may need this peer, which accepts no entries until it has the snapshot.
        if base.index > server.commit_index && server.terms.contains(base) {
            self.commit_through(server, base.index);
        }
        server.effects.push(Effect::CreateSnapshot { through: base.index });
    }
}
