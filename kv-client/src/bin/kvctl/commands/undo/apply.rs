//! Carries out the steps of an undo.
//!
//! Invariant (no lost write): each step compares its key with the state at the end of the mistake, in the transaction that
//! makes the change. So a key that a client has written since then keeps that write.
//!
//! Invariant (no lost delete): a comparison cannot see that an absent key was written and deleted again. So the undo reads
//! the deletions from the history, before and after each transaction. It takes back a step that has met one in between.

use std::collections::btree_map::{BTreeMap, Entry};

use bytes::Bytes;
use kv_client::command::{
    Comparison, KEPT_RESULT_BYTES, MAX_VALUE_BYTES, Operation, OperationResult, Put, RangeQuery, Target,
    Transaction,
};
use kv_client::undo::{Action, Step};
use kv_client::{Cause, Client, Error, Rejection, Watch};

use super::newest_revision;

/// The results of this many steps are short enough for the session, which needs them after a lost answer.
const STEPS_PER_TRANSACTION: usize = 100;

// A guarded delete has the longest result: a flag and a count.
const _: () = assert!(STEPS_PER_TRANSACTION * (1 + size_of::<u64>()) <= KEPT_RESULT_BYTES);

pub(super) struct Undo<'a> {
    client: &'a Client,
    deletions: Watch,
    has_lowest_key: bool,
    /// The first deletion of each key after the plan.
    deleted_at: BTreeMap<Bytes, u64>,
}

impl<'a> Undo<'a> {
    /// Marks the steps whose key has changed after `checked_through`, or whose lease has ended.
    pub(super) async fn prepare(
        client: &'a Client,
        range: RangeQuery,
        checked_through: u64,
        steps: &mut [Step],
    ) -> Result<Self, Error> {
        let deletions =
            client.watch_range(&range.start, &range.end).only_deletes().since(checked_through + 1);
        let has_lowest_key = steps.first().is_some_and(|step| step.key[..] == [0]);
        let mut undo = Self { client, deletions, has_lowest_key, deleted_at: BTreeMap::new() };
        if steps.is_empty() {
            return Ok(undo);
        }
        let newest = newest_revision(client, &range).await?;
        let mut scan = client.scan(RangeQuery { keys_only: true, revision: newest, ..range });
        while let Some(record) = scan.next().await? {
            if let Ok(at) = steps.binary_search_by(|step| step.key.cmp(&record.key))
                && steps[at].mod_revision != record.meta.mod_revision
            {
                steps[at].action = Action::Changed;
            }
        }
        undo.read_deletions(newest).await?;
        undo.skip_deleted(steps);
        skip_ended_leases(client, steps).await?;
        Ok(undo)
    }

    /// The number of keys that were deleted after the plan, and the last of those revisions.
    pub(super) fn later_deletions(&self) -> Option<(usize, u64)> {
        self.deleted_at.values().max().map(|last| (self.deleted_at.len(), *last))
    }

    async fn read_deletions(&mut self, revision: u64) -> Result<(), Error> {
        while let Some(update) = self.deletions.next_through(revision, self.has_lowest_key).await? {
            for change in update.changes {
                self.deleted_at.entry(Bytes::copy_from_slice(&change.key)).or_insert(update.revision);
            }
        }
        Ok(())
    }

    fn skip_deleted(&self, steps: &mut [Step]) {
        for step in
            steps.iter_mut().filter(|step| step.action.writes() && self.deleted_at.contains_key(&step.key))
        {
            step.action = Action::Changed;
        }
    }

    /// Makes the changes, and marks those that had to be left out. An error comes with the number of finished steps.
    pub(super) async fn apply(&mut self, steps: &mut [Step]) -> Result<(), (usize, Error)> {
        let mut done = 0;
        while done < steps.len() {
            let mut bytes = 0;
            let fits = |step: &&Step| {
                bytes += 2 * step.key.len() + step.value.len();
                bytes <= MAX_VALUE_BYTES
            };
            let count = steps[done..].iter().take(STEPS_PER_TRANSACTION).take_while(fits).count().max(1);
            let batch = &mut steps[done..done + count];
            self.skip_deleted(batch);
            let written = self.write(batch).await.map_err(|error| (done, error))?;
            done += count;
            if let Some(revision) = written {
                self.take_back(batch, revision).await.map_err(|error| (done, error))?;
            }
        }
        Ok(())
    }

    /// Returns the revision after the transaction, if there was one.
    async fn write(&self, batch: &mut [Step]) -> Result<Option<u64>, Error> {
        loop {
            let mut open: Vec<_> = batch.iter_mut().filter(|step| step.action.writes()).collect();
            let Some((first, others)) = open.split_first() else { return Ok(None) };
            let all =
                others.iter().fold(Transaction::of(guarded(first)), |all, step| all.then(guarded(step)));
            match self.client.wide_transaction(all).await {
                Ok(response) => {
                    for (step, result) in open.into_iter().zip(response.value.results) {
                        if matches!(result, OperationResult::Transaction(nested) if !nested.succeeded) {
                            step.action = Action::Changed;
                        }
                    }
                    return Ok(Some(response.revision));
                }
                // The transaction has changed nothing, and runs again without the keys of this lease.
                Err(Error::Rejected(Rejection::LeaseUnknown { lease }))
                    if open.iter().any(|step| step.lease == lease) =>
                {
                    open.iter_mut()
                        .filter(|step| step.lease == lease)
                        .for_each(|step| step.action = Action::LeaseEnded);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Enforces invariant `no lost delete`, for a batch that was written at `revision`.
    async fn take_back(&mut self, batch: &mut [Step], revision: u64) -> Result<(), Error> {
        self.read_deletions(revision).await?;
        for step in batch.iter_mut().filter(|step| step.action == Action::Restore) {
            if self.deleted_at.get(&step.key).is_some_and(|deleted_at| *deleted_at < revision) {
                let is_unchanged = Comparison::equal(&step.key, Target::ModRevision(revision));
                self.client
                    .wide_transaction(Transaction::of(Operation::delete(&step.key)).when(is_unchanged))
                    .await?;
                step.action = Action::Changed;
            }
        }
        Ok(())
    }
}

/// Enforces invariant `no lost write`.
fn guarded(step: &Step) -> Operation<'_> {
    let Step { key, value, lease, mod_revision, action, .. } = step;
    let operation = match action {
        Action::Delete => Operation::delete(key),
        _ => Operation::Put(Put { key, value: Some(value), lease: Some(*lease), previous: false }),
    };
    Operation::Transaction(
        Transaction::of(operation).when(Comparison::equal(key, Target::ModRevision(*mod_revision))),
    )
}

async fn skip_ended_leases(client: &Client, steps: &mut [Step]) -> Result<(), Error> {
    let mut has_ended = BTreeMap::from([(0, false)]);
    for step in steps.iter_mut().filter(|step| step.action.writes()) {
        if let Entry::Vacant(unknown) = has_ended.entry(step.lease) {
            unknown.insert(match client.show_lease(step.lease).await {
                Err(Error::Rejected(Rejection::LeaseUnknown { .. })) => true,
                // The user may lack the permission to see the lease. The write checks each lease again.
                Ok(_) | Err(Error::NotApplied(Cause::Refused(_))) => false,
                Err(error) => return Err(error),
            });
        }
        if has_ended[&step.lease] {
            step.action = Action::LeaseEnded;
        }
    }
    Ok(())
}
