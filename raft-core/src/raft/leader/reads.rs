//! The leader returns a read index once a quorum or its lease confirms its leadership. `[Ongaro §6.4]` Quorum responses
//! are counted in `rounds.rs`. The voter side of leases is `echo_with_promise` in `raft/follower.rs` and `assumes_live_leader` in
//! `raft/election.rs`.
//!
//! Invariant (lease): once a quorum acknowledges a heartbeat, the leader holds a lease starting at the heartbeat's send
//! time. Those voters have promised not to vote for another candidate for one election timeout. If a voter's timeout is
//! shorter than the leader's, its promise is backdated by the difference. The lease lasts one election timeout minus the
//! allowed clock drift, so it expires before the promises do. After sending `TimeoutNow` to transfer leadership, the
//! leader disables lease reads for the rest of its term. `[Ongaro §6.4.1]`
//!
//! Invariant (request-confirms-own-reads): a follower forwards its reads in a `ReadIndex` request. If the request
//! carries the current term, the follower was still in this term after those reads began, so it counts towards the
//! quorum that confirms them. Because the request may have been delayed, it cannot confirm other reads or extend the
//! lease. See ADR 0042.

use smallvec::SmallVec;

use crate::error::ReadError;
use crate::raft::leader::Leader;
use crate::raft::leader::rounds::overlap_delay;
use crate::raft::message::ReadProof;
use crate::raft::server::Server;
use crate::raft::server::reader::{MAX_WAITING_READS, Reader};
use crate::types::NodeId;

impl Leader {
    pub(in crate::raft) fn on_read(&mut self, server: &mut Server, reader: Reader, proof: ReadProof) {
        let waiting = self.reads.len();
        // Enforces invariant `read-after-own-commit`: a read gets no read index until an entry of this term
        // is committed.
        let own_term_committed = server.commit_index >= self.term_start;
        let is_confirmed =
            forms_quorum_with(server, reader) || (proof == ReadProof::Lease && self.holds_lease(server));
        if own_term_committed && is_confirmed {
            server.respond_to_read(reader, Ok(server.commit_index));
        } else if waiting >= MAX_WAITING_READS {
            server.respond_to_read(reader, Err(ReadError::Busy { waiting }));
        } else {
            self.reads.push(reader, own_term_committed.then_some(server.commit_index));
        }
    }

    fn holds_lease(&self, server: &Server) -> bool {
        let Some(lease) = server.options.lease else { return false };
        // Enforces invariant `lease`.
        let lease_start = self.quorum_value(server, server.now, |progress| progress.promised_at);
        !self.lease_disabled && server.now < lease_start + lease.duration(server.options.election_timeout)
    }

    /// Sends the heartbeats of the next read round, if one is due.
    pub(super) fn send_read_round(&mut self, server: &mut Server) {
        if !self.reads.is_round_due(server.now) {
            return;
        }
        let nearest =
            self.reads.basis_for_partial_round().and_then(|round| self.nearest_quorum(server, round));
        self.reads.begin_round(server.now, server.options.heartbeat_interval, nearest.is_some());
        let Some(nearest) = nearest else { return self.send_heartbeats(server) };
        let heartbeat = self.heartbeat(server);
        for (to, progress) in self.progress.iter_mut().filter(|(to, _)| nearest.contains(to)) {
            progress.knows_commit = true;
            server.send(to, heartbeat.clone());
        }
    }

    /// Returns the fewest peers that form a quorum with this node, among those that have answered `round`. Prefers short
    /// round trips, and needs them to end well before the next round would begin.
    fn nearest_quorum(&self, server: &Server, round: u64) -> Option<SmallVec<NodeId, 4>> {
        let quorum = server.configuration()?.quorum();
        let limit = overlap_delay(server.options.heartbeat_interval) / 2;
        let mut candidates: SmallVec<_, 4> = SmallVec::new();
        for (id, progress) in self.progress.iter() {
            if let Some(round_trip) = progress.round_trip.filter(|time| !time.is_zero() && *time <= limit)
                && progress.read_seq >= round
                && quorum.contains(id)
            {
                candidates.push((round_trip, id));
            }
        }
        candidates.sort_unstable();
        let mut nearest = SmallVec::new();
        for (_, id) in candidates {
            nearest.push(id);
            if quorum.agrees(|voter| voter == server.id || nearest.contains(&voter)) {
                return Some(nearest);
            }
        }
        None
    }

    /// Answers the reads for which a quorum has confirmed that this node still leads.
    pub(super) fn confirm_reads(&mut self, server: &mut Server) {
        if !self.reads.is_waiting() {
            return;
        }
        let round = self.quorum_value(server, self.reads.round(), |progress| progress.read_seq);
        for (reader, index) in self.reads.confirm(round) {
            server.respond_to_read(reader, Ok(index));
        }
    }
}

/// Whether `reader` is a follower that forms a quorum with the leader. The caller has checked the request's term.
/// Enforces invariant `request-confirms-own-reads`.
fn forms_quorum_with(server: &Server, reader: Reader) -> bool {
    let Reader::Follower { id: follower, .. } = reader else { return false };
    let Some(members) = server.configuration() else { return false };
    members.quorum().agrees(|voter| voter == server.id || voter == follower)
}
