//! Detects a slow leader disk by comparing its write latency with the peers', so that leadership can move to a faster
//! node.
//!
//! A leader responds to a proposal only once the entry is durable locally, so a slow leader disk delays every write. A
//! member's *latency* is the time from appending an entry until the leader knows that it is durable on that member. Peer
//! latencies include network time, so the comparison favours the leader. An idle leader measures nothing.

use std::time::Duration;

use crate::raft::leader::Leader;
use crate::raft::leader::progress::Progress;
use crate::raft::server::Server;
use crate::raft::server::transfers::{MAX_GRACE_PERIOD, TransferCause};
use crate::time::Time;
use crate::types::LogIndex;

/// Latency `a` is *much longer* than `b` if `a >= b * FACTOR + MARGIN`. The factor must exceed 2, because even with
/// identical disks a write can queue behind one earlier fsync.
const FACTOR: u32 = 4;
const MARGIN: Duration = Duration::from_millis(20);

/// A peer must be much faster than the leader on at least this many writes before leadership moves to it.
const MIN_WINS: u8 = 4;

/// How many times faster an [`Advantage`] shrinks than it grows.
const PENALTY: u32 = 3;

/// The maximum idle time between two writes that counts towards a peer's `Advantage`. It is also how long the advantage
/// stays valid after the last write on which the peer was much faster.
const MAX_GAP: Duration = Duration::from_secs(1);

/// After its disk has hung for this many election timeouts, a leader also accepts a slow successor.
const MAX_HANG_TIMEOUTS: u32 = 8;

/// If leadership transfers have been frequent recently, the leader's disk must hang for at least this many election
/// timeouts to trigger another.
const TOLERATED_HANG_TIMEOUTS: u32 = 4;

/// How long a measurement shows that a peer is slow. An idle leader measures nothing, and its last result for a peer that
/// was down is the length of that outage.
const MAX_RESULT_AGE: Duration = Duration::from_secs(5);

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
    /// When the last measurement ended.
    measured_at: Time,
}

impl Latency {
    pub(super) const UNKNOWN: Self = Self { pending: None, last: Duration::ZERO, measured_at: Time::ZERO };

    /// Completes the pending measurement if its entry is now durable, and returns true if so. If no measurement remains
    /// pending, starts timing the entry `appended`.
    fn update(&mut self, now: Time, durable: LogIndex, appended: Option<LogIndex>) -> bool {
        let ended = self.pending.take_if(|(index, _)| *index <= durable);
        if let Some((_, began)) = ended {
            self.last = now.saturating_since(began);
            self.measured_at = now;
        }
        self.pending = self.pending.or(appended.map(|index| (index, now)));
        ended.is_some()
    }

    /// The last result, or the age of the pending measurement if that is longer.
    pub(super) fn estimate(&self, now: Time) -> Duration {
        self.pending.map_or(self.last, |(_, began)| self.last.max(now.saturating_since(began)))
    }
}

/// How long a peer has been much faster than the leader.
///
/// Latencies are compared whenever the leader finishes timing a local write, and each comparison is weighted by the
/// time since the previous comparison. If the leader was much slower, the peer *wins* and gains that weight. Otherwise
/// it loses the weight multiplied by `PENALTY`.
///
/// One slow write on the peer therefore reduces its advantage without resetting it. The advantage grows even if only
/// half of the leader's writes stall, because those writes take up most of the time.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct Advantage {
    time: Duration,
    /// Comparisons won since `time` was last zero.
    wins: u8,
    compared_at: Time,
    won_at: Time,
}

impl Advantage {
    pub(super) const NONE: Self =
        Self { time: Duration::ZERO, wins: 0, compared_at: Time::ZERO, won_at: Time::ZERO };

    fn record(&mut self, now: Time, leader_latency: Duration, has_won: bool) {
        let previous = std::mem::replace(&mut self.compared_at, now);
        if !has_won && self.wins == 0 {
            // The peer has no advantage to lose.
            return;
        }
        let max_span = if self.wins == 0 { leader_latency } else { leader_latency + MAX_GAP };
        let span = now.saturating_since(previous).min(max_span);
        if has_won {
            self.time = MAX_GRACE_PERIOD.min(self.time + span);
            (self.wins, self.won_at) = (self.wins.saturating_add(1), now);
        } else {
            self.time = self.time.saturating_sub(span * PENALTY);
            self.wins = if self.time.is_zero() { 0 } else { self.wins };
        }
    }

    /// Whether the peer has been faster for long enough to replace the leader, and still is.
    fn is_sustained(&self, now: Time, min_duration: Duration) -> bool {
        self.wins >= MIN_WINS && self.time >= min_duration && now < self.won_at + MAX_GAP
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
                // Subtract half the round trip. Otherwise the network delay to a distant peer would mask a slow leader
                // disk.
                let latency = peer.latency.estimate(now);
                let latency = latency - peer.round_trip.unwrap_or_default().min(latency) / 2;
                peer.advantage.record(now, self.latency.last, is_much_longer(self.latency.last, latency));
            }
        }
    }

    /// Returns `DiskIsSlow` if the consistently faster peers form a quorum without this node. With fewer fast peers,
    /// commits would wait for a slow disk under any leader.
    pub(super) fn slow_disk(&self, server: &Server) -> Option<TransferCause> {
        let is_faster = |id| self.progress.get(id).is_some_and(|peer| peer.is_consistently_faster(server));
        server.configuration()?.quorum().agrees(is_faster).then(|| {
            let faster = self.progress.iter().filter(|(id, _)| is_faster(*id));
            let peers = faster.map(|(_, peer)| peer.latency.last).max().unwrap_or_default();
            TransferCause::DiskIsSlow { own: self.latency.last, peers }
        })
    }

    /// Whether the peer has recently taken much longer than this node to store an entry, apart from the network delay.
    pub(in crate::raft) fn is_slow(&self, server: &Server, peer: &Progress) -> bool {
        let now = server.now;
        let mut latency = peer.latency;
        if now >= latency.measured_at + MAX_RESULT_AGE {
            latency.last = Duration::ZERO;
        }
        let disk_time = latency.estimate(now).saturating_sub(peer.round_trip.unwrap_or_default());
        is_much_longer(disk_time, self.latency.estimate(now))
    }

    /// Resets every peer's advantage, so that a failed leadership transfer is not retried immediately.
    pub(super) fn reset_advantages(&mut self) {
        self.progress.iter_mut().for_each(|(_, peer)| peer.advantage = Advantage::NONE);
    }
}

impl Progress {
    /// Whether the leader's disk has hung long enough, relative to this peer's latency, to justify a transfer. If fsyncs
    /// exceed an election timeout on every member, all disks appear to hang and a transfer would not help.
    pub(super) fn hang_justifies_transfer(&self, server: &Server) -> bool {
        let hangs_for = server.writes.busy_since().map(|since| server.now.saturating_since(since));
        let timeout = server.options.election_timeout;
        let tolerated = if server.transfers.are_frequent(server.now) {
            timeout * TOLERATED_HANG_TIMEOUTS
        } else {
            timeout
        };
        let threshold = (self.latency.last * FACTOR).clamp(tolerated, timeout * MAX_HANG_TIMEOUTS);
        hangs_for.is_some_and(|duration| duration >= threshold)
    }

    pub(super) fn is_consistently_faster(&self, server: &Server) -> bool {
        self.advantage.is_sustained(server.now, server.transfers.grace_period(server.now))
    }
}
