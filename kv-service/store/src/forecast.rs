//! Forecasts what a command will add to the history and to a role's size, so that the leader can enforce the limits of
//! roles before it proposes the command. Comparisons are not evaluated, because an earlier entry can still change their
//! result. A forecast therefore assumes the worse branch.
//!
//! The history keeps each change with the value that it replaced, so a request of a few bytes can add much to it. Some
//! changes cannot be foreseen or refused: a lease expires, or a write in flight creates the value that the next replaces.
//!
//! Invariant (paid in advance): the forecasts of a role's writes add up to at least what these writes, and the ends of
//! their leases, add to the history. For that, a put counts its new value if that is longer than the old one, and a put
//! that creates a key or has a lease also counts the key's removal.

mod growth;

use std::collections::BTreeMap;

use kv_client::command::{Keys as Selection, Operation, Put, Transaction};

use super::Store;
use super::keys::{CHANGE_OVERHEAD_BYTES, KEY_OVERHEAD_BYTES, Keys, Version};
pub use growth::{Purpose, RoleGrowth};

/// The length of the longest value that an increment writes.
const MAX_NUMBER_BYTES: u64 = 20;

/// The most that a transaction adds to the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryGrowth {
    pub bytes: u64,
    pub deleted_keys: u64,
}

/// A put, an append or an increment.
struct Write<'a> {
    key: &'a [u8],
    /// The key's version before the transaction.
    old: Option<&'a Version>,
    /// The longest that the value can be after this write, or after an earlier one in the transaction.
    length: u64,
    lease: u64,
}

/// The changes that one branch of a transaction can make.
#[derive(Default)]
struct Branch<'a> {
    writes: Vec<Write<'a>>,
    deletes: Vec<Selection<'a>>,
    /// The deletes outside of nested transactions, which certainly run.
    removed: Vec<Selection<'a>>,
    /// The longest that the value of each written key can be afterwards.
    lengths: BTreeMap<&'a [u8], u64>,
}

impl Store {
    /// Takes O(log n) for each operation.
    pub fn history_growth(&self, transaction: &Transaction<'_>) -> HistoryGrowth {
        let keys = &self.state.keys;
        let then = Branch::new(keys, &transaction.then).history_growth(keys);
        let or_else = Branch::new(keys, &transaction.or_else).history_growth(keys);
        HistoryGrowth {
            bytes: then.bytes.max(or_else.bytes),
            deleted_keys: then.deleted_keys.max(or_else.deleted_keys),
        }
    }
}

impl<'a> Branch<'a> {
    fn new(keys: &'a Keys, operations: &'a [Operation<'a>]) -> Self {
        let mut branch = Self::default();
        for operation in operations {
            branch.add(keys, operation);
            if let Operation::Delete(delete) = operation {
                branch.removed.push(delete.keys);
            }
        }
        branch
    }

    fn add(&mut self, keys: &'a Keys, operation: &'a Operation<'a>) {
        match operation {
            Operation::Read(_) => {}
            Operation::Delete(delete) => self.deletes.push(delete.keys),
            Operation::Put(Put { key, value, lease, .. }) => {
                self.write(keys, key, *lease, |before| value.map_or(before, |value| value.len() as u64));
            }
            Operation::Append { key, value } => {
                self.write(keys, key, None, |before| before + value.len() as u64);
            }
            Operation::Increment { key, .. } => self.write(keys, key, None, |_| MAX_NUMBER_BYTES),
            Operation::Transaction(nested) => {
                for operation in nested.then.iter().chain(&nested.or_else) {
                    self.add(keys, operation);
                    // The write may not run, and then the key keeps its old value.
                    if let Operation::Put(Put { key, .. }) | Operation::Increment { key, .. } = operation {
                        let longest = self.lengths.entry(key).or_default();
                        *longest = value_length(keys.get(key)).max(*longest);
                    }
                }
            }
        }
    }

    /// `new_length` calculates the length of the new value from that of the value before.
    fn write(&mut self, keys: &'a Keys, key: &'a [u8], lease: Option<u64>, new_length: impl Fn(u64) -> u64) {
        let old = keys.get(key);
        let longest = self.lengths.entry(key).or_default();
        let before = value_length(old).max(*longest);
        *longest = new_length(before).max(*longest);
        let lease = lease.unwrap_or_else(|| old.map_or(0, |old| old.meta().lease));
        self.writes.push(Write { key, old, length: *longest, lease });
    }

    fn history_growth(&self, keys: &Keys) -> HistoryGrowth {
        let mut growth = HistoryGrowth::default();
        for write in &self.writes {
            growth.bytes += write.history_bytes();
        }
        for selection in &self.deletes {
            let (count, bytes) = match *selection {
                Selection::One(key) => {
                    keys.get(key).map_or((0, 0), |old| (1, (key.len() + old.value().len()) as u64))
                }
                Selection::Range(range) => {
                    let (count, _) = keys.count_visited(range, 0);
                    (count, keys.quota_used_in(range) - count * KEY_OVERHEAD_BYTES)
                }
            };
            growth.deleted_keys += count;
            growth.bytes += bytes + count * CHANGE_OVERHEAD_BYTES;
        }
        growth
    }
}

impl Write<'_> {
    /// Enforces invariant `paid in advance`.
    fn history_bytes(&self) -> u64 {
        let change = CHANGE_OVERHEAD_BYTES + self.key.len() as u64;
        let old_length = value_length(self.old);
        if self.old.is_none() || self.lease != 0 {
            return 2 * change + old_length + self.length;
        }
        change + old_length.max(self.length)
    }
}

fn value_length(version: Option<&Version>) -> u64 {
    version.map_or(0, |version| version.value().len() as u64)
}
