//! Replaces an outdated snapshot before the leader sends it to a peer. A snapshot is *outdated* if many entries follow
//! it, or the state has shrunk since. The peer would then receive and hold far more than the current state.
//!
//! The leader appends a [`SnapshotRequest`](EntryKind::SnapshotRequest), and all members take a snapshot at
//! that entry. Their files are therefore identical, and a later leader can continue the transfer.
//!
//! Invariant (renewal-ends): a peer waits for a new snapshot only if the leader can create it without that peer's help.
//! Otherwise the two could deadlock, as the peer may be needed to commit the request or to repair the leader's log.

use crate::block::EntryKind;
use crate::raft::leader::Leader;
use crate::raft::leader::progress::{Progress, ProgressState};
use crate::raft::server::Server;
use crate::time::Time;
use crate::types::LogIndex;

/// A pending `SnapshotRequest` that peers are waiting for.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct Renewal {
    pub(in crate::raft) entry: LogIndex,
    /// After this deadline, peers keep waiting only if the leader can apply `entry`.
    pub(in crate::raft) commit_deadline: Time,
}

impl Renewal {
    fn is_pending(self, server: &Server) -> bool {
        let can_apply = self.entry <= server.commit_index.min(server.intact_through());
        // Enforces invariant `renewal-ends`: the wait ends if the leader cannot apply the request.
        server.snapshot.last.index < self.entry && (can_apply || server.now < self.commit_deadline)
    }
}

impl Leader {
    /// Requests a fresh snapshot if a peer needs a snapshot and the latest is outdated. Peers wait until the new
    /// snapshot is published or is no longer worth waiting for.
    pub(in crate::raft) fn renew_snapshot(&mut self, server: &mut Server) {
        if let Some(renewal) = self.renewal {
            self.renewal = (renewal.is_pending(server) && self.can_wait(server)).then_some(renewal);
        } else if self.should_request(server) {
            mark!(SnapshotRequested);
            let entry = self.append_one(server, EntryKind::SnapshotRequest, &[]).index;
            self.renewal =
                Some(Renewal { entry, commit_deadline: server.now + server.options.election_timeout });
        }
        if self.renewal.is_some() {
            for (_, peer) in self.progress.iter_mut() {
                peer.awaited_fresh_snapshot |= prefers_new_snapshot(server, peer);
            }
        }
    }

    /// Whether the peer is waiting for the requested snapshot.
    pub(super) fn awaits_renewal(&self, server: &Server, peer: &Progress) -> bool {
        self.renewal.is_some() && prefers_new_snapshot(server, peer)
    }

    /// Whether to request a fresh snapshot. Never true during a snapshot transfer, because the ensuing compaction could
    /// remove entries that the receiver needs.
    fn should_request(&self, server: &Server) -> bool {
        let peers = || self.progress.iter().map(|(_, peer)| peer);
        peers().any(|peer| prefers_new_snapshot(server, peer) && !peer.awaited_fresh_snapshot)
            && !peers().any(is_receiving)
            && self.transfer.is_none()
            && self.can_wait(server)
    }

    /// Whether a new snapshot is useful, and the cluster can commit entries in the meantime.
    fn can_wait(&self, server: &Server) -> bool {
        let replicates = |peer: &Progress| {
            peer.is_active(server)
                && !needs_compacted_entries(server, peer)
                && !peer.has_hole
                && !peer.disk_is_full
        };
        let can_ack = |id| self.progress.get(id).map_or(id == server.id, replicates);
        server.snapshot_is_outdated
            && !server.disk_is_full
            && server.configuration().is_some_and(|members| members.quorum().agrees(can_ack))
    }
}

/// Whether the peer needs a snapshot, can receive it, and probably has no partial download to resume.
fn prefers_new_snapshot(server: &Server, peer: &Progress) -> bool {
    needs_compacted_entries(server, peer)
        && peer.offered_snapshot != server.snapshot.last.index
        && peer.received_snapshot <= peer.match_index
        && peer.is_active(server)
        && !peer.disk_is_full
}

fn needs_compacted_entries(server: &Server, peer: &Progress) -> bool {
    peer.next_index <= server.terms.base().index
}

/// Whether the peer is receiving or installing a snapshot. False during the backoff after a failed transfer.
fn is_receiving(peer: &Progress) -> bool {
    let needs_snapshot = matches!(peer.state, ProgressState::Snapshot { .. });
    peer.is_sending_snapshot() || (needs_snapshot && peer.failed_snapshots == 0)
}
