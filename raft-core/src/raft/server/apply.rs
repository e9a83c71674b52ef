//! Feeds committed entries to the state machine in order, exactly once, and with backpressure.
//!
//! Invariant (apply-durable): a node applies an entry only when the entry is committed, and also durable on
//! this node. The state machine therefore never reflects an entry that a crash could remove from the log.

#[cfg(feature = "testing")]
mod fingerprint;

use std::collections::VecDeque;

use crate::block::{Block, Blocks};
use crate::raft::effect::Effect;
use crate::raft::server::Server;
use crate::raft::server::fetch::Fetch;
use crate::storage::ReadFailure;
use crate::types::LogIndex;

/// Which entries the state machine has received, and which it has applied.
#[derive(Clone, Debug)]
pub(in crate::raft) struct Applying {
    /// The first entry that the state machine has not received yet.
    next: LogIndex,
    /// The last index and the size in bytes of each batch that the state machine has received and not applied yet.
    in_flight: VecDeque<(LogIndex, usize)>,
    bytes: usize,
    fetching: bool,
}

impl Applying {
    /// Starts with a state machine that has applied all entries through `applied`.
    pub(in crate::raft) const fn new(applied: LogIndex) -> Self {
        Self { next: applied.next(), in_flight: VecDeque::new(), bytes: 0, fetching: false }
    }

    /// The last entry that the state machine has received.
    pub(in crate::raft) const fn emitted(&self) -> LogIndex {
        self.next.prev()
    }

    pub(in crate::raft) fn mark_applied(&mut self, through: LogIndex) {
        while let Some((_, bytes)) = self.in_flight.pop_front_if(|(last, _)| *last <= through) {
            self.bytes -= bytes;
        }
    }
}

impl Server {
    /// Passes committed entries to the state machine. Pauses when the state machine's backlog of unapplied entries
    /// reaches [`Options::max_applying_bytes`](crate::Options::max_applying_bytes).
    pub(in crate::raft) fn emit_applies(&mut self) {
        if self.applying.next > self.commit_index {
            return;
        }
        // Enforces invariant `apply-durable`: entries up to `intact_through` are durable and not corrupt.
        let through = self.commit_index.min(self.intact_through());
        while self.applying.next <= through
            && self.applying.bytes < self.options.max_applying_bytes
            && !self.applying.fetching
        {
            let from = self.applying.next;
            match self.cache.get(from, through, self.options.max_message_bytes) {
                Some(blocks) => self.emit_apply(blocks),
                None => {
                    self.fetch(Fetch::Apply, from, through);
                    self.applying.fetching = true;
                }
            }
        }
    }

    /// Whether more entries are ready to be applied. False while the log store is still reading them.
    pub(in crate::raft) fn has_more_to_apply(&self) -> bool {
        self.applying.next <= self.commit_index.min(self.intact_through()) && !self.applying.fetching
    }

    fn emit_apply(&mut self, blocks: Blocks) {
        let Some(last) = blocks.last().map(Block::last_index) else { return };
        let bytes = blocks.iter().map(Block::encoded_bytes).sum();
        self.applying.next = last.next();
        self.applying.in_flight.push_back((last, bytes));
        self.applying.bytes += bytes;
        self.effects.push(Effect::Apply(blocks));
    }

    /// Handles entries that were read from the log for the state machine. Returns true if the read has found
    /// a corrupt entry, which the caller must report to the leader.
    pub(in crate::raft) fn on_apply_read(&mut self, result: Result<Vec<Block>, ReadFailure>) -> bool {
        self.applying.fetching = false;
        let from = self.applying.next;
        match result {
            Ok(blocks) => {
                if self.matches_log(&blocks, from) {
                    self.emit_apply(blocks.into());
                }
                false
            }
            Err(reason) => self.on_unreadable(from, reason),
        }
    }
}
