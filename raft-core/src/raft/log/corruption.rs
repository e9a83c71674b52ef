//! Records which log entries this node has lost: those that are corrupt on the disk, or missing at the end of
//! the log. The node may have acknowledged these entries, so a leader may have relied on this node's copies
//! to commit them.
//!
//! A *hole* is a corrupt entry. A *fill* is a write that replaces corrupt entries with intact copies from a
//! peer. The *floor* is the last entry that the node may ever have acknowledged.
//!
//! Invariant (no-ack-over-hole): a node that has lost entries acknowledges and applies only the entries
//! before the first lost one. Until the log is complete again, the node does not campaign, even in a
//! leadership transfer. The node votes only for candidates whose last entry is at least as up-to-date as the
//! floor. If the node does not know the floor, it never votes.

#[cfg(feature = "testing")]
mod fingerprint;

use std::collections::{BTreeSet, VecDeque};

use crate::block::Block;
use crate::storage::VoteFloor;
use crate::types::{EntryId, LogIndex, WriteId};

/// The lost entries of a log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Corruption {
    /// The corrupt entries. Their index and term are still known.
    holes: BTreeSet<LogIndex>,
    floor: VoteFloor,
    /// The repairs (fills) that are not durable yet. Each element contains the id of the write, and the first
    /// and the last index that the write repairs.
    filling: VecDeque<(WriteId, LogIndex, LogIndex)>,
}

impl Corruption {
    pub(crate) fn new(holes: impl IntoIterator<Item = LogIndex>, floor: VoteFloor) -> Self {
        Self { holes: holes.into_iter().collect(), floor, filling: VecDeque::new() }
    }

    /// The first lost entry: the first corrupt one, or the first one that is missing at the end of the log.
    /// `last` is the last entry of the log. If the node does not know where its log once ended
    /// (`VoteFloor::Unknown`), it assumes that entries are missing after `last`.
    pub(crate) fn first_hole(&self, last: EntryId) -> Option<LogIndex> {
        let missing = self.vote_floor(last) != Some(last);
        self.holes.first().copied().or_else(|| missing.then(|| last.index.next()))
    }

    /// Whether the log, which ends at `last`, has lost no entries.
    pub(crate) fn is_intact(&self, last: EntryId) -> bool {
        self.holes.is_empty() && self.vote_floor(last) == Some(last)
    }

    /// The last entry that this node may have acknowledged: normally `last` (the end of the log), but possibly a later
    /// entry if the tail was lost. The node votes only for candidates that are at least this up-to-date. Returns `None`
    /// if the node does not know what it lost, and so must never vote again.
    pub(crate) fn vote_floor(&self, last: EntryId) -> Option<EntryId> {
        match self.floor {
            VoteFloor::LastEntry => Some(last),
            VoteFloor::Entry(floor) => Some(last.max(floor)),
            VoteFloor::Unknown => None,
        }
    }

    /// The first corrupt entry at or after `from`.
    pub(crate) fn next_hole(&self, from: LogIndex) -> Option<LogIndex> {
        self.holes.range(from..).next().copied()
    }

    /// The last corrupt entry at or before `index`.
    pub(crate) fn last_hole_through(&self, index: LogIndex) -> Option<LogIndex> {
        self.holes.range(..=index).next_back().copied()
    }

    pub(crate) fn add_hole(&mut self, index: LogIndex) {
        self.holes.insert(index);
    }

    /// Returns the parts of a peer's `block` that replace corrupt entries. The caller must add them to
    /// the write `id`. Each entry of `block` must already be in the log, intact or corrupt.
    pub(crate) fn fill(&mut self, block: &Block, id: WriteId) -> Vec<Block> {
        let mut fills = Vec::new();
        let mut from = block.first_index();
        while let Some(first) = self.next_unfilled_hole(from).filter(|hole| *hole <= block.last_index()) {
            let unfilled =
                self.holes.range(first..=block.last_index()).filter(|hole| !self.is_being_filled(**hole));
            // One fill covers the run of consecutive holes that starts at `first`.
            let adjacent = unfilled.zip(first.0..);
            let last = adjacent.take_while(|(hole, index)| hole.0 == *index).last();
            let last = last.map_or(first, |(hole, _)| *hole);
            fills.push(block.slice(first, last));
            self.filling.push_back((id, first, last));
            from = last.next();
        }
        fills
    }

    /// The first corrupt entry at or after `from` that no pending write replaces.
    pub(crate) fn next_unfilled_hole(&self, from: LogIndex) -> Option<LogIndex> {
        self.holes.range(from..).copied().find(|hole| !self.is_being_filled(*hole))
    }

    fn is_being_filled(&self, hole: LogIndex) -> bool {
        self.filling.iter().any(|(_, first, last)| (*first..=*last).contains(&hole))
    }

    /// Whether a repair of corrupt entries is still waiting to become durable.
    pub(crate) fn is_filling(&self) -> bool {
        !self.filling.is_empty()
    }

    /// Marks corrupt entries as repaired if their replacements are now durable. Returns true if at least one
    /// entry was repaired.
    pub(crate) fn complete_fills(&mut self, is_durable: impl Fn(WriteId) -> bool) -> bool {
        let before = self.holes.len();
        while let Some((_, first, last)) = self.filling.pop_front_if(|(id, ..)| is_durable(*id)) {
            self.holes.retain(|hole| !(first..=last).contains(hole));
        }
        self.holes.len() < before
    }

    /// Forgets the corrupt entries and pending repairs at or after `from`, because the log was truncated there.
    pub(crate) fn truncate(&mut self, from: LogIndex) {
        drop(self.holes.split_off(&from));
        self.filling.retain(|(_, first, _)| *first < from);
    }

    /// Forgets the corrupt entries through `index`, because a snapshot covers them.
    pub(crate) fn compact(&mut self, index: LogIndex) {
        self.holes = self.holes.split_off(&index.next());
    }
}
