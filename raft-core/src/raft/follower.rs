//! A follower appends the entries of its leader, and acknowledges them when they are durable.
//! `[Raft Figure 2, AppendEntries RPC, receiver implementation]` Rule 1, which checks the term, is in
//! `raft/replication.rs`.
//!
//! Invariant (commit-what-matches): a follower commits only entries that are known to match the current
//! leader's log, even if the leader reports a higher commit index. The follower's other entries may come from
//! an earlier leader, and may still be replaced.
//! Invariant (truncate-on-conflict): a follower truncates its log only at an entry that conflicts with a
//! received entry (same index, different term). A delayed message whose entries are already in the log
//! removes nothing.
//! Invariant (no-append-without-snapshot): a follower that has lost its snapshot appends no entries until it
//! has stored the leader's snapshot. The node cannot campaign without a snapshot. If its log grew longer than
//! the logs of the other voters, it would also refuse to vote for them, which could block elections.

mod reads;

use crate::block::Block;
use crate::error::Halt;
use crate::raft::follower::reads::ForwardedReads;
use crate::raft::message::{AppendEntries, AppendEntriesResponse, AppendOutcome, HeartbeatResponse, Message};
use crate::raft::server::Server;
use crate::time::Time;
use crate::types::{EntryId, LogIndex, NodeId};

/// The state that only a follower has.
#[derive(Clone, Debug)]
pub(super) struct Follower {
    /// The leader of the current term, if this node has heard from it.
    pub(super) leader: Option<NodeId>,
    /// The index through which this node's log is known to match the log of the current leader.
    pub(super) matched: LogIndex,
    /// The highest commit index reported by the current leader. It can be ahead of the received entries, because
    /// heartbeats and entries are sent separately.
    pub(super) leader_commit: LogIndex,
    /// The match index in the last acknowledgement to the current leader.
    pub(super) acknowledged: LogIndex,
    /// The values that the next acknowledgement must echo to the leader. `None` if no acknowledgement is due.
    pub(super) pending_ack: Option<Echo>,
    /// Reads waiting for a read index from the leader.
    pub(super) forwarded: ForwardedReads,
}

/// The values that a follower copies from the leader's request into its response. The leader uses `read_seq` to confirm
/// its leadership for pending reads, and `sent_at` to extend its lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Echo {
    pub(super) read_seq: u64,
    pub(super) sent_at: Time,
}

impl Echo {
    /// An empty echo. A response that carries it confirms no reads and does not extend the leader's lease.
    pub(super) const NONE: Self = Self { read_seq: 0, sent_at: Time::ZERO };
}

impl Follower {
    pub(super) fn new(leader: Option<NodeId>) -> Self {
        Self {
            leader,
            matched: LogIndex::ZERO,
            leader_commit: LogIndex::ZERO,
            acknowledged: LogIndex::ZERO,
            pending_ack: None,
            forwarded: ForwardedReads::default(),
        }
    }

    /// Copies the state of the follower without the waiting reads.
    pub(super) fn without_reads(&self) -> Self {
        Self { forwarded: ForwardedReads::default(), ..*self }
    }

    /// Schedules an `AppendEntriesResponse` for the next `Raft::drain`, even if no request awaits a response.
    pub(super) fn schedule_ack(&mut self) {
        self.pending_ack.get_or_insert(Echo::NONE);
    }

