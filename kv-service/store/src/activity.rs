//! Node-local operation counters and memory accounting for the store. They reset at startup and are not replicated.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use kv_client::command::{Operation, Put};
use parking_lot::Mutex;
use raft_core::metrics::{Counter, Histogram};

/// Counters shared by all copies of a store.
#[derive(Debug, Default)]
pub struct Activity {
    /// Puts, appends and increments.
    pub puts: Counter,
    /// The total key and value bytes in `puts`.
    pub put_bytes: Counter,
    /// Delete operations, plus keys deleted with their lease.
    pub deletes: Counter,
    /// Reads and comparisons.
    pub ranges: Counter,
    /// Transactions with more than one comparison or operation.
    pub transactions: Counter,
    pub granted_leases: Counter,
    pub renewed_leases: Counter,
    /// Leases that were revoked or have expired.
    pub ended_leases: Counter,
    pub expired_leases: Counter,
    /// Time taken to write the state to a snapshot or backup.
    pub saves: Histogram,
    pub is_restoring: AtomicBool,
    /// The state for the next restore, if it was loaded while its snapshot arrived.
    pub early_load: Mutex<Option<super::Claim>>,
    /// The number of such loads whose state is in memory.
    pub early_loads: AtomicUsize,
    pub copies: Arc<super::Copies>,
    pub memory: super::memory::MemoryState,
    pub roles: super::role_gauges::RoleGauges,
}

impl Activity {
    /// Updates the counters for an executed transaction.
    pub(super) fn count<'t>(&self, comparisons: usize, operations: impl Iterator<Item = &'t Operation<'t>>) {
        let put = |bytes: usize| {
            self.puts.add(1);
            self.put_bytes.add(bytes as u64);
        };
        let mut parts = comparisons;
        for operation in operations {
            parts += 1;
            match operation {
                Operation::Put(Put { key, value, .. }) => put(key.len() + value.map_or(0, <[u8]>::len)),
                Operation::Append { key, value } => put(key.len() + value.len()),
                Operation::Increment { key, .. } => put(key.len()),
                Operation::Delete(_) => self.deletes.add(1),
                Operation::Read(_) => self.ranges.add(1),
                Operation::Transaction(_) => {}
            }
        }
        if parts > 1 {
            self.transactions.add(1);
        }
        if comparisons > 0 {
            self.ranges.add(comparisons as u64);
        }
    }
}
