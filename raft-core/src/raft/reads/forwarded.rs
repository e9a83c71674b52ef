//! Reads that a follower has forwarded to its leader. The leader returns a read index, and the follower then
//! serves the reads itself. `[Ongaro §6.4]`
//!
//! One request covers all reads of a batch. If a request or its answer is lost, the follower does not repeat
//! the request. The follower refuses the reads after an election timeout, and their callers can retry.
//!
//! Invariant (request-once): a node never uses the id of a request twice, not even after a restart. Otherwise
//! the late answer to an old request could give newer reads an outdated read index. These reads would miss
//! entries that were committed between the two requests. The first id after each start is random.

#[cfg(feature = "testing")]
mod fingerprint;

use std::collections::VecDeque;
use std::time::Duration;

use crate::raft::input::Ticket;
use crate::raft::message::ReadProof;
use crate::time::Time;

/// The forwarded reads of a follower. The caller limits their number, see [`len`](Self::len).
#[derive(Clone, Debug, Default)]
pub(crate) struct Forwarded {
    /// Reads of the current batch, which are not sent yet.
    gathered: Vec<Ticket>,
    /// How the leader must prove its leadership for the reads in `gathered`: by a quorum or by its lease.
    proof: ReadProof,
    /// The requests without an answer, oldest first.
    sent: VecDeque<Sent>,
    /// The number of reads in `sent`.
    sent_reads: usize,
}

#[derive(Clone, Debug)]
struct Sent {
    request: u64,
    at: Time,
    tickets: Vec<Ticket>,
}

impl Forwarded {
    /// The number of reads that wait for the leader.
    pub(crate) fn len(&self) -> usize {
        self.gathered.len() + self.sent_reads
    }

    /// Adds a read. If one read of a batch requires a quorum, the leader asks a quorum for the whole batch.
    pub(crate) fn gather(&mut self, ticket: Ticket, proof: ReadProof) {
        if self.gathered.is_empty() || proof == ReadProof::Quorum {
            self.proof = proof;
        }
        self.gathered.push(ticket);
    }

    /// Records that the reads in `gathered` are sent in the request with the id `request`. Returns the
    /// `ReadProof` for that request, or `None` if there are no reads to send.
    pub(crate) fn send(&mut self, request: u64, at: Time) -> Option<ReadProof> {
        if self.gathered.is_empty() {
            return None;
        }
        let tickets = std::mem::take(&mut self.gathered);
        self.sent_reads += tickets.len();
        self.sent.push_back(Sent { request, at, tickets });
        Some(self.proof)
    }

    /// Removes and returns the reads of an answered request.
    pub(crate) fn answered(&mut self, request: u64) -> Vec<Ticket> {
        // A linear search is fast here, because responses usually arrive in the order of the requests.
        let at = self.sent.iter().position(|sent| sent.request == request);
        let tickets = at.and_then(|at| self.sent.remove(at)).map_or_else(Vec::new, |sent| sent.tickets);
        self.sent_reads -= tickets.len();
        tickets
    }

    /// When the oldest request without an answer was sent.
    pub(crate) fn oldest(&self) -> Option<Time> {
        self.sent.front().map(|sent| sent.at)
    }

    /// Removes and returns the reads of the requests that were sent at least `timeout` ago.
    pub(crate) fn expire(&mut self, now: Time, timeout: Duration) -> Vec<Ticket> {
        let expired = self.sent.partition_point(|sent| sent.at + timeout <= now);
        let tickets: Vec<_> = self.sent.drain(..expired).flat_map(|sent| sent.tickets).collect();
        self.sent_reads -= tickets.len();
        tickets
    }

    /// Removes and returns all reads, so that the caller can refuse them.
    pub(crate) fn take(&mut self) -> impl Iterator<Item = Ticket> {
        let Self { gathered, sent, .. } = std::mem::take(self);
        sent.into_iter().flat_map(|sent| sent.tickets).chain(gathered)
    }
}