    pub(super) fn on_append_entries(
        &mut self,
        server: &mut Server,
        from: NodeId,
        request: AppendEntries,
        echo: Echo,
    ) {
        // Enforces invariant `no-append-without-snapshot`: a node that has lost its snapshot ignores the
        // entries. Its response asks the leader for a snapshot.
        if server.lost_snapshot().is_some() {
            self.pending_ack = Some(echo);
            return;
        }
        let prev = request.prev_entry;
        // If this node has already compacted the entry `prev`, it treats `prev` as matching. Compacted
        // entries are committed, so the log of every later leader contains them. `[Raft §5.4]`
        let matches = prev.index < server.terms.base().index || server.terms.contains(prev);
        if !matches {
            // Receiver rule 2: "Reply false if log doesn't contain an entry at prevLogIndex whose term
            // matches prevLogTerm".
            if prev.index <= server.commit_index {
                return server.halt(server.conflict_error(from, prev));
            }
            let (prev_index, hint) = (prev.index, server.terms.last_not_after(prev));
            return server.respond_to_append(from, AppendOutcome::Conflict { prev_index, hint }, echo);
        }
        let last_sent = request.last_index();
        for block in request.blocks {
            if let Err(halt) = server.accept_block(from, block) {
                return server.halt(halt);
            }
        }
        self.matched = self.matched.max(last_sent);
        self.pending_ack = Some(echo);
        self.follow_leader_commit(server, request.leader_commit);
    }

    /// Receiver rule 5: "If leaderCommit > commitIndex, set commitIndex = min(leaderCommit, index of last new
    /// entry)".
    pub(super) fn follow_leader_commit(&mut self, server: &mut Server, leader_commit: LogIndex) {
        self.leader_commit = self.leader_commit.max(leader_commit);
        // Enforces invariant `commit-what-matches`: the logs are known to match only through `matched`.
        server.commit_index = server.commit_index.max(self.leader_commit.min(self.matched));
    }

    /// Acknowledges all committed entries. The log of the current leader contains these entries, so the logs
    /// match through the commit index. `[Raft §5.4, Leader Completeness]`
    pub(super) fn acknowledge_committed(&mut self, server: &Server) {
        self.matched = self.matched.max(server.commit_index);
        self.schedule_ack();
    }

    /// Acknowledges entries to the leader, if an acknowledgement is due.
    ///
    /// Invariant (ack-durable): a follower acknowledges entries only when they and the current term are durable.
    /// Acknowledgements are cumulative, so a single one after an fsync can cover several requests.
    pub(super) fn acknowledge(&mut self, server: &mut Server) {
        let (Some(leader), Some(echo)) = (self.leader, self.pending_ack) else { return };
        // Enforces invariant `ack-durable`: the current term must be durable.
        if !server.term_is_durable() {
            return;
        }
        if let Some(base) = server.lost_snapshot() {
            self.pending_ack = None;
            return server.respond_to_append(leader, AppendOutcome::SnapshotLost { base }, echo);
        }
        // Enforces invariant `ack-durable`: every entry up to `intact_through` is durable and free of corruption.
        let match_index = self.matched.min(server.intact_through());
        // The request is complete only when all matched entries and all repairs of corrupt entries are durable. Until
        // then, respond only if the match index has advanced. Any other response would tell the leader nothing new, or
        // would report corruption that is already being repaired.
        let is_complete = server.writes.durable_last() >= self.matched && !server.corruption.is_filling();
        if is_complete || match_index > self.acknowledged {
            self.acknowledged = match_index;
            if is_complete {
                self.pending_ack = None;
            }
            server.respond_to_append(leader, AppendOutcome::Matched { match_index }, echo);
        }
    }
}

impl Server {
    /// Receiver rules 3 and 4: removes a conflicting entry and all entries after it, then appends the new entries. If an
    /// entry is already in the log but corrupt, the leader's copy replaces it.
    fn accept_block(&mut self, from: NodeId, block: Block) -> Result<(), Halt> {
        let new_from = self.terms.first_mismatch(&block);
        self.fill_holes(&block, new_from)?;
        let Some(new_from) = new_from else { return Ok(()) };
        let new = block.into_tail(new_from);
        // Enforces invariant `truncate-on-conflict`: the log has an entry with another term at `new_from`.
        if new_from <= self.terms.last().index {
            if new_from <= self.commit_index {
                return Err(self.conflict_error(from, EntryId::new(new.runs()[0].term, new_from)));
            }
            self.truncate_log(new_from);
        }
        self.adopt_configurations(&new)?;
        self.append_to_log(new);
        Ok(())
    }

