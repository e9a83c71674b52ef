//! A *read round* is a numbered round of heartbeats, with which a leader proves that it still leads. Reads
//! therefore need no log entry. `[Ongaro §6.4]`
//!
//! Every heartbeat and AppendEntries carries the latest round number in `read_seq`, which the response echoes. If a
//! quorum echoes n or higher, no newer leader existed when round n began. This *confirms* all reads that arrived before
//! round n, and the leader can serve them.
//!
//! A new round waits for the previous one to finish, so the message count does not grow with the number of reads. After
//! a short wait it starts anyway, so a read on a slow network takes little more than one round trip.
//!
//! A round for a single read is *partial* on a fast network: only the nearest quorum gets it, which halves its cost. If
//! that quorum has not answered after the same short wait, a round to all peers follows.
//!
//! Invariant (read-after-own-commit): a read gets its index only after an entry of the leader's own term is
//! committed. Before that commit, the leader may not know which entries are committed. So the read waits
//! without an index: it is *parked*. `[Raft §8]`

#[cfg(feature = "testing")]
mod fingerprint;

use std::collections::VecDeque;
use std::time::Duration;

use crate::raft::server::reader::Reader;
use crate::time::Time;
use crate::types::LogIndex;

/// Maximum number of overlapping rounds started per heartbeat interval (one every 5 ms by default).
const ROUNDS_PER_HEARTBEAT: u32 = 20;

/// How long the next round waits for the previous one.
pub(super) fn overlap_delay(heartbeat_interval: Duration) -> Duration {
    heartbeat_interval / ROUNDS_PER_HEARTBEAT
}

/// A leader's pending reads.
#[derive(Clone, Debug, Default)]
pub(in crate::raft) struct ReadRounds {
    /// Reads that have no read index yet, because no entry of the leader's term is committed.
    parked: Vec<Reader>,
    /// Reads that have a read index, oldest first. Each read waits until a quorum has answered a heartbeat
    /// round that began after the read got its index.
    waiting: VecDeque<WaitingRead>,
    /// The round number sent in outgoing messages. Starts at 0.
    round: u64,
    /// The latest round for which heartbeats were sent.
    broadcast_round: u64,
    /// Whether round `broadcast_round` has left out some peers.
    is_partial: bool,
    /// When a new round may start even if round `broadcast_round` is still unconfirmed.
    overlap_at: Time,
    /// The number of the newest heartbeat round that a quorum has answered.
    confirmed: u64,
}

#[derive(Clone, Copy, Debug)]
struct WaitingRead {
    reader: Reader,
    round: u64,
    index: LogIndex,
}

impl ReadRounds {
    /// The `read_seq` of the next heartbeat or AppendEntries.
    pub(super) const fn round(&self) -> u64 {
        self.round
    }

    /// Whether any read is waiting for a quorum.
    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(in crate::raft) fn len(&self) -> usize {
        self.parked.len() + self.waiting.len()
    }

    /// Adds a read. `commit_index` is `None` until an entry of the leader's own term is committed.
    pub(in crate::raft) fn push(&mut self, reader: Reader, commit_index: Option<LogIndex>) {
        match commit_index {
            Some(index) => self.waiting.push_back(WaitingRead { reader, round: self.round + 1, index }),
            None => self.parked.push(reader),
        }
    }

    /// Assigns `commit_index` as the read index of the reads that have none yet (`parked`). Call this only
    /// after an entry of the leader's term is committed.
    pub(super) fn unpark(&mut self, commit_index: LogIndex) {
        for reader in std::mem::take(&mut self.parked) {
            self.push(reader, Some(commit_index));
        }
    }

    /// Increments the round number, so that responses to later messages can be told apart from earlier ones.
    pub(super) const fn next_read_seq(&mut self) -> u64 {
        self.round += 1;
        self.round
    }

