//! Transactions: comparisons decide which of two lists of operations the store runs.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use super::{CommandError, KeyMeta, KeyRange, Keys, Query, RangeQuery};

/// A list of comparisons and two lists of operations. If all comparisons hold, the store runs the
/// operations in `then`. Otherwise, the store runs the operations in `or_else`.
///
/// A transaction is atomic, and increases the revision by at most 1. If one operation fails, the
/// store applies no operation of the transaction. All comparisons refer to the state before the
/// transaction, even the comparisons of nested transactions. A read sees the changes of earlier
/// operations in the same transaction.
///
/// Invariant (one change a key): whichever branches run, a transaction changes each key at most once. A
/// delete followed by a put of the same key is invalid too. [`Command::parse`](super::Command::parse) refuses
/// transactions that change a key twice, so the success of an operation never depends on an earlier operation
/// of the same transaction. Only a [wide transaction](Self::encode_wide) is exempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transaction<'a> {
    /// The comparisons. If the list is empty, the operations in `then` run.
    pub compare: Vec<Comparison<'a>>,
    /// The operations to run if all comparisons hold.
    pub then: Vec<Operation<'a>>,
    /// The operations to run if a comparison does not hold.
    pub or_else: Vec<Operation<'a>>,
}

/// An operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation<'a> {
    /// Sets a key.
    Put(Put<'a>),
    /// Deletes keys.
    Delete(Delete<'a>),
    /// Appends bytes to a value. A missing key counts as an empty value. The key keeps its lease.
    Append {
        /// The key.
        key: &'a [u8],
        /// The bytes to append.
        value: &'a [u8],
    },
    /// Adds a number to a value, which must be the decimal text of an `i64`. A missing key counts
    /// as 0. The key keeps its lease.
    Increment {
        /// The key.
        key: &'a [u8],
        /// The number to add.
        delta: i64,
    },
    /// Reads keys.
    Read(Query),
    /// Runs a nested transaction.
    Transaction(Transaction<'a>),
}

/// Sets a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Put<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The new value, or `None` to keep the current value. To keep its value, the key must exist.
    pub value: Option<&'a [u8]>,
    /// The id of the new lease, 0 for no lease, or `None` to keep the current lease. To keep its
    /// lease, the key must exist.
    pub lease: Option<u64>,
    /// Whether the result contains the previous value.
    pub previous: bool,
}

/// Deletes keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delete<'a> {
    /// The keys to delete. The store ignores keys that do not exist.
    pub keys: Keys<'a>,
    /// Whether the result contains the previous values.
    pub previous: bool,
}

/// Compares a property of keys with a constant.
///
/// For a range, the comparison must hold for each key in the range. If none of the keys exists, the
/// version, the revisions and the lease count as 0, and a comparison with a value never holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Comparison<'a> {
    /// The keys.
    pub keys: Keys<'a>,
    /// The comparison operator. Its left side is the key's property, and its right side is the constant.
    pub relation: Relation,
    /// The property, and the constant to compare it with.
    pub target: Target<'a>,
}

/// A relation between two numbers or values. Values are compared by their bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// Both sides are equal.
    Equal,
    /// The sides differ.
    NotEqual,
    /// The left side is less than the right one.
    Less,
    /// The left side is greater than the right one.
    Greater,
}

/// The property of a key to compare. Each variant contains the constant to compare the property with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target<'a> {
    /// The [`KeyMeta::version`] of the key, or 0 if the key does not exist.
    Version(u64),
    /// The [`KeyMeta::create_revision`] of the key, or 0 if the key does not exist.
    CreateRevision(u64),
    /// The [`KeyMeta::mod_revision`] of the key, or 0 if the key does not exist.
    ModRevision(u64),
    /// The [`KeyMeta::lease`] of the key, or 0 if the key does not exist.
    Lease(u64),
    /// The value of the key.
    Value(&'a [u8]),
    /// Like `Lease`, but orders the ids as signed numbers, as etcd does. Needs cluster version 7.
    SignedLease(i64),
}

impl<'a> Transaction<'a> {
    /// Creates a transaction that always runs one operation.
    #[must_use]
    pub fn of(operation: Operation<'a>) -> Self {
        Self { then: vec![operation], ..Self::default() }
    }

    /// Adds a comparison.
    #[must_use]
    pub fn when(mut self, comparison: Comparison<'a>) -> Self {
        self.compare.push(comparison);
        self
    }

    /// Adds an operation to run if all comparisons hold.
    #[must_use]
    pub fn then(mut self, operation: Operation<'a>) -> Self {
        self.then.push(operation);
        self
    }

    /// Adds an operation to run if a comparison does not hold.
    #[must_use]
    pub fn or_else(mut self, operation: Operation<'a>) -> Self {
        self.or_else.push(operation);
        self
    }

    /// Returns the operations that run: `then` if all comparisons hold, otherwise `or_else`.
    #[must_use]
    pub fn branch(&self, succeeded: bool) -> &[Operation<'a>] {
        if succeeded { &self.then } else { &self.or_else }
    }

