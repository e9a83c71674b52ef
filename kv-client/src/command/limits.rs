//! The limits of keys, values and transactions.

use super::codec::check_limit;
use super::{
    CommandError, Field, Keys, MAX_COMMAND_BYTES, MAX_DEPTH, MAX_KEY_BYTES, MAX_OPERATIONS, MAX_VALUE_BYTES,
    Operation, Query, RangeQuery, Target, Transaction,
};

/// A set of limits. All lengths are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// The length of a key.
    pub key_bytes: usize,
    /// The length of a value.
    pub value_bytes: usize,
    /// The length of an encoded command.
    pub command_bytes: usize,
    /// The number of comparisons and operations in a transaction, including its nested transactions.
    pub operations: usize,
    /// The depth of nested transactions.
    pub depth: usize,
    /// The length of the `after` key, from which a page or watch resumes.
    after_bytes: usize,
}

impl Limits {
    /// The limits that every cluster version supports.
    pub(crate) const PLAIN: Self = Self {
        key_bytes: MAX_KEY_BYTES,
        value_bytes: MAX_VALUE_BYTES,
        command_bytes: MAX_COMMAND_BYTES,
        operations: MAX_OPERATIONS,
        depth: MAX_DEPTH,
        after_bytes: MAX_KEY_BYTES,
    };

    /// The limits for reads and watches in kvd's native protocol. The `after` key has a higher limit, because a page
    /// can end on a long key that a wide transaction wrote.
    pub const READS: Self = Self { after_bytes: Self::WIDE.key_bytes, ..Self::PLAIN };

    /// The limits of a [wide transaction](Transaction::encode_wide). A node accepts values above
    /// [`MAX_VALUE_BYTES`] only with `--max-request-bytes`.
    pub const WIDE: Self = Self {
        key_bytes: u16::MAX as usize,
        value_bytes: 10 << 20,
        command_bytes: 16 << 20,
        operations: 100_000,
        // The deepest transaction that etcd accepts by default.
        depth: 129,
        after_bytes: u16::MAX as usize,
    };

    /// Checks the length of every key of a query.
    ///
    /// # Errors
    /// [`CommandError::Limit`]: the server must refuse the request.
    pub fn check_query(&self, query: &Query) -> Result<(), CommandError> {
        match query {
            Query::Get { key, .. } => self.check_keys(&Keys::One(key)),
            Query::Range(RangeQuery { start, end, after, .. }) => self.check_range(start, end, after),
        }
    }

    /// Checks the lengths of the range bounds and of the `after` key, from which a page or watch resumes.
    ///
    /// # Errors
    /// [`CommandError::Limit`]: the server must refuse the request.
    pub fn check_range(&self, start: &[u8], end: &[u8], after: &[u8]) -> Result<(), CommandError> {
        // `start` and `end` may be one byte longer than a key, because the bound directly after a key is that key
        // plus a zero byte.
        check_limit(Field::Start, start.len(), 0, self.key_bytes + 1)?;
        check_limit(Field::End, end.len(), 0, self.key_bytes + 1)?;
        check_limit(Field::After, after.len(), 0, self.after_bytes)
    }

    pub(super) fn check_transaction(&self, transaction: &Transaction<'_>) -> Result<(), CommandError> {
        check_limit(Field::Operations, self.check_fields(transaction, 1)?, 0, self.operations)
    }

    /// Checks the nesting depth and all key and value lengths. Returns the number of comparisons and operations.
    fn check_fields(&self, transaction: &Transaction<'_>, depth: usize) -> Result<usize, CommandError> {
        check_limit(Field::Depth, depth, 1, self.depth)?;
        let Transaction { compare, then, or_else } = transaction;
        let mut count = compare.len() + then.len() + or_else.len();
        // Each list's length is encoded as a `u16`.
        if compare.len().max(then.len()).max(or_else.len()) > u16::MAX.into() {
            check_limit(Field::Operations, count, 0, self.operations.min(u16::MAX.into()))?;
        }
        for comparison in compare {
            self.check_keys(&comparison.keys)?;
            if let Target::Value(value) = comparison.target {
                check_limit(Field::Expected, value.len(), 0, self.value_bytes)?;
            }
        }
        for operation in then.iter().chain(or_else) {
            if let Operation::Transaction(nested) = operation {
                count += self.check_fields(nested, depth + 1)?;
            } else if let Operation::Read(query) = operation {
                self.check_query(query)?;
            } else if let Some(write) = operation.properties() {
                self.check_keys(&write.keys)?;
                check_limit(Field::Value, write.value.len(), 0, self.value_bytes)?;
            }
        }
        Ok(count)
    }

    fn check_keys(&self, keys: &Keys<'_>) -> Result<(), CommandError> {
        match keys {
            Keys::One(key) => check_limit(Field::Key, key.len(), 1, self.key_bytes),
            Keys::Range(range) => self.check_range(range.start, range.end, &[]),
        }
    }
}
