//! Estimates the memory that an entry needs, and decides whether it must wait. `memory` has the invariant.

use std::sync::atomic::Ordering::Relaxed;

use kv_client::command::{Command, Delete, Keys as Selection, Operation, Transaction};
use raft_core::block::{Block, EntryRef};

use super::keys::Keys;
use super::{Content, Entry, Store, parse};

impl Store {
    /// Like [`deletion_bytes`](Self::deletion_bytes), for all commands of a block.
    pub fn block_deletion_bytes(&self, block: &Block) -> u64 {
        let entry_bytes = |entry| match parse(&entry) {
            Content::Command(Ok(Entry { command, .. })) => self.deletion_bytes(&command),
            _ => 0,
        };
        block.entries().map(entry_bytes).sum::<u64>().min(self.state.keys.deletion_bytes())
    }

    /// Whether the entry must wait for memory.
    pub(super) fn lacks_memory_for(&self, entry: &EntryRef<'_>) -> bool {
        let memory = &self.state.activity.memory;
        let free = memory.free.load(Relaxed);
        if free >= self.state.keys.deletion_bytes().cast_signed() {
            return memory.set_waiting(false);
        }
        let must_wait = match parse(entry) {
            Content::Command(Ok(Entry { command, .. })) => {
                (free < 0 && command.grows_store())
                    || self.deletion_bytes(&command) > memory.deletion_budget()
            }
            Content::Format0(_) => free < 0,
            _ => false,
        };
        memory.set_waiting(must_wait)
    }

    /// Whether the leader has enough memory to propose the command's deletions. Leaves headroom, because free memory may
    /// shrink before they are applied.
    pub fn can_delete(&self, command: &Command<'_>) -> bool {
        let available = self.state.activity.memory.deletion_budget();
        self.state.keys.deletion_bytes() <= available || self.deletion_bytes(command) <= available / 2
    }

    /// Estimates the extra memory that a command's deletions use until they are compacted.
    pub fn deletion_bytes(&self, command: &Command<'_>) -> u64 {
        let keys = &self.state.keys;
        let lease_key_count = |lease: u64| keys.leases.key_count(lease) as u64;
        let count = match command {
            Command::Transaction(transaction) => count_range_deleted_keys(keys, transaction),
            Command::RevokeLease { lease } => lease_key_count(*lease),
            Command::ExpireLeases { leases, .. } => {
                leases.iter().map(|(lease, _)| lease_key_count(*lease)).sum()
            }
            _ => 0,
        };
        count.min(keys.len()) * (keys.deletion_bytes() / keys.len().max(1))
    }
}

/// Counts the keys covered by range deletes in both branches.
fn count_range_deleted_keys(keys: &Keys, transaction: &Transaction<'_>) -> u64 {
    let count = |operation: &Operation<'_>| match operation {
        Operation::Delete(Delete { keys: Selection::Range(range), .. }) => keys.count_visited(*range, 0).0,
        Operation::Transaction(nested) => count_range_deleted_keys(keys, nested),
        _ => 0,
    };
    transaction.then.iter().chain(&transaction.or_else).map(count).sum()
}