    /// The earliest time for the next round. `None` if no read waits for one.
    pub(super) fn next_round_at(&self) -> Option<Time> {
        self.waiting.back().filter(|read| self.is_partial || read.round > self.broadcast_round)?;
        if self.confirmed >= self.broadcast_round { Some(Time::ZERO) } else { Some(self.overlap_at) }
    }

    /// Returns the previous round, if the next one may be partial. Its peers must have answered that round.
    pub(super) fn basis_for_partial_round(&self) -> Option<u64> {
        (self.waiting.len() == 1 && self.confirmed >= self.broadcast_round).then_some(self.broadcast_round)
    }

    pub(super) fn is_round_due(&self, now: Time) -> bool {
        self.next_round_at().is_some_and(|at| now >= at)
    }

    /// Begins a new round, whose heartbeats the caller must send.
    pub(super) fn begin_round(&mut self, now: Time, heartbeat_interval: Duration, is_partial: bool) {
        self.broadcast_round = self.next_read_seq();
        self.is_partial = is_partial;
        self.overlap_at = now + overlap_delay(heartbeat_interval);
    }

    /// Records that a quorum has answered the heartbeat round `round`. Removes and returns the reads that
    /// were waiting for this round or an earlier one, oldest first.
    pub(super) fn confirm(&mut self, round: u64) -> impl Iterator<Item = (Reader, LogIndex)> {
        self.confirmed = self.confirmed.max(round.min(self.round));
        let count = self.waiting.partition_point(|read| read.round <= self.confirmed);
        self.waiting.drain(..count).map(|read| (read.reader, read.index))
    }

    /// Returns all pending reads, so that the caller can fail them.
    pub(super) fn into_readers(self) -> impl Iterator<Item = Reader> {
        self.parked.into_iter().chain(self.waiting.into_iter().map(|read| read.reader))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::input::Ticket;

    const HEARTBEAT: Duration = Duration::from_millis(100);

    const fn read(number: u64) -> Reader {
        Reader::Local(Ticket(number))
    }

    fn begin_due_round(reads: &mut ReadRounds) -> bool {
        let is_due = reads.is_round_due(Time::ZERO);
        if is_due {
            reads.begin_round(Time::ZERO, HEARTBEAT, false);
        }
        is_due
    }

    fn confirmed(reads: &mut ReadRounds, round: u64) -> Vec<(u64, u64)> {
        let number = |reader| match reader {
            Reader::Local(Ticket(number)) => number,
            Reader::Follower { request, .. } => request,
        };
        reads.confirm(round).map(|(reader, index)| (number(reader), index.0)).collect()
    }

    #[test]
    fn a_read_is_confirmed_only_by_a_round_that_began_after_it() {
        let mut reads = ReadRounds::default();
        reads.push(read(1), Some(LogIndex(5)));
        assert!(begin_due_round(&mut reads));
        reads.push(read(2), Some(LogIndex(6)));
        assert!(!begin_due_round(&mut reads), "the first round has just begun");
        assert_eq!(confirmed(&mut reads, 1), [(1, 5)]);
        assert!(begin_due_round(&mut reads));
        assert_eq!(confirmed(&mut reads, 1), []);
        assert_eq!(confirmed(&mut reads, 2), [(2, 6)]);
        assert!(!begin_due_round(&mut reads));
    }

    #[test]
    fn a_response_to_a_round_that_never_began_confirms_nothing() {
        let mut reads = ReadRounds::default();
        reads.push(read(1), Some(LogIndex(5)));
        assert_eq!(confirmed(&mut reads, 99), []);
        assert!(begin_due_round(&mut reads));
        assert_eq!(confirmed(&mut reads, 1), [(1, 5)]);
    }

    #[test]
    fn a_parked_read_gets_the_first_commit_index_of_the_term() {
        let mut reads = ReadRounds::default();
        reads.push(read(1), None);
        assert!(!begin_due_round(&mut reads));
        reads.unpark(LogIndex(8));
        assert!(begin_due_round(&mut reads));
        assert_eq!(confirmed(&mut reads, 1), [(1, 8)]);
    }
}
