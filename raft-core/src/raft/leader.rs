//! The leader accepts proposals, commits entries that a majority has stored, and steps down without a quorum.
//!
//! Invariant (commit-own-term): a leader commits entries of earlier terms only together with an entry of its
//! own term. Otherwise a later leader could still replace the entries of earlier terms, although a majority
//! has stored them. `[Raft §5.4.2, Figure 8]` [`Leader::advance_commit`] enforces this rule.
//! Invariant (leader-append-only): a leader only appends entries to its log. A leader never replaces an
//! entry, and removes only entries that a snapshot covers. `[Raft Figure 3]`
//!
#![doc = include_str!("../../docs/figure-8.svg")]

mod admission;
mod connectivity;
mod latency;
mod lost_snapshot;
pub(super) mod progress;
mod reads;
mod reconfiguration;
mod replication;
mod rounds;
pub(super) mod snapshot_refresh;
pub(super) mod transfer;

use crate::block::{BlockBuilder, EntryKind};
use crate::error::{ProposeError, ReadError};
use crate::raft::leader::admission::Admission;
use crate::raft::leader::latency::Latency;
use crate::raft::leader::progress::{Peers, Progress, ProgressState};
use crate::raft::leader::rounds::ReadRounds;
use crate::raft::leader::snapshot_refresh::Renewal;
use crate::raft::leader::transfer::Transfer;
use crate::raft::message::{Committed, Heartbeat, HeartbeatResponse, Message};
use crate::raft::server::Server;
use crate::time::Time;
use crate::types::{EntryId, LogIndex, NodeId};

/// After a commit, the leader waits `heartbeat_interval / ANNOUNCE_DELAY_DIVISOR` before it sends the new commit index
/// in a separate `Committed` message. With default options, the delay is 2 ms.
const ANNOUNCE_DELAY_DIVISOR: u32 = 50;

/// The state that only a leader has.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    /// The first entry of this term, a no-op. All entries after this one are also of this term.
    pub(super) term_start: LogIndex,
    /// The state of replication to each other member.
    pub(super) progress: Peers,
    pub(super) reads: ReadRounds,
    /// Counts the bytes of uncommitted entries, to enforce `max_uncommitted_bytes`.
    pub(super) admission: Admission,
    pub(super) heartbeat_at: Time,
    pub(super) transfer: Option<Transfer>,
    /// The pending request for a fresh snapshot to send to peers.
    pub(super) renewal: Option<Renewal>,
    /// Whether lease reads are disabled for the rest of this term. The leader disables them when it sends
    /// `TimeoutNow`, because voters may then elect the successor before the lease ends.
    pub(super) lease_disabled: bool,
    /// When the leader sent its final round of heartbeats before stepping down. Set only when no quorum has
    /// responded for nearly an election timeout. The leader steps down at the next heartbeat unless a quorum
    /// has responded by then.
    pub(super) final_heartbeat_at: Option<Time>,
    /// When to send the commit index to followers that do not know it yet.
    pub(super) announce_at: Option<Time>,
    /// Whether the disk was hanging at the last heartbeat.
    pub(super) disk_hung: bool,
    /// How long this node takes to store an entry.
    pub(super) latency: Latency,
    /// The index at which the log ended when the latencies were last updated.
    pub(super) measured_through: LogIndex,
}

impl Leader {
    /// Starts the term of a node that has won its election. `[Raft §5.2]`
    ///
    /// The first entry is a no-op. Entries of earlier terms commit only together with an entry of this term
    /// (`[Raft §5.4.2]`), and reads wait for that commit (`[Raft §8]`).
    pub(super) fn elected(server: &mut Server) -> Self {
        let mut admission = Admission::default();
        for (last, bytes) in server.cache.sizes_after(server.commit_index) {
            admission.push(last, bytes);
        }
        let mut leader = Self {
            term_start: server.terms.last().index.next(),
            progress: Peers::default(),
            reads: ReadRounds::default(),
            admission,
            heartbeat_at: server.now + server.options.heartbeat_interval,
            transfer: None,
            renewal: None,
            lease_disabled: false,
            final_heartbeat_at: None,
            announce_at: None,
            disk_hung: false,
            latency: Latency::UNKNOWN,
            measured_through: server.terms.last().index,
        };
        server.outcomes_expire_at = None;
        leader.sync_peers(server);
        // The previous leader may have begun to send the newest snapshot to any peer.
        leader
            .progress
            .iter_mut()
            .for_each(|(_, progress)| progress.offered_snapshot = server.snapshot.last.index);
        leader.append_one(server, EntryKind::NoOp, &[]);
        leader
    }

