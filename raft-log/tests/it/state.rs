//! The contents of a log, as [`World`](crate::world::World) models them.

use raft_core::block::{Block, EntryKind};
use raft_core::configuration::Configuration;
use raft_core::storage::{Recovered, Write};
use raft_core::{EntryId, HardState, LogIndex};

/// One entry of the model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) id: EntryId,
    pub(crate) kind: EntryKind,
    pub(crate) payload: Vec<u8>,
}

/// The contents of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) hard_state: HardState,
    pub(crate) base: EntryId,
    pub(crate) entries: Vec<Entry>,
}

impl State {
    pub(crate) fn last(&self) -> EntryId {
        self.entries.last().map_or(self.base, |entry| entry.id)
    }

    /// The states that a crash during `write` may leave. The last one is the state after the whole write.
    pub(crate) fn stages(&self, write: &Write) -> Vec<Self> {
        let mut state = self.clone();
        let mut stages = Vec::new();
        if let Some(hard_state) = write.hard_state {
            state.hard_state = hard_state;
            stages.push(state.clone());
        }
        if let Some(base) = write.reset {
            (state.base, state.entries) = (base, Vec::new());
            stages.push(state.clone());
        }
        if let Some(from) = write.truncate_from {
            state.entries.retain(|entry| entry.id.index < from);
            stages.push(state.clone());
        }
        for entry in entries_of(&write.append) {
            state.entries.push(entry);
            stages.push(state.clone());
        }
        if stages.is_empty() { vec![state] } else { stages }
    }

    pub(crate) fn apply(&mut self, write: &Write) {
        *self = self.stages(write).pop().expect("at least one");
    }

    /// The state of the log after it was opened with a snapshot that ends at `floor`.
    pub(crate) fn with_snapshot(mut self, floor: EntryId) -> Self {
        let contains = floor == self.base || self.entries.iter().any(|entry| entry.id == floor);
        if floor.index > self.base.index && !contains {
            (self.base, self.entries) = (floor, Vec::new());
        }
        self
    }

    /// The state without the entries through `base`. `None` if `base` is neither the current base nor one of
    /// `entries`.
    pub(crate) fn compacted(mut self, base: EntryId) -> Option<Self> {
        if base != self.base {
            let at = self.entries.iter().position(|entry| entry.id == base)?;
            self.entries.drain(..=at);
            self.base = base;
        }
        Some(self)
    }

    pub(crate) fn configurations(&self) -> Vec<(LogIndex, Configuration)> {
        let entries = self.entries.iter().filter(|entry| entry.kind == EntryKind::Configuration);
        entries.map(|entry| (entry.id.index, Configuration::decode(&entry.payload).unwrap())).collect()
    }

    pub(crate) fn matches(&self, recovered: &Recovered) -> bool {
        let mut runs = recovered.runs.iter().peekable();
        let mut term = self.base.term;
        let terms_match = self.entries.iter().all(|entry| {
            if let Some(run) = runs.next_if(|run| run.first == entry.id.index) {
                term = run.term;
            }
            entry.id.term == term
        });
        terms_match
            && runs.next().is_none()
            && (self.hard_state, self.base, self.last())
                == (recovered.hard_state, recovered.base, recovered.last)
            && self.configurations() == recovered.configurations
    }
}

pub(crate) fn entries_of(blocks: &[Block]) -> Vec<Entry> {
    let entries = blocks.iter().flat_map(Block::entries);
    entries.map(|entry| Entry { id: entry.id, kind: entry.kind, payload: entry.payload.to_vec() }).collect()
}
