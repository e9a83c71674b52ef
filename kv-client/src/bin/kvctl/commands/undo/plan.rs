//! Finds the changes that give a range the keys and values of an earlier revision.

use std::cmp::Ordering;
use std::collections::btree_map::{BTreeMap, Entry};

use bytes::Bytes;
use kv_client::command::RangeQuery;
use kv_client::{Cause, Client, Error, Record, Rejection};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// The key was deleted, and is created again.
    Restore,
    /// The key gets its earlier value and lease.
    Revert,
    /// The key did not exist.
    Delete,
    /// The key stays as it is, because its earlier lease has ended. Without a lease, it would never expire.
    LeaseEnded,
    /// The key stays as it is, because a client has changed it after the compared revision.
    Changed,
}

impl Action {
    pub(super) const ALL: [Self; 5] =
        [Self::Restore, Self::Revert, Self::Delete, Self::LeaseEnded, Self::Changed];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Restore => "restore",
            Self::Revert => "revert",
            Self::Delete => "delete",
            Self::LeaseEnded => "skip-expired",
            Self::Changed => "skip-changed",
        }
    }

    pub(super) const fn writes(self) -> bool {
        matches!(self, Self::Restore | Self::Revert | Self::Delete)
    }
}

pub(super) struct Change {
    pub(super) action: Action,
    pub(super) key: Bytes,
    /// The earlier value and lease.
    pub(super) value: Bytes,
    pub(super) lease: u64,
    /// The last change of the key at the compared revision, or 0 if it did not exist.
    pub(super) mod_revision: u64,
}

/// Compares the keys of `earlier` with those at `as_of`. Returns that revision, and the changes in the order of their
/// keys. The changes contain their values, so a compaction cannot interrupt the undo.
pub(super) async fn compare(
    client: &Client,
    earlier: RangeQuery,
    as_of: Option<u64>,
) -> Result<(u64, Vec<Change>), Error> {
    // This read also fails if the earlier revision does not exist yet.
    let newest = client.range(RangeQuery { limit: 1, keys_only: true, ..earlier.clone() }).await?.revision;
    let as_of = as_of.unwrap_or(newest);
    let (mut olds, mut news) =
        (client.scan(earlier.clone()), client.scan(RangeQuery { revision: as_of, ..earlier }));
    let (mut old, mut new, mut changes) = (olds.next().await?, news.next().await?, Vec::new());
    loop {
        let order = match (&old, &new) {
            (None, None) => break,
            (Some(old), Some(new)) => old.key.cmp(&new.key),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
        };
        changes
            .extend(change(old.as_ref().filter(|_| order.is_le()), new.as_ref().filter(|_| order.is_ge())));
        if order.is_le() {
            old = olds.next().await?;
        }
        if order.is_ge() {
            new = news.next().await?;
        }
    }
    skip_ended_leases(client, &mut changes).await?;
    Ok((as_of, changes))
}

/// The change that turns `new` into `old`, which are versions of the same key.
fn change(old: Option<&Record>, new: Option<&Record>) -> Option<Change> {
    let action = match (old, new) {
        (Some(old), Some(new)) if (&old.value, old.meta.lease) == (&new.value, new.meta.lease) => {
            return None;
        }
        (Some(_), Some(_)) => Action::Revert,
        (Some(_), None) => Action::Restore,
        (None, _) => Action::Delete,
    };
    // Copies do not keep the whole page in memory.
    Some(Change {
        action,
        key: Bytes::copy_from_slice(&old.or(new)?.key),
        value: old.map(|old| Bytes::copy_from_slice(&old.value)).unwrap_or_default(),
        lease: old.map_or(0, |old| old.meta.lease),
        mod_revision: new.map_or(0, |new| new.meta.mod_revision),
    })
}

async fn skip_ended_leases(client: &Client, changes: &mut [Change]) -> Result<(), Error> {
    let mut has_ended = BTreeMap::from([(0, false)]);
    for change in changes {
        if let Entry::Vacant(unknown) = has_ended.entry(change.lease) {
            unknown.insert(match client.show_lease(change.lease).await {
                Err(Error::Rejected(Rejection::LeaseUnknown { .. })) => true,
                // The user may lack the permission to see the lease. The write checks each lease again.
                Ok(_) | Err(Error::NotApplied(Cause::Refused(_))) => false,
                Err(error) => return Err(error),
            });
        }
        if has_ended[&change.lease] {
            change.action = Action::LeaseEnded;
        }
    }
    Ok(())
}
