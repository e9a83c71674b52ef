//! Linearizable reads: a node serves a read after it has applied all entries through the *read index*.
//! `[Ongaro §6.4]`
//!
//! The read index is the commit index of the leader. Before the leader returns a read index, it proves that
//! it still leads: it asks a quorum, or relies on its lease. A follower requests the read index from its
//! leader.
//!
//! Invariant (lease): when a quorum has answered a message, the leader holds a lease that starts at the
//! message's send time. The voters of this quorum have promised to vote for no other candidate for one
//! election timeout. The lease is shorter than this timeout by the allowed clock drift, so the lease expires
//! before the promises do. When the leader sends `TimeoutNow` to transfer leadership, it disables lease reads
//! for the rest of its term. `[Ongaro §6.4.1]`

pub(crate) mod forwarded;
pub(crate) mod rounds;

use super::follower::Follower;
use super::role::Role;
use super::{Raft, Server};
use crate::error::ReadError;
use crate::raft::effect::Effect;
use crate::raft::input::Ticket;
use crate::raft::leader::Leader;
use crate::raft::message::{Message, ReadIndex, ReadIndexResponse, ReadProof};
use crate::raft::reads::rounds::Reader;
use crate::types::{LogIndex, NodeId};

/// The maximum number of reads that wait for a quorum, or for an answer of the leader.
const MAX_WAITING_READS: usize = 1 << 16;

impl Raft {
    pub(super) fn read(&mut self, ticket: Ticket, proof: ReadProof) {
        let reader = Reader::Local(ticket);
        match &mut self.role {
            Role::Leader(leader) => leader.take_read(&mut self.server, reader, proof),
            Role::Follower(Follower { leader: Some(_), forwarded, .. }) => match forwarded.len() {
                waiting @ MAX_WAITING_READS.. => {
                    self.server.answer_read(reader, Err(ReadError::Busy { waiting }));
                }
                _ => forwarded.gather(ticket, proof),
            },
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                self.server.answer_read(reader, Err(ReadError::NotLeader { leader: None }));
            }
        }
    }

    pub(super) fn on_read_index(&mut self, from: NodeId, request: ReadIndex) {
        let ReadIndex { term, request, proof } = request;
        let reader = Reader::Follower { id: from, request };
        match &mut self.role {
            Role::Leader(leader) if term == self.server.hard_state.current_term => {
                leader.take_read(&mut self.server, reader, proof);
            }
            _ => self.server.answer_read(reader, Err(ReadError::NotLeader { leader: None })),
        }
    }
}

impl Leader {
    fn take_read(&mut self, server: &mut Server, reader: Reader, proof: ReadProof) {
        let waiting = self.reads.len();
        // Enforces invariant `read-after-own-commit`: a read gets no read index until an entry of this term
        // is committed.
        let own_term_committed = server.commit_index >= self.term_start;
        if own_term_committed && proof == ReadProof::Lease && self.holds_lease(server) {
            server.answer_read(reader, Ok(server.commit_index));
        } else if waiting >= MAX_WAITING_READS {
            server.answer_read(reader, Err(ReadError::Busy { waiting }));
        } else {
            self.reads.push(reader, own_term_committed.then_some(server.commit_index));
        }
    }

    fn holds_lease(&self, server: &Server) -> bool {
        let Some(lease) = server.options.lease else { return false };
        // Enforces invariant `lease`: the lease starts at `answered_at`. Despite its name, that field holds
        // the time at which the leader sent a message, not the time at which the peer answered.
        let since = self.reached(server, server.now, |progress| progress.answered_at);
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

impl Follower {
    pub(super) fn on_read_index_response(
        &mut self,
        server: &mut Server,
        from: NodeId,
        response: ReadIndexResponse,
    ) {
        if self.leader != Some(from) {
            return;
        }
        let outcome = response.index.ok_or(ReadError::Unconfirmed { leader: from });
        for ticket in self.forwarded.answered(response.request) {
            server.answer_read(Reader::Local(ticket), outcome);
        }
        // The read index is a commit index of the leader. So the follower advances its own commit index now,
        // without waiting for the next heartbeat.
        self.follow_leader_commit(server, response.index.unwrap_or_default());
    }

    /// Requests one read index from the leader for all reads that have arrived in the current batch.
    pub(super) fn forward_reads(&mut self, server: &mut Server) {
        let (Some(leader), request) = (self.leader, server.next_request) else { return };
        let Some(proof) = self.forwarded.send(request, server.now) else { return };
        server.next_request = server.next_request.wrapping_add(1);
        let term = server.hard_state.current_term;
        server.send(leader, Message::ReadIndex(ReadIndex { term, request, proof }));
    }

    /// Refuses the reads that the leader has not answered within an election timeout.
    pub(super) fn expire_reads(&mut self, server: &mut Server) {
        let Some(leader) = self.leader else { return };
        for ticket in self.forwarded.expire(server.now, server.options.election_timeout) {
            server.answer_read(Reader::Local(ticket), Err(ReadError::Unconfirmed { leader }));
        }
    }
}

impl Server {
    pub(super) fn answer_read(&mut self, reader: Reader, outcome: Result<LogIndex, ReadError>) {
        match reader {
            Reader::Local(ticket) => self.effects.push(Effect::ReadReady { ticket, outcome }),
            Reader::Follower { id, request } => {
                let term = self.hard_state.current_term;
                let response = ReadIndexResponse { term, request, index: outcome.ok() };
                self.send(id, Message::ReadIndexResponse(response));
            }
        }
    }
}
