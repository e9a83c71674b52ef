//! Compares the leader's disk with the disks of its peers.
//!
//! A leader answers a proposal only when the entry is durable on its own disk, so a slow disk of the leader
//! delays every write. The leader measures the *latency* of each member: the time from the append of an entry
//! until the leader knows that the entry is durable on that member. The latency of a peer includes the network,
//! so the comparison favours the leader. An idle leader measures nothing.

use std::time::Duration;

use crate::raft::leader::Leader;
use crate::raft::leader::progress::Progress;
use crate::raft::server::Server;
use crate::raft::server::transfers::TransferCause;
use crate::time::Time;
use crate::types::LogIndex;

/// A latency is *much longer* than another if it exceeds `FACTOR` times the other by at least `MARGIN`. The
/// factor exceeds 2, because a write can wait for one earlier sync even if all disks are equal.
const FACTOR: u32 = 4;
const MARGIN: Duration = Duration::from_millis(20);

/// A peer counts as faster from this score on, see [`Advantage`]. So fewer slow writes never move the leader.
const NEEDED_SCORE: u8 = 4;
const MAX_SCORE: u8 = 8;
const PENALTY: u8 = 2;

/// After its disk has hung for this many election timeouts, a leader also accepts a slow successor.
const LONGEST_HANG: u32 = 8;

pub(super) fn is_much_longer(latency: Duration, other: Duration) -> bool {
    latency >= other * FACTOR + MARGIN
}

/// Measures the latency of one member, for one entry at a time.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct Latency {
    /// The entry that is being measured, and when the leader appended it.
    pending: Option<(LogIndex, Time)>,
    /// The result of the last measurement.
    pub(super) last: Duration,
}

impl Latency {
    pub(super) const UNKNOWN: Self = Self { pending: None, last: Duration::ZERO };

    /// Ends the measurement if its entry is `durable`, and returns whether it has ended. Starts the next
    /// measurement with the entry that the leader has just `appended`.
    fn update(&mut self, now: Time, durable: LogIndex, appended: Option<LogIndex>) -> bool {
        let ended = self.pending.take_if(|(index, _)| *index <= durable);
        if let Some((_, began)) = ended {
            self.last = now.saturating_since(began);
        }
        self.pending = self.pending.or(appended.map(|index| (index, now)));
        ended.is_some()
    }

    /// The last result, or the age of the pending measurement if that is longer.
    pub(super) fn at(&self, now: Time) -> Duration {
        self.pending.map_or(self.last, |(_, began)| self.last.max(now.saturating_since(began)))
    }
}

/// For how long a peer has been much faster than the leader.
///
/// Each measurement of the leader's own disk is one comparison. The score rises by 1 if the leader's latency
/// is much longer than the peer's, and falls by `PENALTY` otherwise. The advantage ends at a score of 0. So it
/// survives a single slow write of the peer, and ends after a few fast writes of the leader.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct Advantage {
    score: u8,
    /// The times of the first and the last comparison that the peer has won.
    first: Time,
    last: Time,
}

impl Advantage {
    pub(super) const NONE: Self = Self { score: 0, first: Time::ZERO, last: Time::ZERO };

    fn record(&mut self, now: Time, has_won: bool) {
        if has_won {
            let first = if self.score == 0 { now } else { self.first };
            *self = Self { score: MAX_SCORE.min(self.score + 1), first, last: now };
        } else {
            self.score = self.score.saturating_sub(PENALTY);
        }
    }

    /// Whether the peer has been faster for long enough to replace the leader.
    fn has_lasted(&self, patience: Duration) -> bool {
        self.score >= NEEDED_SCORE && self.last >= self.first + patience
    }
}

impl Leader {
    /// Updates the latencies after a batch of inputs.
    pub(super) fn measure_latencies(&mut self, server: &Server) {
        let (now, last) = (server.now, server.terms.last().index);
        let appended = (std::mem::replace(&mut self.measured_through, last) < last).then_some(last);
        let has_result = self.latency.update(now, server.writes.durable_last(), appended);
        for (_, peer) in self.progress.iter_mut() {
            peer.latency.update(now, peer.match_index, appended);
            if has_result {
                peer.advantage.record(now, is_much_longer(self.latency.last, peer.latency.at(now)));
            }
        }
    }

    /// Returns the cause for a transfer if the peers that stay much faster form a quorum without this node.
    /// With fewer fast peers, each commit would wait for a slow disk under any leader.
    pub(super) fn slow_disk(&self, server: &Server) -> Option<TransferCause> {
        let is_faster = |id| self.progress.get(id).is_some_and(|peer| peer.stays_faster(server));
        server.configuration()?.quorum().agrees(is_faster).then(|| {
            let faster = self.progress.iter().filter(|(id, _)| is_faster(*id));
            let peers = faster.map(|(_, peer)| peer.latency.last).max().unwrap_or_default();
            TransferCause::DiskIsSlow { own: self.latency.last, peers }
        })
    }

    /// Restarts all comparisons. A transfer that fails is then not repeated at once.
    pub(super) fn forget_advantages(&mut self) {
        self.progress.iter_mut().for_each(|(_, peer)| peer.advantage = Advantage::NONE);
    }
}

impl Progress {
    /// Whether the peer is a useful successor for a leader whose disk hangs. If each sync of each member takes
    /// longer than an election timeout, all disks seem to hang at times, and no transfer helps.
    pub(super) fn is_faster_than_hang(&self, server: &Server) -> bool {
        let hangs_for = server.writes.stalled_since().map(|since| server.now.saturating_since(since));
        hangs_for.is_some_and(|own| {
            own >= self.latency.last * FACTOR || own >= server.options.election_timeout * LONGEST_HANG
        })
    }

    pub(super) fn stays_faster(&self, server: &Server) -> bool {
        self.advantage.has_lasted(server.transfers.patience(server.now))
    }
}
