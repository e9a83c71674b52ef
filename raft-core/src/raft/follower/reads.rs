//! Reads that a follower has forwarded to its leader. The leader returns a read index, and the follower then
//! serves the reads itself. `[Ongaro §6.4]`
//!
//! The follower sends one request for all reads that arrive in the same batch of inputs. A later read needs a new
//! request (see the leader's invariant `request-confirms-own-reads`). If the request or its response is lost, the reads
//! fail after an election timeout and their callers can retry.
//!
//! Invariant (request-once): a node never reuses a request id, even after a restart. Otherwise a delayed response to an
//! old request could give newer reads a stale read index, and they would miss entries committed between the two requests.
//! To avoid reuse after a restart, the ids start from a random number.

#[cfg(feature = "testing")]
mod fingerprint;

use std::collections::VecDeque;
use std::time::Duration;

use crate::error::ReadError;
use crate::raft::follower::Follower;
use crate::raft::input::Ticket;
use crate::raft::message::{Message, ReadIndex, ReadIndexResponse, ReadProof};
use crate::raft::server::Server;
use crate::raft::server::reader::Reader;
use crate::time::Time;
use crate::types::NodeId;

/// The forwarded reads of a follower. The caller limits their number, see [`len`](Self::len).
#[derive(Clone, Debug, Default)]
pub(in crate::raft) struct ForwardedReads {
    /// Reads of the current batch, which are not sent yet.
    unsent: Vec<Ticket>,
    /// How the leader must prove its leadership for the reads in `unsent`: by a quorum or by its lease.
    proof: ReadProof,
    /// Requests awaiting a response, oldest first.
    sent: VecDeque<SentRequest>,
    /// The number of reads in `sent`.
    sent_reads: usize,
}

#[derive(Clone, Debug)]
struct SentRequest {
    request: u64,
    at: Time,
    tickets: Vec<Ticket>,
}

impl ForwardedReads {
    /// The number of reads waiting for the leader.
    pub(in crate::raft) fn len(&self) -> usize {
        self.unsent.len() + self.sent_reads
    }

    /// Adds a read. If one read of a batch requires a quorum, the leader asks a quorum for the whole batch.
    pub(in crate::raft) fn push(&mut self, ticket: Ticket, proof: ReadProof) {
        if self.unsent.is_empty() || proof == ReadProof::Quorum {
            self.proof = proof;
        }
        self.unsent.push(ticket);
    }

    /// Records that the reads in `unsent` are sent in the request with the id `request`. Returns the
    /// `ReadProof` for that request, or `None` if there are no reads to send.
    pub(in crate::raft) fn mark_sent(&mut self, request: u64, at: Time) -> Option<ReadProof> {
        if self.unsent.is_empty() {
            return None;
        }
        let tickets = std::mem::take(&mut self.unsent);
        self.sent_reads += tickets.len();
        self.sent.push_back(SentRequest { request, at, tickets });
        Some(self.proof)
    }

    /// Removes and returns the reads of an answered request.
    pub(super) fn complete(&mut self, request: u64) -> Vec<Ticket> {
        // A linear search is fast here, because responses usually arrive in the order of the requests.
        let at = self.sent.iter().position(|sent| sent.request == request);
        let tickets = at.and_then(|at| self.sent.remove(at)).map_or_else(Vec::new, |sent| sent.tickets);
        self.sent_reads -= tickets.len();
        tickets
    }

    pub(in crate::raft) fn oldest_sent_at(&self) -> Option<Time> {
        self.sent.front().map(|sent| sent.at)
    }

    /// Removes and returns the reads of the requests that were sent at least `timeout` ago.
    pub(super) fn expire(&mut self, now: Time, timeout: Duration) -> Vec<Ticket> {
        let expired = self.sent.partition_point(|sent| sent.at + timeout <= now);
        let tickets: Vec<_> = self.sent.drain(..expired).flat_map(|sent| sent.tickets).collect();
        self.sent_reads -= tickets.len();
        tickets
    }

    /// Removes and returns all reads, so that the caller can fail them.
    pub(in crate::raft) fn take(&mut self) -> impl Iterator<Item = Ticket> {
        let Self { unsent, sent, .. } = std::mem::take(self);
        sent.into_iter().flat_map(|sent| sent.tickets).chain(unsent)
    }
}

impl Follower {
    pub(in crate::raft) fn on_read_index_response(
        &mut self,
        server: &mut Server,
        from: NodeId,
        response: ReadIndexResponse,
    ) {
        if self.leader != Some(from) {
            return;
        }
        let outcome = response.index.ok_or(ReadError::Unconfirmed { leader: from });
        for ticket in self.forwarded.complete(response.request) {
            server.respond_to_read(Reader::Local(ticket), outcome);
        }
        // The read index is a commit index of the leader. So the follower advances its own commit index now,
        // without waiting for the next heartbeat.
        self.follow_leader_commit(server, response.index.unwrap_or_default());
    }

    /// Requests one read index from the leader for all reads that have arrived in the current batch.
    pub(in crate::raft) fn forward_reads(&mut self, server: &mut Server) {
        let (Some(leader), request) = (self.leader, server.next_request) else { return };
        let Some(proof) = self.forwarded.mark_sent(request, server.now) else { return };
        server.next_request = server.next_request.wrapping_add(1);
        let term = server.hard_state.current_term;
        server.send(leader, Message::ReadIndex(ReadIndex { term, request, proof }));
    }

    /// Fails the reads that the leader has not answered within an election timeout.
    pub(in crate::raft) fn expire_reads(&mut self, server: &mut Server) {
        let Some(leader) = self.leader else { return };
        for ticket in self.forwarded.expire(server.now, server.options.election_timeout) {
            server.respond_to_read(Reader::Local(ticket), Err(ReadError::Unconfirmed { leader }));
        }
    }

    pub(in crate::raft) fn fail_reads(&mut self, server: &mut Server) {
        for ticket in self.forwarded.take() {
            server.respond_to_read(Reader::Local(ticket), Err(ReadError::NotLeader { leader: None }));
        }
    }
}
