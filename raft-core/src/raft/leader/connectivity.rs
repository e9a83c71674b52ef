//! A leader steps down if its heartbeats reach a quorum but its entries do not, as with a wrong MTU on its host.
//! CheckQuorum misses this case, and a leadership transfer fails because the successor cannot catch up.
//!
//! The leader detects this from a connection that keeps failing while the peer answers heartbeats, has a working disk,
//! and acknowledges nothing new. A long time without commits is not enough, because low bandwidth also causes that.

use std::time::Duration;

use crate::raft::leader::Leader;
use crate::raft::server::Server;
use crate::time::Time;
use crate::types::NodeId;

/// A connection counts as failing only after this many failures. Fewer could happen by chance during one slow data
/// transfer.
const MIN_FAILURES: u32 = 3;

/// Reports within this window count as one failure, as when several connections drop together.
const DEDUP_WINDOW: Duration = Duration::from_secs(1);

/// A connection is considered healthy after this long without a failure, because the transport would have reported a
/// dead connection by then.
const RECOVERY_TIME: Duration = Duration::from_secs(30);

/// Connection failures since the peer's match index last advanced.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct ConnectionFailures {
    first: Time,
    last: Time,
    count: u32,
}

impl ConnectionFailures {
    /// How long the connection has been failing, or zero if it has failed fewer than `MIN_FAILURES` times.
    pub(in crate::raft) fn duration(self) -> Duration {
        if self.count < MIN_FAILURES { Duration::ZERO } else { self.last.saturating_since(self.first) }
    }
}

impl Leader {
    pub(in crate::raft) fn on_connection_failure(&mut self, server: &Server, peer: NodeId) {
        let Some(progress) = self.progress.get_mut(peer) else { return };
        if progress.match_index >= server.terms.last().index {
            return;
        }
        let now = server.now;
        let failures = progress.connection_failures.get_or_insert(ConnectionFailures {
            first: now,
            last: now,
            count: 1,
        });
        if now >= failures.last + DEDUP_WINDOW {
            failures.last = now;
            failures.count += 1;
        }
    }

    /// Clears a peer's connection failures once `RECOVERY_TIME` has passed since the last one. Also clears them if the
    /// peer is unresponsive or its disk hangs (it then reports no `vote_floor`), since a new leader would not help.
    pub(super) fn expire_connection_failures(&mut self, server: &Server) {
        for (_, peer) in self.progress.iter_mut() {
            let has_recovered =
                peer.connection_failures.is_some_and(|failures| server.now >= failures.last + RECOVERY_TIME);
            if has_recovered || !peer.is_active(server) || peer.vote_floor.is_none() {
                peer.connection_failures = None;
            }
        }
    }

    /// Whether failing connections keep entries from committing, and the other voters could elect a successor.
    pub(super) fn cannot_replicate(&self, server: &Server) -> bool {
        let Some(members) = server.configuration() else { return false };
        let timeout = server.step_down_timeout();
        let gets_entries = |id| match self.progress.get(id) {
            Some(peer) => {
                peer.is_active(server)
                    && peer.connection_failures.is_none_or(|failures| failures.duration() < timeout)
            }
            None => id == server.id,
        };
        let votes_for_successor = |id| {
            self.progress.get(id).is_some_and(|peer| peer.is_active(server) && peer.vote_floor.is_some())
        };
        server.commit_index < server.terms.last().index
            && !members.quorum().agrees(gets_entries)
            && members.quorum().agrees(votes_for_successor)
    }
}
