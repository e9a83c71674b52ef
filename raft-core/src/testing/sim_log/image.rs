//! The durable contents of a simulated log store: what survives a crash.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::block::{Block, BlockError, EntryKind, EntryRef, TermRun};
use crate::membership::configuration::Configuration;
use crate::storage::{ReadFailure, ReadRequest, Recovered, VoteFloor, Write};
use crate::types::{EntryId, HardState, LogIndex, Term};

/// The hard state and the entries of a log. Clones are cheap, because blocks share their bytes.
///
/// Invariant (contiguous): the first block starts directly after `base`, and there are no gaps between
/// blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogImage {
    /// The current term, the vote and the cluster id.
    pub hard_state: HardState,
    base: EntryId,
    blocks: VecDeque<Block>,
    corrupt: BTreeSet<LogIndex>,
    /// Records whether durable entries at the log's tail were lost to corruption. If so, the node must not vote for
    /// candidates that are missing those entries.
    floor: VoteFloor,
    /// The entries lost to corruption. Used only by the checker; a real log has no such record.
    lost: BTreeSet<EntryId>,
}

/// The part of a write that survives a crash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Part {
    /// No part of the write.
    #[default]
    Nothing,
    /// Only the hard state.
    HardState,
    /// The hard state, the reset, the truncation, and this many appended entries. The repairs in
    /// [`Write::fill`] survive only if all appended entries do.
    Entries(usize),
}

impl LogImage {
    /// The entry before the first entry of the log.
    #[must_use]
    pub const fn base(&self) -> EntryId {
        self.base
    }

    /// The last entry, or [`base`](Self::base) if there is none.
    #[must_use]
    pub fn last(&self) -> EntryId {
        self.blocks.back().map_or(self.base, Block::last_id)
    }

    /// The blocks, first to last.
    pub fn blocks(&self) -> impl Iterator<Item = &Block> {
        self.blocks.iter()
    }

