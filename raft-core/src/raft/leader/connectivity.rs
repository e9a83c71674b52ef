//! A leader steps down if its heartbeats reach a quorum but its entries do not, as with a wrong MTU on its host.
//! CheckQuorum misses this case, and a leadership transfer fails because the successor cannot catch up.
//!
//! The evidence is a connection that keeps failing while the peer answers heartbeats, has a working disk, and
//! acknowledges nothing new. Time without a commit is no evidence, because a narrow link causes that too.

use std::time::Duration;

use crate::raft::leader::Leader;
use crate::raft::server::Server;
use crate::time::Time;
use crate::types::NodeId;

/// The first and the last connection failure since a peer's match index advanced.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct ConnectionFailures {
    first: Time,
    last: Time,
}

impl ConnectionFailures {
    pub(in crate::raft) fn duration(self) -> Duration {
        self.last.saturating_since(self.first)
    }
}

impl Leader {
    pub(in crate::raft) fn on_connection_failure(&mut self, server: &Server, peer: NodeId) {
        let Some(progress) = self.progress.get_mut(peer) else { return };
        if progress.match_index < server.terms.last().index {
            let first = progress.connection_failures.map_or(server.now, |failures| failures.first);
            progress.connection_failures = Some(ConnectionFailures { first, last: server.now });
        }
    }

    /// Forgets the failures of peers that are silent or whose disks hang, because no leader would do better.
    pub(super) fn excuse_connection_failures(&mut self, server: &Server) {
        for (_, peer) in self.progress.iter_mut() {
            if !peer.is_heard(server) || peer.votes_from.is_none() {
                peer.connection_failures = None;
            }
        }
    }

    /// Whether failing connections keep entries from committing, and the other voters could elect a successor.
    pub(super) fn cannot_replicate(&self, server: &Server) -> bool {
        let Some(members) = server.configuration() else { return false };
        let patience = server.step_down_patience();
        let gets_entries = |id| match self.progress.get(id) {
            Some(peer) => {
                peer.is_heard(server)
                    && peer.connection_failures.is_none_or(|failures| failures.duration() < patience)
            }
            None => id == server.id,
        };
        let votes_for_successor =
            |id| self.progress.get(id).is_some_and(|peer| peer.is_heard(server) && peer.votes_from.is_some());
        server.commit_index < server.terms.last().index
            && !members.quorum().agrees(gets_entries)
            && members.quorum().agrees(votes_for_successor)
    }
}
