//! Writes the steps of an undo in batches.
//!
//! Invariant (no lost write): each step is a conditional write that applies only if its key has not been modified since
//! the changes being undone. Later client writes are therefore never overwritten.

use std::iter::Peekable;

use anyhow::Result;
use futures_util::future::join_all;
use kv_client::command::{
    Comparison, KEPT_RESULT_BYTES, MAX_VALUE_BYTES, Operation, OperationResult, Put, Target, Transaction,
};
use kv_client::internal::undo::{Action, Step};
use kv_client::{Client, Error, Rejection};

/// The maximum batch size. The cluster caches a transaction's results in the client's session, so that a retry can
/// recover a lost response. The results of a batch must fit in that cache.
const STEPS_PER_TRANSACTION: usize = 100;

// A guarded delete has the longest result: a flag and a count.
const _: () = assert!(STEPS_PER_TRANSACTION * (1 + size_of::<u64>()) <= KEPT_RESULT_BYTES);

pub(super) enum Written {
    /// The transaction ran, and left the store at this revision.
    At(u64),
    /// All steps were skipped.
    Nothing,
    ConditionFailed,
}

/// Takes as many steps as fit into one transaction, or returns `None` after the last one.
pub(super) fn next_batch(
    steps: &mut Peekable<impl Iterator<Item = Result<Step>>>,
) -> Result<Option<Vec<Step>>> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while let Some(next) = steps.peek() {
        // The key is sent twice: in the guard and in the write.
        bytes += next.as_ref().map_or(0, |step| 2 * step.key.len() + step.value.len());
        if batch.len() == STEPS_PER_TRANSACTION || (bytes > MAX_VALUE_BYTES && !batch.is_empty()) {
            break;
        }
        batch.extend(steps.next().transpose()?);
    }
    Ok(Some(batch).filter(|batch| !batch.is_empty()))
}

/// Writes each group of steps in its own transaction, and returns the groups with their results. The
/// transactions are pipelined to share fsyncs, so they may apply in any order, and any of them may fail.
pub(super) async fn write_all<'a>(
    client: &Client,
    groups: impl Iterator<Item = &'a mut [Step]>,
    condition: Option<Comparison<'_>>,
) -> Vec<(&'a mut [Step], Result<Written, Error>)> {
    let writes = groups.map(|group| async move {
        let result = write(client, group, condition).await;
        (group, result)
    });
    join_all(writes).await
}

/// Writes a batch if `condition` holds, and marks the steps that had to be skipped.
async fn write(
    client: &Client,
    batch: &mut [Step],
    condition: Option<Comparison<'_>>,
) -> Result<Written, Error> {
    loop {
        let mut pending: Vec<_> = batch.iter_mut().filter(|step| step.action.writes()).collect();
        let Some((first, others)) = pending.split_first() else { return Ok(Written::Nothing) };
        let mut transaction =
            others.iter().fold(Transaction::of(guarded_write(first)), |transaction, step| {
                transaction.then(guarded_write(step))
            });
        transaction.compare.extend(condition);
        match client.wide_transaction(transaction).await {
            Ok(response) if !response.value.succeeded => return Ok(Written::ConditionFailed),
            Ok(response) => {
                for (step, result) in pending.into_iter().zip(response.value.results) {
                    if matches!(result, OperationResult::Transaction(nested) if !nested.succeeded) {
                        step.action = Action::Changed;
                    }
                }
                return Ok(Written::At(response.revision));
            }
            // Nothing was written. Retry without the keys attached to the missing lease.
            Err(Error::Rejected(Rejection::LeaseUnknown { lease }))
                if pending.iter().any(|step| step.lease == lease) =>
            {
                for step in pending.iter_mut().filter(|step| step.lease == lease) {
                    step.action = Action::LeaseEnded;
                }
            }
            Err(error) => return Err(error),
        }
    }
}

fn guarded_write(step: &Step) -> Operation<'_> {
    let Step { key, value, lease, mod_revision, action, .. } = step;
    let operation = match action {
        Action::Delete => Operation::delete(key),
        _ => Operation::Put(Put { key, value: Some(value), lease: Some(*lease), previous: false }),
    };
    Operation::Transaction(
        Transaction::of(operation).when(Comparison::equal(key, Target::ModRevision(*mod_revision))),
    )
}
