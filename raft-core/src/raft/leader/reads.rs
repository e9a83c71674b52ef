//! The leader answers a read with a read index, after a quorum or its lease has proved that it still leads.
//! `[Ongaro §6.4]` `rounds.rs` counts the answers of the quorum. A voter supports a lease with `promise` in
//! `raft/follower.rs`, and with `hears_from_leader` in `raft/election.rs`.
//!
//! Invariant (lease): when a quorum has answered a heartbeat, the leader holds a lease that starts at the
//! heartbeat's send time. The voters of this quorum have promised to vote for no other candidate for one
//! election timeout. The promise of a voter with a shorter timeout counts from a time that is earlier by the
//! difference. The lease is shorter than this timeout by the allowed clock drift, so the lease expires
//! before the promises do. When the leader sends `TimeoutNow` to transfer leadership, it disables lease reads
//! for the rest of its term. `[Ongaro §6.4.1]`
//!
//! Invariant (request-confirms-own-reads): a `ReadIndex` request of the current term proves that its sender was in
//! this term after the reads of that request began. The sender therefore counts towards the quorum of these reads.
//! The request may have been delayed, so it counts for no other read and for no lease. ADR 0042 has the argument.

use crate::error::ReadError;
use crate::raft::leader::Leader;
use crate::raft::message::ReadProof;
use crate::raft::server::Server;
use crate::raft::server::reader::{MAX_WAITING_READS, Reader};

impl Leader {
    pub(in crate::raft) fn take_read(&mut self, server: &mut Server, reader: Reader, proof: ReadProof) {
        let waiting = self.reads.len();
        // Enforces invariant `read-after-own-commit`: a read gets no read index until an entry of this term
        // is committed.
        let own_term_committed = server.commit_index >= self.term_start;
        let is_confirmed =
            forms_quorum_with(server, reader) || (proof == ReadProof::Lease && self.holds_lease(server));
        if own_term_committed && is_confirmed {
            server.answer_read(reader, Ok(server.commit_index));
        } else if waiting >= MAX_WAITING_READS {
            server.answer_read(reader, Err(ReadError::Busy { waiting }));
        } else {
            self.reads.push(reader, own_term_committed.then_some(server.commit_index));
        }
    }

    fn holds_lease(&self, server: &Server) -> bool {
        let Some(lease) = server.options.lease else { return false };
        // Enforces invariant `lease`.
        let since = self.reached(server, server.now, |progress| progress.promised_at);
        !self.lease_is_off && server.now < since + lease.lasts(server.options.election_timeout)
    }

    /// Answers the reads for which a quorum has confirmed that this node still leads.
    pub(super) fn confirm_reads(&mut self, server: &mut Server) {
        if !self.reads.is_waiting() {
            return;
        }
        let round = self.reached(server, self.reads.round(), |progress| progress.read_seq);
        for (reader, index) in self.reads.confirm(round) {
            server.answer_read(reader, Ok(index));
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
