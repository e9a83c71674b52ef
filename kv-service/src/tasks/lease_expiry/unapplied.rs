//! Tracks which leases are affected by entries that are committed but not yet applied on this node.
//!
//! Invariant (no renewal after the end): the leader holds back renewals of these leases until it has applied the entries,
//! because another node may already have applied them and shown the result to a client.

use std::collections::BTreeMap;

use kv_client::command::Command;
use raft_core::block::{Block, EntryKind};
use raft_core::types::LogIndex;

use crate::store::{Store, non_transaction_command};

/// Once this many leases have pending changes, tracking stops and all renewals wait. This bounds the cost of an update.
const MAX_LEASES: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Unapplied {
    applied: LogIndex,
    /// The last entry that was examined. Committed entries never change, so each one is examined once.
    examined: LogIndex,
    /// For each lease, the last entry that ends it or changes its deadline.
    changes: BTreeMap<u64, LogIndex>,
    /// The last entry that grants a lease.
    last_grant: LogIndex,
    /// All renewals wait until this entry is applied.
    barrier: LogIndex,
}

impl Unapplied {
    /// Examines the committed entries that `store` has not applied yet.
    pub(super) fn update(&mut self, store: &Store, blocks: &[Block]) {
        let (applied, examined) = (store.stats().applied_index, self.examined);
        if std::mem::replace(&mut self.applied, applied) != applied {
            self.changes.retain(|_, index| *index > applied);
        }
        self.examined = blocks.last().map_or(applied, Block::last_index).max(examined);
        let new = &blocks[blocks.partition_point(|block| block.last_index() <= examined)..];
        for entry in new.iter().flat_map(Block::entries).filter(|entry| entry.kind == EntryKind::Normal) {
            if self.changes.len() >= MAX_LEASES {
                self.barrier = self.examined;
                break;
            }
            if let Some(command) = non_transaction_command(entry.payload) {
                self.record(entry.id.index, &command);
            }
        }
    }

    fn record(&mut self, index: LogIndex, command: &Command<'_>) {
        match command {
            Command::RevokeLease { lease } => _ = self.changes.insert(*lease, index),
            Command::ExpireLeases { leases, .. } => {
                self.changes.extend(leases.iter().map(|(id, _)| (*id, index)))
            }
            Command::SetDeadlines { deadlines, .. } => {
                self.changes.extend(deadlines.iter().map(|deadline| (deadline.lease, index)))
            }
            Command::GrantLease { .. } => self.last_grant = index,
            Command::ChangeAccess { .. } => self.barrier = index,
            Command::Transaction(_)
            | Command::Compact { .. }
            | Command::OpenSession
            | Command::CloseSession { .. }
            | Command::EndSessions { .. }
            | Command::SkipRevisions { .. } => {}
        }
    }

    /// Whether an unapplied entry could change the result of renewing this lease.
    pub(super) fn affects(&self, lease: u64, store: &Store) -> bool {
        self.barrier > self.applied
            || self.changes.contains_key(&lease)
            || (self.last_grant > self.applied && store.lease(lease).is_none())
    }
}
