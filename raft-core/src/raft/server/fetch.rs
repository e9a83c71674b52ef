//! Reads entries from this node's log when the cache no longer contains them.
//!
//! Reads are asynchronous, so a new leader can replace entries while they are being read. The node therefore
//! uses the result of a read only if each returned entry is still in the log, with the same term.

use crate::block::Block;
use crate::error::{Halt, ReadFailureText};
use crate::membership::configuration::Member;
use crate::raft::effect::Effect;
use crate::raft::server::Server;
use crate::storage::{ReadFailure, ReadRequest};
use crate::types::{LogIndex, NodeId};

/// The purpose of a read from the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum Fetch {
    /// The entries are read for this node's state machine.
    Apply,
    /// The entries are read so that the leader can send them to this peer.
    Peer(NodeId),
    /// The entries are read to answer this peer's `Repair` request for this index.
    Repair(NodeId, LogIndex),
}

impl Server {
    /// Starts to read the entries `from..=through`, and returns the id of the read. The read stops early at
    /// the size limit, or before an entry that is corrupt or not durable.
    pub(in crate::raft) fn fetch(&mut self, purpose: Fetch, from: LogIndex, through: LogIndex) -> u64 {
        let id = self.next_fetch;
        self.next_fetch += 1;
        self.fetches.insert(id, purpose);
        let through = through.min(self.last_readable(from));
        let max_bytes = self.options.max_message_bytes;
        self.effects.push(Effect::Read(ReadRequest { id, from, through, max_bytes }));
        id
    }

    pub(in crate::raft) fn forget_peer_fetches(&mut self) {
        self.fetches.retain(|_, fetch| !matches!(fetch, Fetch::Peer(_)));
    }

    /// The last entry that a read starting at `from` can return. Reads stop before a corrupt entry.
    pub(in crate::raft) fn last_readable(&self, from: LogIndex) -> LogIndex {
        let durable = self.writes.durable_last();
        self.corruption.next_hole(from).map_or(durable, |hole| durable.min(hole.prev()))
    }

    /// Whether `blocks` are contiguous entries of this log that start at `from`.
    pub(in crate::raft) fn matches_log(&self, blocks: &[Block], from: LogIndex) -> bool {
        let mut next = from;
        for block in blocks {
            if block.first_index() != next || !self.terms.matches(block) {
                return false;
            }
            next = block.last_index().next();
        }
        next > from
    }

    /// Handles a failed read of the log. If an entry is corrupt, the node records this, so that it can get an
    /// intact copy from another member. The node halts if there is no other member, or if the log store has
    /// compacted the entry. Returns true if the caller must report the corruption to the leader.
    pub(in crate::raft) fn on_unreadable(&mut self, from: LogIndex, reason: ReadFailure) -> bool {
        let is_other = |member: &Member| member.id != self.id;
        let has_others = self.configuration().is_some_and(|members| members.members().iter().any(is_other));
        match reason {
            // The log has removed the entry since the read began, so the node does not need it.
            ReadFailure::Damaged { index, .. } if index <= self.terms.base().index => false,
            ReadFailure::Damaged { index, reason } if has_others => {
                self.corruption.add_hole(index);
                self.fall_back_on_snapshot(index);
                self.effects.push(Effect::LogDamaged { index, reason });
                true
            }
            reason => {
                self.halt(Halt::LogUnreadable { from, reason: ReadFailureText(reason) });
                false
            }
        }
    }
}
