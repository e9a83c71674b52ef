//! The leases, and the keys that belong to them.
//!
//! The store does not measure the time since the last renewal of a lease. The leader measures this
//! time, and proposes a command that ends the lease.

use std::ops::Bound;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};

use crate::store::hash::HashSum;
use crate::store::record;

/// A lease. When a lease ends, the store deletes the keys that belong to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The id of the lease. After the end of the lease, a new lease can have the same id.
    pub id: u64,
    /// The time to live in milliseconds.
    pub ttl_ms: u64,
    /// The index of the entry that granted the lease.
    pub granted: u64,
    /// The cluster time at which the lease ends, in microseconds, or 0 if no deadline is recorded.
    /// The leader records a deadline when half of the time to live has passed without a renewal.
    pub deadline: u64,
}

/// The list of all leases at one moment. A clone takes constant time.
#[derive(Clone, Debug, Default)]
pub struct LeaseList(OrdMap<u64, Lease>);

impl LeaseList {
    /// Returns the leases that are different in the list `later`, each with its id and its new
    /// state. `None` means that the lease has ended. The running time depends on the number of
    /// differences, and not on the number of leases.
    pub fn changes_to(&self, later: &Self) -> impl Iterator<Item = (u64, Option<Lease>)> {
        self.0.diff(&later.0).map(|change| match change {
            DiffItem::Add(id, lease) | DiffItem::Update { new: (id, lease), .. } => (*id, Some(*lease)),
            DiffItem::Remove(id, _) => (*id, None),
        })
    }
}

/// All leases, and the keys that belong to them. A clone takes constant time.
///
/// Invariant (keys): for each key that exists and has a lease, `keys` contains the lease and the
/// key.
#[derive(Clone, Debug, Default)]
pub(in crate::store) struct Leases {
    by_id: OrdMap<u64, Lease>,
    keys: OrdSet<(u64, Arc<[u8]>)>,
    sum: HashSum,
}

impl Leases {
    /// Adds a lease. Returns `None` if a lease with this id exists.
    pub(in crate::store) fn add(&mut self, lease: Lease) -> Option<()> {
        if self.contains(lease.id) {
            return None;
        }
        self.sum.add(&record::lease(lease));
        self.by_id.insert(lease.id, lease);
        Some(())
    }

    /// Removes a lease, but not its keys. Returns whether the lease existed.
    pub(in crate::store) fn remove(&mut self, lease: u64) -> bool {
        let lease = self.by_id.remove(&lease);
        if let Some(lease) = lease {
            self.sum.remove(&record::lease(lease));
        }
        lease.is_some()
    }

    pub(in crate::store) fn contains(&self, lease: u64) -> bool {
        self.by_id.contains_key(&lease)
    }

    pub(in crate::store) fn get(&self, lease: u64) -> Option<Lease> {
        self.by_id.get(&lease).copied()
    }

    /// All leases, in ascending order of their ids.
    pub(in crate::store) fn iter(&self) -> impl Iterator<Item = Lease> {
        self.by_id.values().copied()
    }

    /// The greatest id of all leases, or `None` if there is no lease.
    pub(in crate::store) fn last(&self) -> Option<u64> {
        self.by_id.get_max().map(|(lease, _)| *lease)
    }

    pub(in crate::store) fn len(&self) -> u64 {
        self.by_id.len() as u64
    }

    pub(in crate::store) fn list(&self) -> LeaseList {
        LeaseList(self.by_id.clone())
    }

    pub(in crate::store) const fn sum(&self) -> HashSum {
        self.sum
    }

    /// Returns the keys of a lease in ascending order.
    pub(in crate::store) fn keys_of(&self, lease: u64) -> impl Iterator<Item = &[u8]> {
        let first = (lease, Arc::default());
        let keys = self.keys.range((Bound::Included(first), Bound::Unbounded));
        keys.take_while(move |(owner, _)| *owner == lease).map(|(_, key)| &key[..])
    }

    /// Returns the first key of a lease that is not less than `from`.
    pub(in crate::store) fn key_from(&self, lease: u64, from: &[u8]) -> Option<&[u8]> {
        let (owner, key) = self.keys.get_next(&(lease, Arc::from(from)))?;
        (*owner == lease).then_some(key)
    }

    /// Records that a key now belongs to the lease `to` instead of `from`. The value 0 means no
    /// lease.
    pub(super) fn moved(&mut self, key: &[u8], from: u64, to: u64) {
        if from == to {
            return;
        }
        if from != 0 {
            self.keys.remove(&(from, Arc::from(key)));
        }
        if to != 0 {
            self.keys.insert((to, Arc::from(key)));
        }
    }
}