    /// Gives up leadership and fails all pending reads. Proposals still unresolved after one election timeout fail with
    /// `Unknown`, see `Raft::outcomes_expire_at`. On a slow disk, that deadline is extended to cover the current fsync
    /// and the next.
    pub(super) fn step_down(self, server: &mut Server) {
        let fsyncs = if server.transfers.disk_was_slow(server.now) { 2 } else { 0 };
        let wait = server.options.election_timeout + self.latency.last * fsyncs;
        server.outcomes_expire_at = Some(server.now + wait);
        server.forget_peer_fetches();
        for reader in self.reads.into_readers() {
            server.respond_to_read(reader, Err(ReadError::NotLeader { leader: None }));
        }
    }

    /// `[Raft §5.3]`: "The leader appends the command to its log as a new entry". At the next `Raft::drain`,
    /// the entry goes to the followers and to the leader's disk at the same time. `[Ongaro §10.2.1]`
    pub(super) fn propose(
        &mut self,
        server: &mut Server,
        entries: BlockBuilder,
    ) -> Result<EntryId, ProposeError> {
        // A leadership transfer blocks proposals only after the successor confirms that it can lead (which sets
        // `expires_at`), so an unreachable successor does not block them.
        if let Some(Transfer { to, expires_at: Some(_), .. }) = self.transfer {
            return Err(ProposeError::Transferring { to });
        }
        let (uncommitted, limit) = (self.admission.bytes(), server.options.max_uncommitted_bytes);
        if uncommitted > 0 && uncommitted + entries.encoded_bytes() > limit {
            return Err(ProposeError::Busy { uncommitted, limit });
        }
        Ok(self.append(server, entries))
    }

    /// Appends one entry that the leader itself creates.
    fn append_one(&mut self, server: &mut Server, kind: EntryKind, payload: &[u8]) -> EntryId {
        let mut entry = BlockBuilder::new();
        entry.push(kind, &[payload]);
        self.append(server, entry)
    }

    /// Appends entries, and returns the id of the first one.
    fn append(&mut self, server: &mut Server, entries: BlockBuilder) -> EntryId {
        let first = EntryId::new(server.hard_state.current_term, server.terms.last().index.next());
        let Some(block) = entries.finish(first.index, first.term) else { return first };
        self.admission.push(block.last_index(), block.encoded_bytes());
        server.append_to_log(block);
        first
    }

    /// Runs after each batch of inputs: sends the new entries to the followers, and answers confirmed reads.
    pub(super) fn finish_batch(&mut self, server: &mut Server) {
        self.measure_latencies(server);
        self.send_read_round(server);
        self.replicate(server);
        self.confirm_reads(server);
        self.schedule_announcement(server);
        self.send_timeout_now_if_ready(server);
        for (peer, progress) in self.progress.iter() {
            debug_assert_eq!(
                progress.violation(server.terms.last().index),
                None,
                "peer {peer}: {progress:?}"
            );
        }
    }

    /// Schedules a `Committed` message for followers that do not know the newest commit index.
    /// If no new entry follows, these followers would otherwise learn of the commit only at a heartbeat.
    fn schedule_announcement(&mut self, server: &Server) {
        if !self.progress.iter().any(|(_, progress)| progress.lacks_commit()) {
            self.announce_at = None;
        } else if self.announce_at.is_none() {
            self.announce_at = Some(server.now + server.options.heartbeat_interval / ANNOUNCE_DELAY_DIVISOR);
        }
    }

