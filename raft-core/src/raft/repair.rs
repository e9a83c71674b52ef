//! Repairs corrupt entries while the cluster has no leader.
//!
//! Normally the leader resends corrupt entries. However, a node with a corrupt entry neither campaigns nor votes for a
//! node with a shorter log, so if all the longest logs are corrupt, no leader can be elected. To break this deadlock, a
//! node with no known leader asks the other members for their copies.
//!
//! Invariant (same-entry): a copy replaces only an entry with the same index and term. Such entries are equal in all
//! logs, whether they are committed or not. `[Raft §5.3, Log Matching]` So a repair does not change the meaning of a
//! log, and the roles and current terms of the two nodes do not matter.

use crate::block::Block;
use crate::raft::Raft;
use crate::raft::message::{Message, Repair, RepairResponse};
use crate::raft::server::Server;
use crate::raft::server::fetch::Fetch;
use crate::storage::ReadFailure;
use crate::types::{EntryId, LogIndex, NodeId};

impl Raft {
    pub(super) fn on_repair_response(&mut self, response: RepairResponse) {
        let Some(wanted) = self.server.next_to_repair().filter(|_| self.leader_id().is_none()) else {
            return;
        };
        let server = &mut self.server;
        for block in &response.blocks {
            // Enforces invariant `same-entry`: the sender's log can differ after the requested entry, so only the
            // entries before the first mismatch are used.
            let mismatch = server.terms.first_mismatch(block);
            if let Err(halt) = server.fill_holes(block, mismatch) {
                return server.halt(halt);
            }
        }
        // Several members respond to each request. Only the first response triggers the next request.
        if server.next_to_repair() != Some(wanted) {
            server.request_repair();
        }
    }
}

impl Server {
    /// Asks all other members for the first corrupt entry, if there is one.
    pub(super) fn request_repair(&mut self) {
        let (Some(entry), Some(members)) = (self.next_to_repair(), self.configuration().cloned()) else {
            return;
        };
        let (local_id, request) = (self.id, Repair { term: self.hard_state.current_term, entry });
        for member in members.members().iter().filter(|member| member.id != local_id) {
            self.send(member.id, Message::Repair(request));
        }
    }

    /// Requests a repair from `candidate` if it is not a known member. It may still be a member, because the corrupt
    /// entry may be the configuration that added it.
    pub(super) fn request_repair_from_non_member(&mut self, candidate: NodeId) {
        let is_non_member = self.configuration().is_none_or(|members| members.member(candidate).is_none());
        if let Some(entry) = self.next_to_repair().filter(|_| is_non_member) {
            self.send(candidate, Message::Repair(Repair { term: self.hard_state.current_term, entry }));
        }
    }

    /// The first corrupt entry with no repair pending. `None` if this node has lost its snapshot, because it then needs
    /// a new snapshot rather than entries.
    fn next_to_repair(&self) -> Option<EntryId> {
        let index =
            self.corruption.next_unfilled_hole(LogIndex::ZERO).filter(|_| self.lost_snapshot().is_none())?;
        Some(EntryId::new(self.terms.term_at(index)?, index))
    }

    /// Starts to read the requested entry, if this node has an intact copy. At most one read runs for each peer.
    pub(super) fn on_repair(&mut self, from: NodeId, Repair { entry, .. }: Repair) {
        let is_reading =
            self.fetches.values().any(|fetch| matches!(fetch, Fetch::Repair(peer, _) if *peer == from));
        if self.can_read(entry.index) && self.terms.contains(entry) && !is_reading {
            self.fetch(Fetch::Repair(from, entry.index), entry.index, self.terms.last().index);
        }
    }

    /// Sends the entries read for `peer`. Corruption found by this read is not recorded, because a leader may have
    /// replaced the entry in the meantime.
    pub(super) fn on_repair_read(
        &mut self,
        peer: NodeId,
        from: LogIndex,
        result: Result<Vec<Block>, ReadFailure>,
    ) {
        match result {
            Ok(blocks) => {
                let response = RepairResponse { term: self.hard_state.current_term, blocks: blocks.into() };
                self.send(peer, Message::RepairResponse(response));
            }
            Err(ReadFailure::Damaged { index, .. }) if from < index && self.can_read(from) => {
                self.fetch(Fetch::Repair(peer, from), from, index.prev());
            }
            Err(_) => {}
        }
    }

    fn can_read(&self, index: LogIndex) -> bool {
        self.terms.base().index < index && index <= self.last_readable(index)
    }
}