    fn truncate_log(&mut self, from: LogIndex) {
        self.terms.truncate(from);
        self.cache.truncate(from);
        self.sizes.truncate(from);
        self.writes.truncate(from);
        self.history.truncate(from);
        self.corruption.truncate(from);
    }

    /// Replaces corrupt log entries (*holes*) with their copies in `block`. `mismatch` is the index of the first entry
    /// in `block` that is not in the log.
    pub(super) fn fill_holes(&mut self, block: &Block, mismatch: Option<LogIndex>) -> Result<(), Halt> {
        let known_through = mismatch.map_or(block.last_index(), LogIndex::prev);
        if known_through < block.first_index() {
            return Ok(());
        }
        let known = block.slice(block.first_index(), known_through);
        for fill in self.corruption.fill(&known, self.writes.open_id()) {
            self.adopt_configurations(&fill)?;
            self.writes.fill(fill);
        }
        Ok(())
    }

    /// Tells the leader of an earlier term that a later term has begun.
    ///
    /// Invariant (told-when-durable): a node reports its term to a leader or a pre-candidate only when the
    /// term is durable. Otherwise a candidate whose disk hangs could depose a working leader with its higher
    /// term. That candidate cannot store its vote and so cannot win, which would leave the cluster without a
    /// leader.
    /// Invariant (echo-in-term): a response echoes `read_seq` and `sent_at` only to the leader of the current
    /// term. `read_seq` starts again at 1 in each term. Without this rule, a re-elected leader could mistake
    /// an echo from its earlier term for a confirmation of new reads.
    pub(super) fn refuse_earlier_term(&mut self, from: NodeId) {
        // Enforces invariant `told-when-durable`: the response reveals the current term, which must be durable first.
        if self.term_is_durable() {
            // Enforces invariant `echo-in-term`: echo nothing from the stale message.
            self.respond_to_heartbeat(from, Echo::NONE);
        }
    }

    pub(super) fn respond_to_heartbeat(&mut self, to: NodeId, echo: Echo) {
        let (request_sent_at, Echo { read_seq, sent_at }) = (echo.sent_at, self.echo_with_promise(echo));
        let sent_at = HeartbeatResponse::encode_promise(sent_at, self.options.election_timeout);
        let (term, clock, can_lead) = (self.hard_state.current_term, self.now, self.can_take_over());
        let (disk_is_full, votes_from) = (self.disk_is_full, self.vote_floor());
        let response = HeartbeatResponse {
            term,
            read_seq,
            sent_at,
            answers: request_sent_at,
            clock,
            can_lead,
            disk_is_full,
            votes_from,
        };
        self.send(to, Message::HeartbeatResponse(response));
    }

    fn respond_to_append(&mut self, to: NodeId, outcome: AppendOutcome, echo: Echo) {
        let Echo { read_seq, sent_at } = self.echo_with_promise(echo);
        let (term, hole) = (self.hard_state.current_term, self.first_hole());
        let response = AppendEntriesResponse { term, outcome, hole, read_seq, sent_at };
        self.send(to, Message::AppendEntriesResponse(response));
    }

    /// Returns the `read_seq` and `sent_at` to echo to the leader. An echoed `sent_at` is a *promise* to vote
    /// for no other candidate for one election timeout. A node that cannot promise this echoes a zero time
    /// instead. `[Ongaro §6.4.1]`
    ///
    /// Invariant (promise-kept): a node makes the promise only if it can keep it even when the node or the
    /// leader crashes. There are two conditions. First, the node's term must be durable. Otherwise the node
    /// could return to an earlier term after a crash, and campaign because of a delayed `TimeoutNow` of that
    /// term. Second, leases must be enabled on the node. Otherwise the node campaigns as soon as the leader's
    /// process seems to have ended.
    fn echo_with_promise(&self, echo: Echo) -> Echo {
        // Enforces invariant `promise-kept`: the node echoes `sent_at` only if its term is durable and leases
        // are enabled.
        let can_promise = self.term_is_durable() && self.options.lease.is_some();
        if can_promise { echo } else { Echo { sent_at: Time::ZERO, ..echo } }
    }
}
