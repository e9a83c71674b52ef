//! Methods that change keys. All methods except [`Client::compact`] and [`Client::skip_revisions`] send
//! transactions.
//!
//! * If a write returns `Ok`, it is applied exactly once. All linearizable reads that start later
//!   see the write.
//! * [`Error::NotApplied`] and [`Error::Rejected`]: the write has changed nothing, and will never
//!   change anything.
//! * [`Error::Unknown`]: the write may or may not take effect, but never more than once.
//! * Every call ends no later than its deadline. A caller can cancel a call by dropping its future. A cancelled write
//!   is applied at most once.

use bytes::Bytes;

use super::Client;
use crate::command::expect::Expect;
use crate::command::{
    Command, Comparison, Delete, Keys, Operation, OperationResult, Outcome, Put, Query, RangeQuery, Target,
    Transaction, TransactionResult,
};
use crate::error::{Cause, Error, Rejection};
use crate::response::Response;

impl Client {
    /// Runs a transaction.
    ///
    /// # Errors
    /// [`Error::Rejected`]: an operation has failed, and nothing has changed. [`Error::ResultsLost`]: the
    /// transaction was applied, but its results were too long. For other errors, see [`Error`].
    pub async fn transaction(
        &self,
        transaction: Transaction<'_>,
    ) -> Result<Response<TransactionResult>, Error> {
        let command = Command::Transaction(transaction);
        decode_results(&command, self.write(&command).await?)
    }

    /// Like [`transaction`](Self::transaction), but sends a [wide transaction](Transaction::encode_wide) if a normal
    /// one is not sufficient. A wide transaction has higher limits and follows etcd's semantics.
    ///
    /// # Errors
    /// See [`transaction`](Self::transaction). A cluster before version 3 refuses a wide transaction.
    pub async fn wide_transaction(
        &self,
        transaction: Transaction<'_>,
    ) -> Result<Response<TransactionResult>, Error> {
        let (command, mut bytes) = (Command::Transaction(transaction), Vec::new());
        let encoded = match &command {
            // Operations such as an append make the store copy the existing value. The client cannot tell whether those
            // copies would exceed `MAX_COPIED_BYTES`, so it always uses the wide encoding for them.
            Command::Transaction(transaction) if command.copies_values() => {
                transaction.encode_wide(&mut bytes)
            }
            _ => command.encode_wide(&mut bytes),
        };
        decode_results(&command, self.write_encoded(&command, encoded.map(|()| bytes.into())).await?)
    }