    fn announce_commit(&mut self, server: &mut Server) {
        self.announce_at = None;
        let (term, leader_commit) = (server.hard_state.current_term, server.commit_index);
        for (to, progress) in self.progress.iter_mut().filter(|(_, progress)| progress.lacks_commit()) {
            progress.knows_commit = true;
            server.send(to, Message::Committed(Committed { term, leader_commit }));
        }
    }

    /// `[Raft Figure 2, Leaders]`: "If there exists an N such that N > commitIndex, a majority of
    /// matchIndex\[i\] ≥ N, and log\[N\].term == currentTerm: set commitIndex = N". The leader counts its own
    /// copy of an entry only if the copy is durable and not corrupt.
    pub(super) fn advance_commit(&mut self, server: &mut Server) {
        let quorum_index =
            self.quorum_value(server, server.intact_through(), |progress| progress.match_index);
        // Enforces invariant `commit-own-term`: all entries from `term_start` on are of this term.
        // `[Raft Figure 8]`
        if quorum_index > server.commit_index && quorum_index >= self.term_start {
            self.reads.unpark(quorum_index);
            self.commit_through(server, quorum_index);
        }
        // Followers can form a quorum before an entry is durable on the leader. Such a committed entry must
        // stay in the leader's memory, so it still counts towards `max_uncommitted_bytes`.
        self.admission.release_through(server.commit_index.min(server.writes.durable_last()));
    }

    /// Raises the commit index to `index`.
    fn commit_through(&mut self, server: &mut Server, index: LogIndex) {
        let before = std::mem::replace(&mut server.commit_index, index);
        self.progress.iter_mut().for_each(|(_, progress)| progress.knows_commit = false);
        if (before.next()..=index).contains(&server.history.latest_index()) {
            self.on_configuration_committed(server);
        }
    }

    /// The highest value (a match index, for example) that a quorum of voters has reached. `local` is this node's value,
    /// and `peer_value` extracts a peer's.
    fn quorum_value<T: Ord + Copy + Default>(
        &self,
        server: &Server,
        local: T,
        peer_value: impl Fn(&Progress) -> T,
    ) -> T {
        let value = |voter: NodeId| match self.progress.get(voter) {
            Some(progress) => peer_value(progress),
            None if voter == server.id => local,
            None => T::default(),
        };
        server.configuration().map_or_else(T::default, |members| members.quorum().reached(value))
    }

    /// Whether a quorum of voters is reachable, but those with free disk space do not form a quorum.
    pub(super) fn quorum_lacks_space(&self, server: &Server) -> bool {
        if !server.disk_is_full && !self.progress.iter().any(|(_, peer)| peer.disk_is_full) {
            return false;
        }
        let Some(members) = server.configuration() else { return false };
        let is_active = |id| self.progress.get(id).map_or(id == server.id, |peer| peer.is_active(server));
        let is_full = |id| self.progress.get(id).map_or(server.disk_is_full, |peer| peer.disk_is_full);
        members.quorum().agrees(is_active) && !members.quorum().agrees(|id| is_active(id) && !is_full(id))
    }

    /// When the next heartbeat, commit announcement or read round is due.
    pub(super) fn next_deadline(&self, now: Time) -> Time {
        let read_round_at = self.reads.next_round_at().map(|at| at.max(now));
        [self.announce_at, read_round_at].into_iter().flatten().fold(self.heartbeat_at, Time::min)
    }

    /// Sends heartbeats and commit indexes that are due. Returns false if the leader has lost its quorum or
    /// cannot replicate to it, and must step down.
    pub(super) fn tick(&mut self, server: &mut Server) -> bool {
        let now = server.now;
        if now < self.heartbeat_at {
            if self.announce_at.is_some_and(|at| now >= at) {
                self.announce_commit(server);
            }
            return true;
        }
        self.heartbeat_at = now + server.options.heartbeat_interval;
        self.probe_stalled(now, server.options.election_timeout);
        self.skip_local_holes(server);
        if self.has_lost_quorum(server) {
            return false;
        }
        self.expire_connection_failures(server);
        if self.cannot_replicate(server) {
            server.record_step_down();
            return false;
        }
        self.send_heartbeats(server);
        self.tick_transfer(server);
        self.disk_hung = server.disk_hangs();
        true
    }

