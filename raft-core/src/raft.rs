//! `Raft` implements the protocol for one node: it takes inputs and the time, and returns effects. `Raft` is
//! deterministic, and uses no I/O, no clock and no threads.
//!
//! [`Raft`] consists of a [`Server`] and a [`Role`]. `Server` holds the state that all roles share. `Role`
//! holds the state of the current role, such as `Leader` or `Follower`. The rules of a role are methods of
//! that role's type, so the compiler prevents a follower from running the code of a leader.
//!
//! The modules form layers. `log` is the lowest, followed by `server` and the roles `follower`, `candidate`
//! and `leader`. Above these, `election`, `replication`, `repair`, `reads` and `snapshots` pass each input
//! to the current role, and change the role.

mod candidate;
pub(crate) mod effect;
mod election;
#[cfg(feature = "testing")]
mod fingerprint;
mod follower;
mod indexes;
pub(crate) mod input;
mod leader;
pub(crate) mod log;
pub mod message;
mod reads;
mod repair;
mod replication;
mod role;
mod server;
mod snapshots;
mod start;
mod status;

use std::sync::Arc;

pub use role::RoleName;
pub use server::transfers::{AutomaticTransfer, TransferCause};
pub use status::{PeerStatus, Status};

use crate::block::BlockBuilder;
use crate::error::{ProposeError, TransferError};
use crate::membership::configuration::{Configuration, MembershipChange};
use crate::raft::effect::Effect;
use crate::raft::input::Input;
use crate::raft::message::Message;
use crate::snapshot::SnapshotMeta;
use crate::time::Time;
use crate::types::{ClusterId, EntryId, HardState, LogIndex, NodeId, Term, WriteId};
use indexes::Indexes;
use role::Role;
use server::Server;

/// Above this size, the cache evicts durable entries that the state machine has received. A leader also waits until all
/// peers have stored them. A follower does not, so if it is elected, it may have to read them back from its log.
const IDLE_CACHE_BYTES: usize = 2 << 20;

/// The consensus state of one node, and the rules that change it.
///
/// * [`step`](Self::step) processes one [`Input`].
/// * [`propose`](Self::propose), [`change_members`](Self::change_members), [`initialize`](Self::initialize)
///   and [`transfer_leadership`](Self::transfer_leadership) are requests that the node can refuse.
/// * [`drain`](Self::drain) ends a batch of inputs and requests, and returns its [`Effect`]s.
/// * [`next_deadline`](Self::next_deadline) is the latest time for the next [`Input::Tick`].
/// * All other methods only read the state.
///
/// The caller reads `now` from one monotonic clock. If `now` is earlier than in the previous call, the node
/// uses the previous time instead.
#[derive(Clone, Debug)]
pub struct Raft {
    server: Server,
    role: Role,
}

impl Raft {
    /// Processes one input. Does nothing if the node has halted.
    // Most callers pass a known variant, so inlining removes the dispatch and a copy of the input.
    #[inline(always)]
    pub fn step(&mut self, now: Time, input: Input) {
        if !self.advance_to(now) {
            return;
        }
        let before = Indexes::from_server(&self.server);
        match input {
            Input::Tick => self.on_tick(),
            Input::Message { from, message } => self.on_message(from, message),
            Input::Read { ticket, proof } => self.read(ticket, proof),
            Input::Greeted(cluster_id) => self.adopt_cluster_id(cluster_id),
            Input::Durable(id) => self.on_durable(id),
            Input::DiskFull(is_full) => self.on_disk_full(is_full),
            Input::LogRead { id, answer } => self.on_log_read(id, answer),
            Input::Applied(index) => self.server.applying.mark_applied(index),
            Input::Unreachable(peer) => {
                if let Role::Leader(leader) = &mut self.role {
                    leader.on_connection_failure(&self.server, peer);
                    leader.on_unreachable(&self.server, peer);
                }
            }
            Input::Gone(peer) => self.on_peer_gone(peer),
            Input::SnapshotCreated(meta) => self.on_snapshot_created(meta),
            Input::SnapshotOutdated(is_outdated) => self.server.snapshot_is_outdated = is_outdated,
            Input::SnapshotOffered { from, transfer, offer } => {
                if self.is_plausible_term(offer.term) && offer.info.meta.is_valid(offer.term) {
                    self.on_snapshot_offered(from, transfer, offer);
                } else {
                    self.server.effects.push(Effect::RefuseSnapshot { transfer });
                }
            }
            Input::SnapshotReceived { offer, complete } => {
                self.server.on_snapshot_received(offer, complete);
            }
            Input::SnapshotPublished(info) => self.on_snapshot_published(info),
            Input::SnapshotSent { to, complete } => {
                if let Role::Leader(leader) = &mut self.role {
                    leader.on_snapshot_sent(&self.server, to, complete);
                }
            }
        }
        Indexes::from_server(&self.server).assert_valid_after(before);
    }

