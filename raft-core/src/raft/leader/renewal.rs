//! Replaces an outdated snapshot before the leader sends it. A snapshot is *outdated* if many entries follow
//! it. These entries can be as large as the snapshot, and the peer would need them all.
//!
//! The leader appends a [`SnapshotRequest`](EntryKind::SnapshotRequest), and all members take a snapshot at
//! that entry. Their files are therefore identical, and a later leader can continue the transfer.
//!
//! Invariant (renewal-ends): a peer waits only for a snapshot that the leader can take without this peer.
//! The quorum may need the peer to commit the request, and the leader may need the peer to repair its log.

use crate::block::EntryKind;
use crate::raft::leader::Leader;
use crate::raft::leader::progress::{Progress, ProgressState};
use crate::raft::server::Server;
use crate::time::Time;
use crate::types::LogIndex;

/// A request for a snapshot, for which peers wait.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct Renewal {
    pub(in crate::raft) entry: LogIndex,
    /// From this time on, peers wait only if the leader can apply the entry.
    pub(in crate::raft) commit_by: Time,
}

impl Renewal {
    fn is_pending(self, server: &Server) -> bool {
        let can_apply = self.entry <= server.commit_index.min(server.intact_through());
        // Enforces invariant `renewal-ends`: the wait ends if the leader cannot apply the request.
        server.snapshot.last.index < self.entry && (can_apply || server.now < self.commit_by)
    }
}

impl Leader {
    /// Requests a snapshot if a peer needs one, and the newest one is outdated. Ends the wait for that
    /// snapshot when it is published, or when waiting is no longer useful.
    pub(in crate::raft) fn renew_snapshot(&mut self, server: &mut Server) {
        if let Some(renewal) = self.renewal {
            self.renewal = (renewal.is_pending(server) && self.can_wait(server)).then_some(renewal);
        } else if self.should_request(server) {
            mark!(SnapshotRequested);
            let entry = self.append_one(server, EntryKind::SnapshotRequest, &[]).index;
            self.renewal = Some(Renewal { entry, commit_by: server.now + server.options.election_timeout });
        }
        if self.renewal.is_some() {
            for (_, peer) in self.progress.iter_mut() {
                peer.has_caused_request |= prefers_new_snapshot(server, peer);
            }
        }
    }

    /// Whether the peer waits for the requested snapshot.
    pub(super) fn awaits_renewal(&self, server: &Server, peer: &Progress) -> bool {
        self.renewal.is_some() && prefers_new_snapshot(server, peer)
    }

    /// The leader requests no snapshot while it sends one. The compaction after the new snapshot could remove
    /// entries that the receiver needs.
    fn should_request(&self, server: &Server) -> bool {
        let peers = || self.progress.iter().map(|(_, peer)| peer);
        peers().any(|peer| prefers_new_snapshot(server, peer) && !peer.has_caused_request)
            && !peers().any(is_receiving)
            && self.transfer.is_none()
            && self.can_wait(server)
    }

    /// Whether a new snapshot is useful, and the cluster can commit entries in the meantime.
    fn can_wait(&self, server: &Server) -> bool {
        let replicates = |peer: &Progress| {
            peer.is_heard(server) && !lacks_entries(server, peer) && !peer.has_hole && !peer.disk_is_full
        };
        let counts = |id| self.progress.get(id).map_or(id == server.id, replicates);
        server.snapshot_is_outdated
            && !server.disk_is_full
            && server.configuration().is_some_and(|members| members.quorum().agrees(counts))
    }
}

/// Whether the peer needs a snapshot, can receive one, and probably has no part of one.
fn prefers_new_snapshot(server: &Server, peer: &Progress) -> bool {
    lacks_entries(server, peer)
        && peer.offered != server.snapshot.last.index
        && peer.received <= peer.match_index
        && peer.is_heard(server)
        && !peer.disk_is_full
}

/// Whether the peer needs entries that the leader has removed from its log.
fn lacks_entries(server: &Server, peer: &Progress) -> bool {
    peer.next_index <= server.terms.base().index
}

/// Whether the peer receives or installs a snapshot. False during the pause after a failed transfer.
fn is_receiving(peer: &Progress) -> bool {
    let needs_snapshot = matches!(peer.state, ProgressState::Snapshot { .. });
    peer.is_in_transfer() || (needs_snapshot && peer.failed_snapshots == 0)
}