    /// Returns the ranges that the transaction and its nested transactions may delete, compare or
    /// read.
    pub fn ranges(&self) -> Vec<KeyRange<'_>> {
        let compared = self.compare.iter().filter_map(|comparison| match comparison.keys {
            Keys::Range(range) => Some(range),
            Keys::One(_) => None,
        });
        let mut ranges: Vec<_> = compared.collect();
        for operation in self.then.iter().chain(&self.or_else) {
            match operation {
                Operation::Delete(Delete { keys: Keys::Range(range), .. }) => ranges.push(*range),
                Operation::Read(Query::Range(RangeQuery { start, end, .. })) => {
                    ranges.push(KeyRange { start, end });
                }
                Operation::Transaction(nested) => ranges.extend(nested.ranges()),
                Operation::Delete(_)
                | Operation::Read(_)
                | Operation::Put(_)
                | Operation::Append { .. }
                | Operation::Increment { .. } => {}
            }
        }
        ranges
    }

    /// Checks that neither `then` nor `or_else` changes a key twice, as the invariant on `Transaction`
    /// requires.
    pub(super) fn check_changes(&self) -> Result<(), CommandError> {
        for operations in [&self.then, &self.or_else] {
            // A single operation changes each key at most once, so it needs no check.
            if operations.len() > 1 || matches!(operations[..], [Operation::Transaction(_)]) {
                Changes::collect(operations)?;
            }
        }
        Ok(())
    }
}

impl<'a> Operation<'a> {
    /// Sets a key.
    #[must_use]
    pub const fn put(key: &'a [u8], value: &'a [u8]) -> Self {
        Self::Put(Put { key, value: Some(value), lease: Some(0), previous: false })
    }

    /// Deletes a key.
    #[must_use]
    pub const fn delete(key: &'a [u8]) -> Self {
        Self::Delete(Delete { keys: Keys::One(key), previous: false })
    }

    /// Reads a key.
    #[must_use]
    pub fn get(key: &[u8]) -> Self {
        Self::Read(Query::Get { key: key.to_vec(), revision: 0 })
    }
}

impl<'a> Comparison<'a> {
    /// Creates a comparison that holds if the property of `key` equals the constant in `target`.
    #[must_use]
    pub const fn equal(key: &'a [u8], target: Target<'a>) -> Self {
        Self { keys: Keys::One(key), relation: Relation::Equal, target }
    }

    /// Creates a comparison that holds if `key` does not exist.
    #[must_use]
    pub const fn absent(key: &'a [u8]) -> Self {
        Self::equal(key, Target::Version(0))
    }

    /// Whether the comparison holds for a key with this metadata and value. `None` means that the
    /// key does not exist, or that the range contains no keys.
    #[must_use]
    pub fn holds(&self, found: Option<(KeyMeta, &[u8])>) -> bool {
        let number = |field: fn(KeyMeta) -> u64| found.map_or(0, |(meta, _)| field(meta));
        let order = match self.target {
            Target::Version(expected) => number(|meta| meta.version).cmp(&expected),
            Target::CreateRevision(expected) => number(|meta| meta.create_revision).cmp(&expected),
            Target::ModRevision(expected) => number(|meta| meta.mod_revision).cmp(&expected),
            Target::Lease(expected) => number(|meta| meta.lease).cmp(&expected),
            Target::SignedLease(expected) => number(|meta| meta.lease).cast_signed().cmp(&expected),
            Target::Value(expected) => match found {
                Some((_, value)) => value.cmp(expected),
                None => return false,
            },
        };
        match self.relation {
            Relation::Equal => order == Ordering::Equal,
            Relation::NotEqual => order != Ordering::Equal,
            Relation::Less => order == Ordering::Less,
            Relation::Greater => order == Ordering::Greater,
        }
    }
}

/// The keys that a list of operations changes.
#[derive(Default)]
struct Changes<'a> {
    written: BTreeSet<&'a [u8]>,
    deleted: Vec<Keys<'a>>,
}

impl<'a> Changes<'a> {
    /// Collects the keys that `operations` change. Fails if a key is changed twice.
    fn collect(operations: &[Operation<'a>]) -> Result<Self, CommandError> {
        let mut all = Self::default();
        for operation in operations {
            let mut current = Self::default();
            match operation {
                Operation::Put(Put { key, .. })
                | Operation::Append { key, .. }
                | Operation::Increment { key, .. } => drop(current.written.insert(key)),
                Operation::Delete(delete) => current.deleted.push(delete.keys),
                Operation::Read(_) => continue,
                Operation::Transaction(nested) => {
                    // Either `then` or `or_else` runs, so the two branches may change the same key.
                    current = Self::collect(&nested.then)?;
                    current.add(Self::collect(&nested.or_else)?);
                }
            }
            if let Some(key) = all.conflict(&current) {
                return Err(CommandError::ChangedTwice { key: key.escape_ascii().to_string() });
            }
            all.add(current);
        }
        Ok(all)
    }

    fn add(&mut self, other: Self) {
        self.written.extend(other.written);
        self.deleted.extend(other.deleted);
    }

    /// Returns a key that would change twice: either `self` and `other` both write it, or one of them writes
    /// it and the other deletes it. The cost depends mainly on the size of `other`.
    fn conflict(&self, other: &Self) -> Option<&'a [u8]> {
        let is_changed =
            |key: &&[u8]| self.written.contains(key) || self.deleted.iter().any(|keys| keys.contains(key));
        let find_written = |keys: &Keys<'a>| match *keys {
            Keys::One(key) => self.written.get(key).copied(),
            Keys::Range(range) => {
                self.written.range(range.start..).next().copied().filter(|key| range.contains(key))
            }
        };
        other.written.iter().copied().find(is_changed).or_else(|| other.deleted.iter().find_map(find_written))
    }
}