    /// Handles a message that the transport refused to queue. Unlike [`Input::Unreachable`], this does not count as a
    /// connection failure, because a slow link can also fill the queue.
    pub(crate) fn on_send_refused(&mut self, now: Time, peer: NodeId) {
        if let (true, Role::Leader(leader)) = (self.advance_to(now), &mut self.role) {
            leader.on_unreachable(&self.server, peer);
        }
    }

    /// Sets the current time. Returns false if the node has halted.
    fn advance_to(&mut self, now: Time) -> bool {
        self.server.now = self.server.now.max(now);
        !self.server.halted
    }

    /// Appends commands to the leader's log without waiting for them to commit. Returns the id of the first entry. The
    /// rest follow at consecutive indexes in the same term.
    ///
    /// # Errors
    /// [`ProposeError`]: nothing was appended.
    pub fn propose(&mut self, now: Time, entries: BlockBuilder) -> Result<EntryId, ProposeError> {
        if entries.is_empty() {
            return Err(ProposeError::Empty);
        }
        if !entries.holds_only_commands() {
            return Err(ProposeError::NotCommands);
        }
        match (self.advance_to(now), &mut self.role) {
            (true, Role::Leader(leader)) => leader.propose(&mut self.server, entries),
            _ => Err(ProposeError::NotLeader { leader: self.leader_id() }),
        }
    }

    /// Starts a membership change: appends a configuration to the leader's log, and returns the id of its
    /// entry. If this configuration is joint, the leader automatically appends the final configuration after
    /// the joint one is committed.
    ///
    /// # Errors
    /// [`ProposeError`]: nothing was appended.
    pub fn change_members(
        &mut self,
        now: Time,
        change: impl Into<MembershipChange>,
    ) -> Result<EntryId, ProposeError> {
        match (self.advance_to(now), &mut self.role) {
            (true, Role::Leader(leader)) => leader.change_members(&mut self.server, change.into()),
            _ => Err(ProposeError::NotLeader { leader: self.leader_id() }),
        }
    }

    /// Starts a transfer of leadership to `to`, and returns the successor. If `to` is `None`, the leader
    /// chooses the voter with the highest match index among those that can win an election. It avoids
    /// voters with a full or slow disk. Leadership changes when the successor wins its election. If the
    /// successor does not win within an election timeout, the leader gives up the transfer and continues to
    /// lead.
    ///
    /// # Errors
    /// [`TransferError`]: no transfer was started.
    pub fn transfer_leadership(&mut self, now: Time, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        match (self.advance_to(now), &mut self.role) {
            (true, Role::Leader(leader)) => leader.begin_transfer(&mut self.server, to),
            _ => Err(TransferError::NotLeader { leader: self.leader_id() }),
        }
    }

    /// Ends the current *batch*, which consists of all inputs and requests since the previous call, and appends their
    /// effects to `effects` in order. All entries of a batch go to the disk in one write.
    pub fn drain(&mut self, effects: &mut Vec<Effect>) {
        if !self.server.halted {
            let before = Indexes::from_server(&self.server);
            self.finish_batch();
            Indexes::from_server(&self.server).assert_valid_after(before);
        }
        if effects.is_empty() {
            std::mem::swap(effects, &mut self.server.effects);
        } else {
            effects.append(&mut self.server.effects);
        }
    }

