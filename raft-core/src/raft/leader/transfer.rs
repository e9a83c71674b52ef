//! Transfers leadership to another node. `[Ongaro §3.10]`
//!
//! A leader transfers leadership at an operator's request. It starts an *automatic* transfer when its disk
//! hangs, is full or stays slow (see `latency.rs`), when it has lost log entries, or when it is no longer a
//! voter.
//!
//! First the target of the transfer, the *successor*, confirms in a heartbeat response that it can lead. The
//! leader then refuses proposals and sends the successor all missing entries. Finally it sends `TimeoutNow`,
//! which makes the successor campaign at once. The leader continues to lead until the successor has won. If
//! the successor has not won within an election timeout, the leader gives up the transfer and accepts
//! proposals again.

use crate::error::TransferError;
use crate::raft::leader::Leader;
use crate::raft::leader::latency::is_much_longer;
use crate::raft::leader::progress::Progress;
use crate::raft::message::{HeartbeatResponse, Message, TimeoutNow};
use crate::raft::server::Server;
use crate::raft::server::transfers::{AutomaticTransfer, TransferCause};
use crate::time::Time;
use crate::types::{EntryId, LogIndex, NodeId};

/// After a leadership transfer to a peer has failed, automatic transfers skip that peer for this many
/// election timeouts. Frequent retries would block clients, because the leader refuses proposals during a
/// transfer.
const TRANSFER_BACKOFF: u32 = 10;

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct Transfer {
    pub(in crate::raft) to: NodeId,
    /// When the leader gives up the transfer.
    pub(in crate::raft) deadline: Time,
    /// When the `TimeoutNow` message expires, on the successor's clock. `None` until the successor has
    /// answered that it can lead.
    pub(in crate::raft) expires_at: Option<Time>,
    /// Whether the leader has sent `TimeoutNow` to the successor since the last heartbeat.
    pub(in crate::raft) timeout_now_sent: bool,
}

impl Leader {
    /// Starts a transfer to `to`, or to the best successor if `to` is `None`.
    pub(in crate::raft) fn begin_transfer(
        &mut self,
        server: &mut Server,
        to: Option<NodeId>,
    ) -> Result<NodeId, TransferError> {
        if let Some(Transfer { to, .. }) = self.transfer {
            return Err(TransferError::InProgress { to });
        }
        let is_voter =
            |id| server.configuration().is_some_and(|members| members.quorum().incoming.contains(&id));
        let to = match to {
            Some(id) if id == server.id => return Err(TransferError::LeadsAlready { id }),
            Some(to) if !is_voter(to) => return Err(TransferError::NotVoter { to }),
            Some(to) => to,
            None => self.best_successor(server, |_| true).ok_or(TransferError::NoSuccessor)?,
        };
        let deadline = server.now + server.options.election_timeout;
        self.transfer = Some(Transfer { to, deadline, expires_at: None, timeout_now_sent: false });
        // The heartbeat response carries the successor's clock, which is needed to compute `expires_at` for `TimeoutNow`.
        server.send(to, self.heartbeat(server));
        Ok(to)
    }

    /// The voter with the highest match index, among those that could win an election now. Voters with free
    /// disk space are preferred, and then those that are not much slower than the fastest. A voter that
    /// cannot win is never chosen: its campaign would raise the term and make this leader step down, and the
    /// cluster would have no leader.
    fn best_successor(&self, server: &Server, is_eligible: impl Fn(&Progress) -> bool) -> Option<NodeId> {
        let voters = &server.history.latest()?.quorum().incoming;
        let candidates = voters.iter().filter_map(|id| Some((self.progress.get(*id)?, *id)));
        let electable = candidates.filter(|(progress, _)| {
            progress.can_lead
                && progress.is_active(server)
                && is_eligible(progress)
                && progress.match_index >= server.commit_index
                && self.could_win(server, progress)
        });
        let electable: Vec<_> = electable.collect();
        let fastest = electable.iter().map(|(progress, _)| progress.latency.estimate(server.now)).min()?;
        let rank = |(progress, id): (&Progress, NodeId)| {
            let is_slow = is_much_longer(progress.latency.estimate(server.now), fastest);
            (!progress.disk_is_full, !is_slow, progress.match_index, id)
        };
        electable.into_iter().map(rank).max().map(|(.., id)| id)
    }

    /// Whether a quorum of voters would vote for `successor`. A voter does not count if its disk is too slow
    /// to store its vote.
    fn could_win(&self, server: &Server, successor: &Progress) -> bool {
        let last = successor.predicted_last_entry(server);
        let would_vote = |id| match self.progress.get(id) {
            Some(voter) => voter.is_active(server) && voter.vote_floor.is_some_and(|floor| last >= floor),
            None => id == server.id && server.vote_floor().is_some_and(|floor| last >= floor),
        };
        // The successor counts votes according to the newest configuration in its own log.
        let (_, members) = server.history.at(last.index);
        members.is_some_and(|members| members.quorum().agrees(would_vote))
    }

