//! Log replication: the leader sends its entries, and the followers append them. `[Raft §5.3]`
//!
//! This module checks the term of a leader's message, and makes the node a follower of that leader.
//! `follower.rs` contains the rules of the receiver, and `leader/replication.rs` those of the sender.
//! The module also passes entries that were read from the disk to the leader or the state machine.

use crate::block::Block;
use crate::raft::Raft;
use crate::raft::follower::{Echo, Follower};
use crate::raft::message::{AppendEntries, Committed, Heartbeat};
use crate::raft::role::Role;
use crate::raft::server::Server;
use crate::raft::server::fetch::Fetch;
use crate::storage::ReadFailure;
use crate::types::{NodeId, Term};

impl Raft {
    pub(super) fn on_append_entries(&mut self, from: NodeId, request: AppendEntries) {
        let echo = Echo { read_seq: request.read_seq, sent_at: request.sent_at };
        if request.term < self.server.hard_state.current_term {
            // Receiver rule 1: "Reply false if term < currentTerm". The reply is a `HeartbeatResponse`, which
            // says nothing about the log. If the sender has since been re-elected in the current term, it
            // would mistake an `AppendEntriesResponse` for the reply to one of its new requests.
            self.server.refuse_earlier_term(from);
        } else if request.is_well_formed()
            && let Some((server, follower)) = self.follow(from, request.term)
        {
            follower.on_append_entries(server, from, request, echo);
        }
    }

    pub(super) fn on_heartbeat(&mut self, from: NodeId, heartbeat: Heartbeat) {
        let Heartbeat { term, leader_commit, read_seq, sent_at } = heartbeat;
        let echo = Echo { read_seq, sent_at };
        if term < self.server.hard_state.current_term {
            self.server.refuse_earlier_term(from);
        } else if let Some((server, follower)) = self.follow(from, term) {
            follower.follow_leader_commit(server, leader_commit);
            // Also send an `AppendEntriesResponse` if `matched` is behind the leader's commit index, as it is after a
            // restart resets it to 0. The leader then rechecks how far the logs match. A node with a corrupt log sends
            // one too, in case its previous report of the corruption was lost.
            if follower.matched < leader_commit || server.first_hole().is_some() {
                follower.schedule_ack();
            }
            server.respond_to_heartbeat(from, echo);
        }
    }

    /// A follower reports a full disk to its leader immediately. Otherwise, writes before the next heartbeat could use up
    /// the space needed for the next snapshot.
    pub(super) fn on_disk_full(&mut self, is_full: bool) {
        let was_full = std::mem::replace(&mut self.server.disk_is_full, is_full);
        if !is_full {
            return;
        }
        self.server.compact(None);
        if !was_full
            && let Role::Follower(follower) = &self.role
            && let Some(leader) = follower.leader
        {
            self.server.respond_to_heartbeat(leader, Echo::NONE);
        }
    }

    pub(super) fn on_committed(&mut self, from: NodeId, message: Committed) {
        if message.term < self.server.hard_state.current_term {
            self.server.refuse_earlier_term(from);
        } else if let Some((server, follower)) = self.follow(from, message.term) {
            follower.follow_leader_commit(server, message.leader_commit);
        }
    }

    /// Makes this node a follower of `from`, which leads `term`. `term` must not be earlier than the current
    /// term. Returns `None` if this node leads the term itself, or already follows another leader in that
    /// term.
    pub(super) fn follow(&mut self, from: NodeId, term: Term) -> Option<(&mut Server, &mut Follower)> {
        let is_current = term == self.server.hard_state.current_term;
        // Enforces invariant `leader-append-only`: a leader accepts no entries from another node in its own
        // term.
        if is_current && self.leader_id().is_some_and(|leader| leader != from) {
            return None;
        }
        self.become_follower(term, Some(from));
        let Self { server, role: Role::Follower(follower) } = self else { return None };
        server.leader_contact = Some(server.now);
        if server.options.lease.is_some() {
            server.refuses_votes_until = server.now + server.options.election_timeout;
        }
        server.await_next_heartbeat();
        Some((server, follower))
    }

    /// Reports to the leader that this node has found or repaired corrupt log entries. The report is a field
    /// of `AppendEntriesResponse`, so the node sends that response even without new entries to acknowledge.
    pub(super) fn report_hole(&mut self) {
        if let Role::Follower(follower) = &mut self.role {
            follower.schedule_ack();
        }
    }

    pub(super) fn on_log_read(&mut self, id: u64, result: Result<Vec<Block>, ReadFailure>) {
        match (self.server.fetches.remove(&id), &mut self.role) {
            (Some(Fetch::Apply), _) => {
                let found_hole = self.server.on_apply_read(result);
                if found_hole {
                    self.report_hole();
                }
            }
            (Some(Fetch::Peer(peer)), Role::Leader(leader)) => {
                leader.on_fetched(&mut self.server, id, peer, result);
            }
            (Some(Fetch::Repair(peer, from)), _) => self.server.on_repair_read(peer, from, result),
            _ => {}
        }
    }
}