    fn finish_batch(&mut self) {
        let Self { server, role } = self;
        if let Role::Leader(leader) = role {
            leader.advance_commit(server);
            leader.advance_configuration(server);
            leader.renew_snapshot(server);
        }
        let last = server.terms.last().index;
        if let Some(write) = server.writes.take(last, server.now) {
            server.effects.push(Effect::Write(write));
        }
        match role {
            Role::Leader(leader) => leader.finish_batch(server),
            Role::Follower(follower) => {
                follower.acknowledge(server);
                follower.forward_reads(server);
            }
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
        server.emit_applies();
        self.evict_cache();
    }

    fn evict_cache(&mut self) {
        let Server { cache, options, writes, applying, .. } = &mut self.server;
        let (durable, mut unneeded) = (writes.durable_last(), applying.emitted());
        if let Role::Leader(leader) = &self.role {
            unneeded = leader.progress.iter().map(|(_, peer)| peer.match_index).fold(unneeded, LogIndex::min);
        }
        cache.evict(options.cache_bytes, durable);
        cache.evict(IDLE_CACHE_BYTES, durable.min(unneeded));
    }

    /// The latest time for the next [`Input::Tick`]. The caller can also send a tick earlier.
    #[must_use]
    pub fn next_deadline(&self) -> Time {
        let campaign_at = self.server.election_timer.expires_at();
        match &self.role {
            Role::Leader(leader) => leader.next_deadline(self.server.now),
            Role::Follower(follower) => {
                let read_deadline =
                    follower.forwarded.oldest_sent_at().map(|at| at + self.server.options.election_timeout);
                read_deadline.map_or(campaign_at, |at| at.min(campaign_at))
            }
            Role::PreCandidate(_) | Role::Candidate(_) => {
                self.role.campaign().map_or(campaign_at, |campaign| campaign_at.min(campaign.retry_at()))
            }
        }
    }

    fn on_tick(&mut self) {
        match &mut self.role {
            Role::Leader(leader) => {
                if !leader.tick(&mut self.server) {
                    self.become_follower(self.server.hard_state.current_term, None);
                    // The leader has lost its quorum. A partition can last for hours, so the node does not
                    // wait to learn whether its pending proposals commit. Their outcomes become `Unknown` at
                    // once.
                    self.server.outcomes_expire_at = Some(self.server.now);
                }
                return;
            }
            Role::Follower(follower) => follower.expire_reads(&mut self.server),
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
        let Server { now, options, election_timer, .. } = &mut self.server;
        if election_timer.poll_expired(*now, options.heartbeat_interval) {
            self.on_election_timeout();
        }
        if let Some(campaign) = self.role.campaign_mut() {
            campaign.tick(&mut self.server);
        }
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        let term = message.term();
        // Ignore the message if this node has no cluster yet, is itself the sender, or finds the term implausible.
        if self.server.hard_state.cluster_id.is_none()
            || from == self.server.id
            || !self.is_plausible_term(term)
        {
            return;
        }
        match message {
            Message::RequestVote(request) => {
                self.on_request_vote(from, request);
                self.server.request_repair_from_non_member(from);
            }
            Message::RequestVoteResponse(response) => self.on_request_vote_response(from, response),
            Message::AppendEntries(request) => self.on_append_entries(from, request),
            Message::Heartbeat(heartbeat) => self.on_heartbeat(from, heartbeat),
            Message::Committed(message) => self.on_committed(from, message),
            Message::TimeoutNow(order) => self.on_timeout_now(from, order),
            Message::Repair(request) => self.server.on_repair(from, request),
            Message::RepairResponse(response) => self.on_repair_response(response),
            Message::AppendEntriesResponse(_)
            | Message::HeartbeatResponse(_)
            | Message::ReadIndex(_)
            | Message::ReadIndexResponse(_) => {
                // `[Raft §5.1]`: "if one server's current term is smaller than the other's, then it updates
                // its current term to the larger value".
                if term > self.server.hard_state.current_term {
                    self.become_follower(term, None);
                }
                self.on_response(from, message);
            }
        }
    }

    /// Handles a response, or a follower's request for a read index. Ignores responses of earlier terms,
    /// because their log indexes and sequence numbers have no meaning in the current term.
    fn on_response(&mut self, from: NodeId, message: Message) {
        let Self { server, role } = self;
        let is_current = message.term() == server.hard_state.current_term;
        match (message, role) {
            (Message::ReadIndex(request), _) => self.on_read_index(from, request),
            (Message::AppendEntriesResponse(response), Role::Leader(leader)) if is_current => {
                leader.on_append_entries_response(server, from, response);
            }
            (Message::HeartbeatResponse(response), Role::Leader(leader)) if is_current => {
                leader.on_heartbeat_response(server, from, response);
            }
            (Message::ReadIndexResponse(response), Role::Follower(follower)) if is_current => {
                follower.on_read_index_response(server, from, response);
            }
            _ => {}
        }
    }

    /// Whether `term` is plausible, see [`Term::LIMIT`] and [`Term::MAX_LEAP`]. The node ignores a message
    /// with an implausibly high term, because the message is corrupt or its sender is faulty.
    fn is_plausible_term(&self, term: Term) -> bool {
        let current = self.server.hard_state.current_term;
        let is_new_node = current == Term(0);
        term < Term::LIMIT && (is_new_node || term.0.saturating_sub(current.0) <= Term::MAX_LEAP)
    }

    fn adopt_cluster_id(&mut self, cluster_id: ClusterId) {
        let hard_state = self.server.hard_state;
        if hard_state.cluster_id.is_none() {
            self.server.set_hard_state(HardState { cluster_id: Some(cluster_id), ..hard_state });
        }
    }

    fn on_durable(&mut self, id: WriteId) {
        let server = &mut self.server;
        let awaits_own_vote = matches!(self.role, Role::Candidate(_)) && !server.vote_is_durable();
        if !server.writes.complete(id, server.now) {
            return;
        }
        if awaits_own_vote && server.vote_is_durable() {
            server.await_votes();
        }
        if server.corruption.complete_fills(|id| server.writes.is_durable(id)) {
            self.report_hole();
        }
        let server = &mut self.server;
        let current_term = server.hard_state.current_term;
        while let Some((to, message)) = server.held.release(current_term, |id| server.writes.is_durable(id)) {
            server.send(to, message);
        }
        self.count_own_vote();
        self.server.publish_when_durable();
    }

    /// The id of this node.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.server.id
    }

    /// The term, vote and cluster id in memory, which may not be durable yet.
    #[must_use]
    pub const fn hard_state(&self) -> HardState {
        self.server.hard_state
    }

    /// The highest index that is known to be committed.
    #[must_use]
    pub const fn commit_index(&self) -> LogIndex {
        self.server.commit_index
    }

    /// The last entry of the log in memory, which may not be durable yet.
    #[must_use]
    pub fn last_entry(&self) -> EntryId {
        self.server.terms.last()
    }

    /// The term of the entry at `index`. `None` if the log does not contain this entry.
    #[must_use]
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.server.terms.term_at(index)
    }