    pub(in crate::testing) fn entries(&self) -> impl Iterator<Item = EntryRef<'_>> {
        self.blocks.iter().flat_map(Block::entries)
    }

    /// The term of the entry at `index`, if that entry is in the log or is the [`base`](Self::base).
    #[must_use]
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        let runs = self.block_of(index)?.runs();
        Some(runs[runs.partition_point(|run| run.first <= index) - 1].term)
    }

    /// Performs a complete write.
    ///
    /// # Panics
    /// If the write breaks the contract: it truncates at or before the base, or leaves a gap.
    pub fn apply(&mut self, write: &Write) {
        self.apply_part(write, Part::Entries(usize::MAX));
    }

    /// Performs a part of a write.
    ///
    /// # Panics
    /// In the same cases as [`apply`](Self::apply).
    pub fn apply_part(&mut self, write: &Write, part: Part) {
        let Part::Entries(mut remaining) = part else {
            let survives = write.hard_state.filter(|_| part == Part::HardState);
            self.hard_state = survives.unwrap_or(self.hard_state);
            return;
        };
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
        if let Some(base) = write.reset {
            (self.base, self.blocks, self.corrupt) = (base, VecDeque::new(), BTreeSet::new());
            self.clear_lost_if_caught_up();
        }
        if let Some(from) = write.truncate_from {
            self.truncate_from(from);
        }
        for block in &write.append {
            let count = block.entry_count().min(remaining);
            if count == 0 {
                return;
            }
            self.append(block.slice(block.first_index(), block.first_index().plus(count as u64).prev()));
            remaining -= count;
        }
        for entry in write.fill.iter().flat_map(Block::entries) {
            self.fill(entry);
        }
    }

    /// All logs that can result from a crash while `writes` are pending. The first item is the unchanged log.
    pub(in crate::testing) fn crash_outcomes(&self, writes: &VecDeque<Write>) -> impl Iterator<Item = Self> {
        let mut before = self.clone();
        std::iter::once(self.clone()).chain(writes.iter().flat_map(move |write| {
            let stages = before.stages(write);
            before.apply(write);
            stages
        }))
    }

    /// The log before `write`, and the log after each part of `write` that can survive a crash.
    fn stages(&self, write: &Write) -> Vec<Self> {
        let entries = write.append.iter().map(Block::entry_count).sum();
        let parts = [Part::Nothing, Part::HardState].into_iter().chain((0..=entries).map(Part::Entries));
        let with_fills =
            |count: usize| Write { fill: write.fill.iter().take(count).cloned().collect(), ..write.clone() };
        let fills = (1..=write.fill.len()).map(|count| (with_fills(count), Part::Entries(usize::MAX)));
        let after = |(write, part)| {
            let mut log = self.clone();
            log.apply_part(&write, part);
            log
        };
        parts.map(|part| (with_fills(0), part)).chain(fills).map(after).collect()
    }

    /// Aligns the log with the newest snapshot, as every log store does when it opens. `snapshot` is the
    /// snapshot's last entry. If the log lacks this entry, the log becomes empty and starts after it.
    pub fn start_after(&mut self, snapshot: EntryId) {
        if self.base.index < snapshot.index && self.term_at(snapshot.index) != Some(snapshot.term) {
            self.apply(&Write { reset: Some(snapshot), ..Write::default() });
        }
    }

    /// Whether `found`, which a real store has recovered, matches this log. `found` may also include entries
    /// that this log has already compacted.
    pub(in crate::testing) fn matches_recovered(&self, found: &Recovered) -> bool {
        if (self.hard_state, self.last()) != (found.hard_state, found.last) || found.base > self.base {
            return false;
        }
        let (expected, first) = (self.recovered(), self.base.index.next());
        let mut runs = found.runs.clone();
        runs.drain(..runs.partition_point(|run| run.first <= first).saturating_sub(1));
        if let Some(run) = runs.first_mut() {
            run.first = run.first.max(first);
        }
        runs.retain(|run| run.first <= found.last.index);
        let configurations = found.configurations.iter().filter(|(index, _)| *index >= first);
        let corrupt = found.damaged.iter().filter(|index| **index >= first);
        runs == expected.runs
            && configurations.eq(&expected.configurations)
            && corrupt.eq(&expected.damaged)
            && found.floor == expected.floor
    }

    /// Clears the record of lost entries, once the log is at least as up-to-date as before the loss.
    fn clear_lost_if_caught_up(&mut self) {
        if matches!(self.floor, VoteFloor::Entry(floor) if self.last() >= floor) {
            (self.floor, self.lost) = (VoteFloor::LastEntry, BTreeSet::new());
            mark!(TailRepaired);
        }
    }

    /// Simulates corruption by dropping up to `count` durable entries from the log's tail. If `known` is set, the log
    /// records the id of the last lost entry. Returns whether any entries were dropped.
    pub fn lose_tail(&mut self, count: u64, known: bool) -> bool {
        let last = self.last();
        let from = LogIndex(last.index.0.saturating_sub(count)).max(self.base.index).next();
        if from > last.index {
            return false;
        }
        self.floor = match self.floor {
            VoteFloor::LastEntry if known => VoteFloor::Entry(last),
            VoteFloor::Entry(floor) if known => VoteFloor::Entry(floor.max(last)),
            _ => VoteFloor::Unknown,
        };
        let all = self.blocks.iter().flat_map(Block::entries);
        self.lost.extend(all.map(|entry| entry.id).filter(|id| id.index >= from));
        self.truncate_from(from);
        true
    }

    /// Whether `entry` was lost to corruption and the log has not caught up since. Until it does, the node votes only for
    /// candidates that have the entry.
    pub(in crate::testing) fn has_lost(&self, entry: EntryId) -> bool {
        self.lost.contains(&entry)
    }

    fn truncate_from(&mut self, from: LogIndex) {
        assert!(
            from > self.base.index,
            "cannot truncate from index {from}: the log starts after entry {}",
            self.base
        );
        drop(self.corrupt.split_off(&from));
        while self.last().index >= from {
            let block = self.blocks.pop_back().expect("the last entry lies after the base");
            if block.first_index() < from {
                self.blocks.push_back(block.slice(block.first_index(), from.prev()));
            }
        }
    }

    fn append(&mut self, block: Block) {
        let last = self.last();
        assert_eq!(
            block.first_index(),
            last.index.next(),
            "appended entries do not directly follow the last entry, {last}"
        );
        self.blocks.push_back(block);
        self.clear_lost_if_caught_up();
    }

    /// Removes the entries up to and including index `through`.
    pub fn compact(&mut self, through: LogIndex) {
        let through = through.min(self.last().index);
        let Some(term) = self.term_at(through) else { return };
        while let Some(block) = self.blocks.pop_front() {
            if block.last_index() > through {
                let from = block.first_index().max(through.next());
                self.blocks.push_front(block.slice(from, block.last_index()));
                break;
            }
        }
        self.base = EntryId::new(term, through);
        self.corrupt = self.corrupt.split_off(&through.next());
    }

    /// A copy without the entries through `index`. `None` if the log does not have the entry at `index`.
    pub(in crate::testing) fn compacted(&self, index: LogIndex) -> Option<Self> {
        let mut log = self.clone();
        log.compact(index);
        (log.base.index == index).then_some(log)
    }

    /// Serves a read request.
    ///
    /// # Errors
    /// See [`ReadFailure`].
    pub fn read(&self, request: &ReadRequest) -> Result<Vec<Block>, ReadFailure> {
        if request.from <= self.base.index {
            return Err(ReadFailure::Compacted { first: self.base.index.next() });
        }
        let (mut blocks, mut remaining) = (Vec::new(), request.max_bytes);
        let start = self.blocks.partition_point(|block| block.last_index() < request.from);
        for block in self.blocks.range(start..) {
            let from = block.first_index().max(request.from);
            let through = block.last_index().min(request.through);
            if from > through {
                break;
            }
            let mut slice = block.slice(from, through);
            if slice.encoded_bytes() > remaining {
                if !blocks.is_empty() {
                    break;
                }
                slice = prefix_within(&slice, remaining);
            }
            slice.verify().map_err(corruption_failure)?;
            let stops_here = slice.last_index() < through;
            remaining = remaining.saturating_sub(slice.encoded_bytes());
            blocks.push(slice);
            if stops_here {
                break;
            }
        }
        Ok(blocks)
    }

    /// The data that a log store recovers from this image.
    ///
    /// # Panics
    /// If a configuration entry cannot be decoded.
    #[must_use]
    pub fn recovered(&self) -> Recovered {
        let mut runs: Vec<TermRun> = self.blocks.iter().flat_map(Block::runs).copied().collect();
        runs.dedup_by_key(|run| run.term);
        let readable = self.entries().filter(|entry| !self.corrupt.contains(&entry.id.index));
        let configurations = readable.filter(|entry| entry.kind == EntryKind::Configuration).map(|entry| {
            let decoded = Configuration::decode(entry.payload);
            (entry.id.index, decoded.expect("appended configurations are validly encoded"))
        });
        Recovered {
            hard_state: self.hard_state,
            base: self.base,
            last: self.last(),
            configurations: configurations.collect(),
            runs,
            damaged: self.corrupt.iter().copied().collect(),
            floor: self.floor,
        }
    }

    /// Flips the first bit in the payload of the entry at `index`. Returns whether there was such a payload.
    pub fn damage(&mut self, index: LogIndex) -> bool {
        let is_intact = !self.corrupt.contains(&index);
        is_intact && self.edit(index, |payload| payload[0] ^= 1) && self.corrupt.insert(index)
    }

    /// The payload of the entry at `index`, if it is intact and no other entry contains the same bytes.
    pub(in crate::testing) fn unique_payload(&self, index: LogIndex) -> Option<Vec<u8>> {
        let payload = self.entries().find(|entry| entry.id.index == index)?.payload;
        let contains = |other: &[u8]| other.windows(payload.len()).any(|part| part == payload);
        let is_intact = !payload.is_empty() && !self.corrupt.contains(&index);
        let is_unique = || self.entries().filter(|entry| contains(entry.payload)).count() == 1;
        (is_intact && is_unique()).then(|| payload.to_vec())
    }

    /// The index of the first corrupt or lost entry past `after`.
    #[must_use]
    pub fn first_damaged(&self, after: LogIndex) -> Option<LogIndex> {
        let lost = self.lost.first().map(|_| self.last().index.max(after).next());
        self.corrupt.range(after.next()..).next().copied().or(lost)
    }

    /// Repairs a corrupt entry's payload. Does nothing if the entry is intact or its term differs.
    fn fill(&mut self, entry: EntryRef<'_>) {
        let index = entry.id.index;
        if self.corrupt.contains(&index) && self.term_at(index) == Some(entry.id.term) {
            self.edit(index, |payload| payload.copy_from_slice(entry.payload));
            self.corrupt.remove(&index);
        }
    }

    /// Changes the payload of the entry at `index`. Returns `false` if the entry does not exist or has no
    /// payload.
    fn edit(&mut self, index: LogIndex, edit: impl FnOnce(&mut [u8])) -> bool {
        let Some(block) = self.block_of(index) else { return false };
        let before = block.entries().take_while(|entry| entry.id.index < index);
        let start: usize = before.map(|entry| entry.payload.len()).sum();
        let length =
            block.entries().find(|entry| entry.id.index == index).map_or(0, |entry| entry.payload.len());
        if length == 0 {
            return false;
        }
        let mut payload = block.payload().to_vec();
        edit(&mut payload[start..start + length]);
        let edited = Block::from_parts(block.header(), block.table().clone(), payload.into());
        let at = self.blocks.partition_point(|block| block.last_index() < index);
        self.blocks[at] = edited.expect("the edit does not change any lengths");
        true
    }

    fn block_of(&self, index: LogIndex) -> Option<&Block> {
        let at = self.blocks.partition_point(|block| block.last_index() < index);
        self.blocks.get(at).filter(|block| block.first_index() <= index)
    }
}

/// The first entries of `block` that fit in `max_bytes`, but at least one.
fn prefix_within(block: &Block, max_bytes: usize) -> Block {
    let first = block.first_index();
    let prefixes =
        (1..=block.entry_count() as u64).map(|entries| block.slice(first, first.plus(entries).prev()));
    let fitting = prefixes.take_while(|prefix| prefix.encoded_bytes() <= max_bytes);
    fitting.last().unwrap_or_else(|| block.slice(first, first))
}

fn corruption_failure(error: BlockError) -> ReadFailure {
    let index = match &error {
        BlockError::PayloadChecksum { id, .. } => id.index,
        other => unreachable!("verify reports only wrong checksums: {other}"),
    };
    ReadFailure::Damaged { index, reason: Arc::new(error) }
}