    /// `[Ongaro §6.2]`: "a leader in Raft steps down if an election timeout elapses without a successful
    /// round of heartbeats to a majority of its cluster".
    ///
    /// The leader sends one more round of heartbeats first, in case its own process was suspended and has simply not read
    /// the latest responses yet.
    fn has_lost_quorum(&mut self, server: &Server) -> bool {
        let next_heartbeat = server.now + server.options.heartbeat_interval;
        let heard_at = self.quorum_value(server, server.now, |progress| progress.heard_at);
        let is_timing_out = next_heartbeat >= heard_at + server.options.election_timeout;
        let final_round_failed = self.final_heartbeat_at.is_some_and(|sent_at| heard_at < sent_at);
        self.final_heartbeat_at = is_timing_out.then_some(server.now);
        is_timing_out && final_round_failed
    }

    /// Switches a follower to the `Probe` state if its response to an AppendEntries or a snapshot is overdue. The
    /// leader then checks again how far that follower's log matches.
    fn probe_stalled(&mut self, now: Time, election_timeout: std::time::Duration) {
        for (_, progress) in self.progress.iter_mut() {
            match &progress.state {
                ProgressState::Replicate(inflights) => {
                    if inflights.waiting_since().is_some_and(|at| now >= at + election_timeout) {
                        progress.suspect_loss(now);
                    }
                }
                ProgressState::Snapshot { retry_at, .. } if now >= *retry_at => progress.become_probe(),
                ProgressState::Snapshot { .. } | ProgressState::Probe(_) => {}
            }
        }
    }

    fn send_heartbeats(&mut self, server: &mut Server) {
        let heartbeat = self.heartbeat(server);
        for (to, progress) in self.progress.iter_mut() {
            progress.knows_commit = true;
            server.send(to, heartbeat.clone());
        }
    }

    /// The heartbeat that this leader would send now.
    pub(super) fn heartbeat(&self, server: &Server) -> Message {
        Message::Heartbeat(Heartbeat {
            term: server.hard_state.current_term,
            leader_commit: server.commit_index,
            read_seq: self.reads.round(),
            sent_at: server.now,
        })
    }

    pub(super) fn on_heartbeat_response(
        &mut self,
        server: &Server,
        from: NodeId,
        response: HeartbeatResponse,
    ) {
        self.heard_from(server, from, response.read_seq);
        // The lease relies on the peer's promise not to vote for another candidate. Only heartbeat responses extend the
        // lease, because only they say how long the promise lasts. A promise that starts in the future cannot come from
        // a correct peer, so it is ignored.
        let promised_at = response.promised_at(server.options.election_timeout);
        if let Some(progress) = self.progress.get_mut(from)
            && promised_at <= server.now
        {
            progress.promised_at = progress.promised_at.max(promised_at);
        }
        if let Some(progress) = self.progress.get_mut(from)
            && response.answers > Time::ZERO
        {
            progress.round_trip = Some(server.now.saturating_since(response.answers));
        }
        self.record_readiness(server, from, &response);
    }

    /// Records a response in the current term, which shows that the peer still follows this leader. `read_seq` is the
    /// value that the peer echoed.
    fn heard_from(&mut self, server: &Server, from: NodeId, read_seq: u64) {
        let Some(progress) = self.progress.get_mut(from) else { return };
        if !progress.is_active(server) {
            progress.end_snapshot_backoff(server.now);
        }
        (progress.heard_at, progress.has_responded) = (server.now, true);
        // A correct peer never echoes a `read_seq` that the leader has not sent yet. The leader ignores such a value.
        if read_seq <= self.reads.round() {
            progress.read_seq = progress.read_seq.max(read_seq);
        }
    }
}