    /// Records the state that a peer reports with a heartbeat response. If the peer is the successor, this
    /// method also sets the expiry time of the `TimeoutNow` message.
    ///
    /// Invariant (order-expires): a `TimeoutNow` message has expired by the time the leader gives up the
    /// transfer. The expiry time is on the successor's clock: `response.clock` plus the time left for the
    /// transfer. `response.clock` is already slightly old when it arrives, so the message expires a little
    /// before the leader gives up.
    pub(super) fn record_readiness(&mut self, server: &Server, from: NodeId, response: &HeartbeatResponse) {
        if let Some(progress) = self.progress.get_mut(from) {
            (progress.can_lead, progress.vote_floor) = (response.can_lead, response.votes_from);
            progress.disk_is_full = response.disk_is_full;
        }
        if let Some(transfer) = &mut self.transfer
            && transfer.to == from
            && response.can_lead
        {
            let expires_at = response.clock + transfer.deadline.saturating_since(server.now);
            transfer.expires_at = transfer.expires_at.max(Some(expires_at));
        }
    }

    /// Sends `TimeoutNow` once the successor can lead and has all entries that the leader can send.
    pub(super) fn send_timeout_now_if_ready(&mut self, server: &mut Server) {
        let Some(Transfer { to, expires_at: Some(expires_at), timeout_now_sent: false, .. }) = self.transfer
        else {
            return;
        };
        let is_ready = |successor: &Progress| {
            let is_caught_up = successor.match_index >= successor.last_sendable(server);
            successor.can_lead && is_caught_up && self.could_win(server, successor)
        };
        if self.progress.get(to).is_some_and(is_ready) {
            self.transfer = self.transfer.map(|transfer| Transfer { timeout_now_sent: true, ..transfer });
            // Enforces invariant `lease`: voters may elect the successor before the lease ends, so lease
            // reads must stop.
            self.lease_disabled = true;
            let term = server.hard_state.current_term;
            server.send(to, Message::TimeoutNow(TimeoutNow { term, expires_at }));
        }
    }

    /// Runs at each heartbeat. Resends `TimeoutNow` in case it was lost, aborts a transfer that has timed out, or starts
    /// a new transfer if one is needed.
    pub(super) fn tick_transfer(&mut self, server: &mut Server) {
        match &mut self.transfer {
            Some(transfer) if server.now < transfer.deadline => transfer.timeout_now_sent = false,
            Some(Transfer { to, .. }) => {
                if let Some(progress) = self.progress.get_mut(*to) {
                    progress.transfer_backoff_until =
                        server.now + server.options.election_timeout * TRANSFER_BACKOFF;
                }
                self.transfer = None;
            }
            None => self.transfer_if_necessary(server),
        }
    }

    /// Starts a transfer if this node should not lead. If no suitable node could win an election, this node
    /// continues to lead, and tries again at the next heartbeat.
    pub(super) fn transfer_if_necessary(&mut self, server: &mut Server) {
        let Some(cause) = self.transfer_cause(server) else { return };
        let is_eligible = |progress: &Progress| {
            server.now >= progress.transfer_backoff_until && progress.is_better_leader(server, cause)
        };
        // `begin_transfer` fails only if a transfer is already under way.
        if let Some(to) = self.best_successor(server, is_eligible)
            && self.begin_transfer(server, Some(to)).is_ok()
        {
            server.transfers.automatic = Some(AutomaticTransfer { to, began: server.now, cause });
            self.reset_advantages();
        }
    }

    /// The most serious reason why this node should not lead.
    fn transfer_cause(&self, server: &Server) -> Option<TransferCause> {
        // The disk must appear to hang at two consecutive heartbeats. One check can be wrong: after this
        // process was suspended, a finished write still looks pending until its completion event is handled.
        let disk_hangs = self.disk_hung && server.disk_hangs();
        let is_removed = server.history.latest_index() <= server.commit_index && !server.is_voter();
        if is_removed {
            Some(TransferCause::Removed)
        } else if !server.corruption.is_intact(server.terms.last()) {
            Some(TransferCause::LogIsDamaged)
        } else if disk_hangs {
            Some(TransferCause::DiskHangs)
        } else if server.disk_is_full {
            Some(TransferCause::DiskIsFull)
        } else {
            self.slow_disk(server)
        }
    }
}

impl Progress {
    /// Whether the peer would be a better leader than this node. If this node was removed, its log is corrupt or its
    /// disk hangs, even a peer with a nearly full disk qualifies, because it can still commit commands that delete
    /// data.
    fn is_better_leader(&self, server: &Server, cause: TransferCause) -> bool {
        match cause {
            TransferCause::Removed | TransferCause::LogIsDamaged => true,
            // Writes to a full disk block until space is freed, so skip the latency comparison.
            TransferCause::DiskHangs => server.disk_is_full || self.hang_justifies_transfer(server),
            TransferCause::DiskIsFull => !self.disk_is_full,
            TransferCause::DiskIsSlow { .. } => !self.disk_is_full && self.is_consistently_faster(server),
        }
    }

    /// The last entry that the leader can send to the peer: the last one of the leader's log, or the one
    /// before the next corrupt entry.
    fn last_sendable(&self, server: &Server) -> LogIndex {
        let hole = server.corruption.next_hole(self.match_index.next());
        hole.map_or(server.terms.last().index, LogIndex::prev)
    }

    /// Predicts the last entry of the peer's log after replication has finished. The result is usually the
    /// entry at `last_sendable`. If the leader's log is corrupt, the peer may already have entries that the
    /// leader cannot send. The result is then the last entry that the peer has reported (`vote_floor`).
    fn predicted_last_entry(&self, server: &Server) -> EntryId {
        let index = self.last_sendable(server);
        let sent = server.terms.term_at(index).map(|term| EntryId::new(term, index));
        sent.max(self.vote_floor).unwrap_or_default()
    }
}
