//! Rejects transactions that modify a key twice, following etcd's rules.
//!
//! Two puts of a key always conflict. A put and a delete conflict too, with two exceptions: the delete has no upper
//! bound, or the two are in sibling transactions and the put comes first.
//!
//! Comparing or merging two sets of writes iterates over only the smaller set, so deep nesting does not multiply the
//! work.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use kv_client::command::{Keys, Operation, Transaction};

use crate::server::rpc::errors::duplicate_key;
use crate::server::rpc::status::Status;

pub(super) fn check(transaction: &Transaction<'_>) -> Result<(), Status> {
    let is_valid = |operations: &[Operation<'_>]| {
        matches!(operations, [Operation::Put(_) | Operation::Delete(_)])
            || Writes::from_operations(operations).is_some()
    };
    if is_valid(&transaction.then) && is_valid(&transaction.or_else) { Ok(()) } else { Err(duplicate_key()) }
}

/// The end of a range, and whether the range includes it.
type End<'a> = (&'a [u8], bool);

#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    /// The deleted ranges, indexed by start key. They do not overlap.
    deletes: BTreeMap<&'a [u8], End<'a>>,
}

impl<'a> Writes<'a> {
    /// Returns `None` if the operations conflict.
    fn from_operations(operations: &[Operation<'a>]) -> Option<Self> {
        let (mut all, mut puts, mut nested) = (Self::default(), BTreeSet::new(), Vec::new());
        for operation in operations {
            match operation {
                Operation::Put(put) => puts.insert(put.key).then_some(())?,
                Operation::Delete(delete) => match delete.keys {
                    Keys::One(key) => all.delete(key, (key, true)),
                    Keys::Range(range) if range.start < range.end => {
                        all.delete(range.start, (range.end, false))
                    }
                    Keys::Range(_) => {}
                },
                Operation::Transaction(transaction) => nested.push(transaction),
                _ => {}
            }
        }
        for transaction in nested {
            let mut both_branches = Self::from_operations(&transaction.then)?;
            both_branches.merge(Self::from_operations(&transaction.or_else)?);
            all.try_merge(both_branches)?;
        }
        all.try_merge(Self { puts, ..Self::default() })?;
        Some(all)
    }

    /// Like [`merge`](Self::merge), but returns `None` if `other` puts a key that is already put or deleted.
    fn try_merge(&mut self, other: Self) -> Option<()> {
        let is_deleted = match other.puts.len() < self.deletes.len() {
            true => other.puts.iter().any(|key| self.start_of_delete(key).is_some()),
            false => self.deletes.iter().any(|(start, end)| {
                other.puts.range(*start..).next().is_some_and(|key| (*key, false) < *end)
            }),
        };
        (!is_deleted && self.puts.is_disjoint(&other.puts)).then(|| self.merge(other))
    }

    fn merge(&mut self, mut other: Self) {
        if self.puts.len() + self.deletes.len() < other.puts.len() + other.deletes.len() {
            mem::swap(self, &mut other);
        }
        self.puts.extend(other.puts);
        other.deletes.into_iter().for_each(|(start, end)| self.delete(start, end));
    }

    /// Returns the first key of the deleted range that contains `key`.
    fn start_of_delete(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let (start, end) = self.deletes.range(..=key).next_back()?;
        ((key, false) < *end).then_some(*start)
    }

    fn delete(&mut self, start: &'a [u8], mut end: End<'a>) {
        let start = self.start_of_delete(start).unwrap_or(start);
        while let Some((&next, &next_end)) = self.deletes.range(start..).next()
            && (next, false) < end
        {
            self.deletes.remove(next);
            end = end.max(next_end);
        }
        self.deletes.insert(start, end);
    }
}
