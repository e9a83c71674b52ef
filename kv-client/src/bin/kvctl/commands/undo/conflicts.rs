//! Finds the keys that `kvctl undo` must skip, because a client has since deleted them or their lease has ended.
//!
//! Invariant (no lost delete): undoing a change never resurrects a key that a client deleted after that change.
//!
//! A conditional write cannot ensure this, because a key that was recreated and deleted again looks the same as one
//! that stayed absent. So `kvctl undo` checks the history for deletes before and after each transaction. If the second
//! check shows that the transaction resurrected a key, the command deletes that key again. If the revisions to check
//! are compacted while the command runs, it warns and continues.

use std::collections::btree_map::{BTreeMap, Entry};

use bytes::Bytes;
use kv_client::command::{Comparison, Operation, RangeQuery, Target, Transaction};
use kv_client::internal::undo::{Action, Step, is_lock};
use kv_client::{Cause, Client, Error, Rejection, Watch};

use super::history::compacted_before;

/// Tracks the keys in a range that were deleted after a given revision.
pub(super) struct LaterDeletes<'a> {
    client: &'a Client,
    range: RangeQuery,
    watch: Watch,
    /// Whether the undo plan includes the lowest possible key, `\0`. If so, `Watch::next_through` must disable an
    /// optimisation that can miss changes to that key.
    has_lowest_key: bool,
    /// The revision at which each key was first deleted.
    deleted_at: BTreeMap<Bytes, u64>,
    has_warned: bool,
}

fn watch_deletes(client: &Client, range: &RangeQuery, from: u64) -> Watch {
    client.watch_range(&range.start, &range.end).only_deletes().since(from)
}

impl<'a> LaterDeletes<'a> {
    pub(super) fn new(client: &'a Client, range: RangeQuery, after: u64, first_key: &[u8]) -> Self {
        Self {
            client,
            watch: watch_deletes(client, &range, after + 1),
            range,
            has_lowest_key: first_key == [0],
            deleted_at: BTreeMap::new(),
            has_warned: false,
        }
    }

    /// Counts the deleted keys that an undo to `revision` could restore, and returns the last revision that
    /// deleted one. Newer keys, expired keys and locks do not count.
    pub(super) async fn restorable(&self, revision: u64) -> Result<Option<(usize, u64)>, Error> {
        if self.deleted_at.is_empty() {
            return Ok(None);
        }
        let mut earlier = self.client.scan(RangeQuery { revision, keys_only: true, ..self.range.clone() });
        let mut leases = LeaseCache::default();
        let mut revisions = Vec::new();
        while let Some(record) = earlier.next().await? {
            if let Some(deleted_at) = self.deleted_at.get(&record.key)
                && !is_lock(&record.key, record.meta.lease)
                && !leases.has_ended(self.client, record.meta.lease).await?
            {
                revisions.push(*deleted_at);
            }
        }
        Ok(revisions.iter().max().map(|last| (revisions.len(), *last)))
    }

    pub(super) async fn read_all(&mut self, through: u64) -> Result<(), Error> {
        while let Some(update) = self.watch.next_through(through, self.has_lowest_key).await? {
            for change in update.changes {
                self.deleted_at.entry(Bytes::copy_from_slice(&change.key)).or_insert(update.revision);
            }
        }
        Ok(())
    }

    /// Like [`read_all`](Self::read_all), but skips compacted revisions.
    pub(super) async fn read_available(&mut self, through: u64) -> Result<(), Error> {
        while let Err(error) = self.read_all(through).await {
            let next = self.watch.seen() + 1;
            let oldest = compacted_before(&error).ok_or(error)?;
            if !self.has_warned {
                say!(
                    "warning: revision {next} is compacted, so later deletes can no longer be detected. If \
                     another client has written and then deleted a key since that revision, the undo may restore \
                     that key"
                );
                self.has_warned = true;
            }
            self.watch = watch_deletes(self.client, &self.range, oldest.max(next + 1));
        }
        Ok(())
    }

    pub(super) fn skip_if_deleted(&self, step: &mut Step) {
        if step.action.writes() && self.deleted_at.contains_key(&step.key) {
            step.action = Action::Changed;
        }
    }

    /// Deletes each key that `batch` restored at `revision` even though a client had deleted it in the meantime. See
    /// invariant `no lost delete`.
    pub(super) async fn revert_conflicts(&mut self, batch: &mut [Step], revision: u64) -> Result<(), Error> {
        self.read_available(revision).await?;
        for step in batch {
            // The watch also reports the undo's own deletes, so remove each finished key to keep the map small.
            let deleted_at = self.deleted_at.remove(&step.key);
            if step.action == Action::Restore && deleted_at.is_some_and(|deleted_at| deleted_at < revision) {
                let is_unchanged = Comparison::equal(&step.key, Target::ModRevision(revision));
                let delete = Transaction::of(Operation::delete(&step.key)).when(is_unchanged);
                self.client.wide_transaction(delete).await?;
                step.action = Action::Changed;
            }
        }
        Ok(())
    }
}

/// Caches whether each lease has expired or been revoked.
#[derive(Default)]
pub(super) struct LeaseCache(BTreeMap<u64, bool>);

impl LeaseCache {
    pub(super) async fn has_ended(&mut self, client: &Client, lease: u64) -> Result<bool, Error> {
        let vacant = match self.0.entry(lease) {
            _ if lease == 0 => return Ok(false),
            Entry::Occupied(cached) => return Ok(*cached.get()),
            Entry::Vacant(vacant) => vacant,
        };
        let has_ended = match client.show_lease(lease).await {
            Err(Error::Rejected(Rejection::LeaseUnknown { .. })) => true,
            // If the user may not inspect the lease, assume that it exists. The write checks it again.
            Ok(_) | Err(Error::NotApplied(Cause::Refused(_))) => false,
            Err(error) => return Err(error),
        };
        Ok(*vacant.insert(has_ended))
    }
}