    /// Sets a key. If the key had a lease, it is detached from that lease.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Response<()>, Error> {
        let put = Command::Transaction(Transaction::of(Operation::put(key.as_ref(), value.as_ref())));
        // A put has no results to decode.
        self.write(&put).await?.try_map(|(outcome, _)| match outcome {
            Outcome::Ran { succeeded: true, .. } => Ok(()),
            other => Err(rejected(other)),
        })
    }

    /// Sets a key if it meets the condition. The write detaches the key from any lease.
    ///
    /// # Errors
    /// [`Rejection::ConditionFailed`] if the condition is not met. For other errors, see [`Error`].
    pub async fn put_if(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        expect: Expect,
    ) -> Result<Response<()>, Error> {
        let key = key.as_ref();
        let response = self.run_if(key, expect.comparison(key), Operation::put(key, value.as_ref())).await?;
        response.try_map(|_result| Ok(()))
    }

    /// Sets a key if it has the expected value. If `expected` is `None`, the key must not exist. An
    /// existing key keeps its lease.
    ///
    /// # Errors
    /// [`Rejection::ConditionFailed`] if the key has a different value. For other errors, see [`Error`].
    pub async fn compare_and_swap(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<&[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Response<()>, Error> {
        let key = key.as_ref();
        let (comparison, lease) = match expected {
            Some(expected) => (Comparison::equal(key, Target::Value(expected)), None),
            None => (Comparison::absent(key), Some(0)),
        };
        let put = Operation::Put(Put { key, value: Some(value.as_ref()), lease, previous: false });
        self.run_if(key, Some(comparison), put).await?.try_map(|_result| Ok(()))
    }

    /// Deletes a key. Returns whether the key existed.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Response<bool>, Error> {
        self.delete_if(key, Expect::Anything).await
    }

    /// Deletes a key if it meets the condition. Returns whether the key existed.
    ///
    /// # Errors
    /// [`Rejection::ConditionFailed`] if the condition is not met. For other errors, see [`Error`].
    pub async fn delete_if(&self, key: impl AsRef<[u8]>, expect: Expect) -> Result<Response<bool>, Error> {
        let key = key.as_ref();
        let response = self.run_if(key, expect.comparison(key), Operation::delete(key)).await?;
        response.try_map(|result| match result {
            OperationResult::Deleted { count, .. } => Ok(count > 0),
            _ => Err(result_mismatch()),
        })
    }

    /// Deletes all keys of a range at one revision. Returns the number of deleted keys.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete_range(&self, keys: Keys<'_>) -> Result<Response<u64>, Error> {
        let delete = Operation::Delete(Delete { keys, previous: false });
        self.run_single(delete).await?.try_map(|result| match result {
            OperationResult::Deleted { count, .. } => Ok(count),
            _ => Err(result_mismatch()),
        })
    }

    /// Appends bytes to a value. A missing key counts as an empty value. Returns the new length in
    /// bytes.
    ///
    /// # Errors
    /// [`Rejection::ValueTooLong`] if the value would exceed the maximum length. For other errors,
    /// see [`Error`].
    pub async fn append(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Response<u64>, Error> {
        let append = Operation::Append { key: key.as_ref(), value: value.as_ref() };
        self.run_single(append).await?.try_map(|result| match result {
            OperationResult::Appended { length } => Ok(length),
            _ => Err(result_mismatch()),
        })
    }

    /// Adds a number to a value, which must be the decimal text of an `i64`. A missing key counts
    /// as 0. Returns the sum.
    ///
    /// # Errors
    /// [`Rejection::NotANumber`] or [`Rejection::Overflow`]. For other errors, see [`Error`].
    pub async fn increment(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<Response<i64>, Error> {
        let increment = Operation::Increment { key: key.as_ref(), delta };
        self.run_single(increment).await?.try_map(|result| match result {
            OperationResult::Incremented { value } => Ok(value),
            _ => Err(result_mismatch()),
        })
    }

    /// Removes the history before `revision`. Later reads at lower revisions fail.
    ///
    /// # Errors
    /// [`Rejection::Compacted`] if the history already starts at this revision or a later one.
    /// [`Rejection::FutureRevision`] if the revision does not exist yet. For other errors, see
    /// [`Error`].
    pub async fn compact(&self, revision: u64) -> Result<Response<()>, Error> {
        self.write(&Command::Compact { revision }).await?.try_map(|(outcome, _)| match outcome {
            Outcome::Done => Ok(()),
            other => Err(rejected(other)),
        })
    }

    /// Advances the store's revision to `revision` without changing any key, and compacts the
    /// history before it. Has no effect if the store has already reached this revision.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn skip_revisions(&self, revision: u64) -> Result<Response<()>, Error> {
        self.write(&Command::SkipRevisions { to: revision }).await?.try_map(|(outcome, _)| match outcome {
            Outcome::Done => Ok(()),
            other => Err(rejected(other)),
        })
    }

    /// Runs one operation if the comparison holds. If the comparison does not hold, returns an
    /// error with the current revision of the key.
    async fn run_if(
        &self,
        key: &[u8],
        comparison: Option<Comparison<'_>>,
        operation: Operation<'_>,
    ) -> Result<Response<OperationResult>, Error> {
        let Some(comparison) = comparison else { return self.run_single(operation).await };
        let end = [key, &[0]].concat();
        let current = RangeQuery { start: key.to_vec(), end, keys_only: true, ..RangeQuery::default() };
        let read = Operation::Read(Query::Range(current));
        let transaction = Transaction::of(operation).when(comparison).or_else(read);
        self.transaction(transaction).await?.try_map(|mut txn| match txn.results.pop() {
            Some(result) if txn.succeeded => Ok(result),
            Some(OperationResult::Page(page)) => {
                let mod_revision = page.records.first().map_or(0, |record| record.meta.mod_revision);
                Err(Error::Rejected(Rejection::ConditionFailed { mod_revision }))
            }
            _ => Err(result_mismatch()),
        })
    }

    async fn run_single(&self, operation: Operation<'_>) -> Result<Response<OperationResult>, Error> {
        let response = self.transaction(Transaction::of(operation)).await?;
        response.try_map(|mut txn| txn.results.pop().ok_or_else(result_mismatch))
    }
}

fn decode_results(
    command: &Command<'_>,
    response: Response<(Outcome, Bytes)>,
) -> Result<Response<TransactionResult>, Error> {
    let revision = response.revision;
    let Command::Transaction(transaction) = command else {
        unreachable!("the caller has sent a transaction")
    };
    response.try_map(|(outcome, results)| match outcome {
        Outcome::Ran { succeeded, dropped: true } => Err(Error::ResultsLost { revision, succeeded }),
        Outcome::Ran { succeeded, dropped: false } => {
            TransactionResult::decode(transaction, succeeded, &results)
                .map_err(|error| Error::Unknown(Cause::Results(error)))
        }
        other => Err(rejected(other)),
    })
}

/// Returns the error for a result that does not match its operation. [`TransactionResult::decode`]
/// never returns such a result.
const fn result_mismatch() -> Error {
    Error::Unknown(Cause::Results(crate::command::ResultsError))
}

/// Converts an unsuccessful outcome into an error.
pub(super) const fn rejected(outcome: Outcome) -> Error {
    Error::Rejected(match outcome {
        Outcome::KeyMissing => Rejection::KeyMissing,
        Outcome::NotANumber => Rejection::NotANumber,
        Outcome::Overflow => Rejection::Overflow,
        Outcome::ValueTooLong { length, most } => Rejection::ValueTooLong { length, most },
        Outcome::CopiesTooMuch { bytes, most } => Rejection::CopiesTooMuch { bytes, most },
        Outcome::LeaseUnknown { lease } => Rejection::LeaseUnknown { lease },
        Outcome::LeaseExists { lease } => Rejection::LeaseExists { lease },
        Outcome::Compacted { oldest } => Rejection::Compacted { oldest },
        Outcome::FutureRevision { newest } => Rejection::FutureRevision { newest },
        found => return Error::Unknown(Cause::UnexpectedOutcome { found }),
    })
}