    /// The configuration in effect: the newest one in the log, committed or not. `[Raft §6]`
    #[must_use]
    pub fn configuration(&self) -> Option<&Arc<Configuration>> {
        self.server.configuration()
    }

    /// The log index of the current configuration, or 0 if there is none. The configuration is committed once the commit
    /// index reaches this index.
    #[must_use]
    pub fn configuration_index(&self) -> LogIndex {
        self.server.history.latest_index()
    }

    /// The configuration that lists all nodes to which the transport must connect. A member that is being
    /// removed stays in the result until its removal is committed.
    #[must_use]
    pub fn configuration_to_reach(&self) -> Option<&Arc<Configuration>> {
        self.server.history.replication_targets(self.server.commit_index)
    }

    /// Returns the metadata for a snapshot whose last entry is `applied`. That entry must not be before the
    /// last entry of the newest snapshot.
    #[must_use]
    pub fn snapshot_meta(&self, applied: EntryId) -> SnapshotMeta {
        let (configuration_index, configuration) = self.server.history.at(applied.index);
        SnapshotMeta { last: applied, configuration_index, configuration }
    }

    /// The newest snapshot that the snapshot store has published (made durable and available).
    #[must_use]
    pub const fn snapshot(&self) -> &SnapshotMeta {
        &self.server.snapshot
    }

    /// The value of the last [`Input::SnapshotOutdated`].
    pub(crate) const fn snapshot_is_outdated(&self) -> bool {
        self.server.snapshot_is_outdated
    }

    /// The first entry that is corrupt, or that the node may have stored and then lost.
    pub(crate) fn first_hole(&self) -> Option<LogIndex> {
        self.server.first_hole()
    }

    /// Whether more entries are ready to be applied. False while the log store is still reading them.
    pub(crate) fn has_more_to_apply(&self) -> bool {
        self.server.has_more_to_apply()
    }

    /// Returns what would survive a power failure: the hard state on the disk, and the index through which
    /// the log on the disk equals the log in memory.
    #[must_use]
    pub const fn durable(&self) -> (HardState, LogIndex) {
        (self.server.writes.durable_hard_state(), self.server.writes.durable_last())
    }

    /// Whether the node has halted, see [`Effect::Halt`]. A halted node ignores all inputs.
    #[must_use]
    pub const fn is_halted(&self) -> bool {
        self.server.halted
    }
}
