//! The leases, and the keys that belong to them.
//!
//! The store does not track lease renewals. The leader does, and proposes a command when a lease expires.

use std::ops::Bound;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use smallvec::SmallVec;
use triomphe::Arc;
use xxhash_rust::xxh3::xxh3_64;

use super::queue::Queue;
use super::tree::{Bounds, Keyed, Tree};
use crate::hash::HashSum;
use crate::record;

const JOURNAL_LENGTH: u64 = 1 << 17;

/// A lease. When a lease ends, the store deletes the keys that belong to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The lease id, which may be reused after the lease ends.
    pub id: u64,
    /// The TTL in milliseconds.
    pub ttl_ms: u64,
    /// The index of the log entry that granted the lease.
    pub granted: u64,
    /// The cluster time at which the lease ends, in microseconds, or 0 if no deadline is recorded.
    /// The leader records a deadline when half of the TTL has passed without a renewal.
    pub deadline: u64,
    /// The `granter_id` of the user who granted the lease, or 0 if that is unknown.
    pub granter: u64,
}

/// Identifies a user by name, because the user id changes with the password. Part of the snapshot format.
pub(crate) fn granter_id(name: &str) -> u64 {
    xxh3_64(name.as_bytes()).max(1)
}

/// A point-in-time view of all leases. Cloning takes constant time.
#[derive(Clone, Debug, Default)]
pub struct LeaseList(OrdMap<u64, Lease>);

impl LeaseList {
    /// Returns the id and new state of each lease that differs in `later`. `None` means that the lease has ended. The
    /// running time depends on the number of differences, not on the number of leases.
    pub fn changes_to(&self, later: &Self) -> impl Iterator<Item = (u64, Option<Lease>)> {
        self.0.diff(&later.0).map(|change| match change {
            DiffItem::Add(id, lease) | DiffItem::Update { new: (id, lease), .. } => (*id, Some(*lease)),
            DiffItem::Remove(id, _) => (*id, None),
        })
    }
}

/// All leases, and the keys that belong to them. A clone takes constant time.
///
/// Invariant (keys): `keys` holds a (lease, key) entry for every live key that is attached to a lease.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leases {
    by_id: OrdMap<u64, Lease>,
    keys: Tree<LeaseKey>,
    /// The number of leases of each granter that has any.
    by_granter: OrdMap<u64, u64>,
    /// The leases' contribution to the state hash.
    sum: HashSum,
    /// The ids of recently changed leases, which let the leader track changes incrementally. Not part of the replicated
    /// state.
    journal: Queue<u64>,
}

/// The big-endian id of a lease, followed by one of its keys.
#[derive(Clone, Debug)]
struct LeaseKey(Arc<[u8]>);

impl Keyed for LeaseKey {
    fn key(&self) -> &[u8] {
        &self.0
    }
}

fn lease_key(lease: u64, key: &[u8]) -> SmallVec<u8, 128> {
    let mut bytes = SmallVec::from(&lease.to_be_bytes());
    bytes.extend_from_slice_copy(key);
    bytes
}

/// Calls `use_bounds` with the range of `Leases::keys` that holds the lease's keys, starting at the key `from`.
fn with_lease_bounds<R>(lease: u64, from: &[u8], use_bounds: impl FnOnce(Bounds<'_>) -> R) -> R {
    let next = lease.checked_add(1).map(u64::to_be_bytes);
    let end = next.as_ref().map_or(Bound::Unbounded, |next| Bound::Excluded(&next[..]));
    use_bounds((Bound::Included(&lease_key(lease, from)), end))
}

impl Leases {
    /// Adds a lease. Returns `None` if a lease with this id exists.
    pub(crate) fn add(&mut self, lease: Lease) -> Option<()> {
        if self.contains(lease.id) {
            return None;
        }
        self.sum.add(&record::lease(lease));
        self.by_id.insert(lease.id, lease);
        if lease.granter != 0 {
            *self.by_granter.entry(lease.granter).or_default() += 1;
        }
        self.record_change(lease.id);
        Some(())
    }

    /// Sets the deadline of lease `id`, provided that it was granted at log index `granted`.
    pub(crate) fn set_deadline(&mut self, id: u64, granted: u64, deadline: u64) {
        let Some(lease) = self.by_id.get_mut(&id).filter(|lease| lease.granted == granted) else { return };
        self.sum.remove(&record::lease(*lease));
        lease.deadline = deadline;
        self.sum.add(&record::lease(*lease));
        self.record_change(id);
    }

    fn record_change(&mut self, id: u64) {
        self.journal.push(id);
        if self.journal.end() - self.journal.start() > JOURNAL_LENGTH {
            self.journal.pop();
        }
    }

    /// The number of lease changes since the store was created or restored.
    pub(crate) const fn change_count(&self) -> u64 {
        self.journal.end()
    }

    /// Returns the lease id in journal entry `number`, or `None` if that entry is not in the journal.
    pub(crate) fn journal_entry(&self, number: u64) -> Option<u64> {
        self.journal.get(number).copied()
    }

    /// Removes a lease, but not its keys. Returns whether the lease existed.
    pub(crate) fn remove(&mut self, lease: u64) -> bool {
        let lease = self.by_id.remove(&lease);
        if let Some(lease) = lease {
            self.sum.remove(&record::lease(lease));
            self.record_change(lease.id);
            match self.granted_by(lease.granter) {
                0 => {}
                1 => _ = self.by_granter.remove(&lease.granter),
                count => _ = self.by_granter.insert(lease.granter, count - 1),
            }
        }
        lease.is_some()
    }

    pub(crate) fn granted_by(&self, granter: u64) -> u64 {
        self.by_granter.get(&granter).copied().unwrap_or(0)
    }

    pub(crate) fn has_granters(&self) -> bool {
        !self.by_granter.is_empty()
    }

    pub(crate) fn contains(&self, lease: u64) -> bool {
        self.by_id.contains_key(&lease)
    }

    pub(crate) fn get(&self, lease: u64) -> Option<Lease> {
        self.by_id.get(&lease).copied()
    }

    /// All leases, in ascending order of their ids.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Lease> {
        self.by_id.values().copied()
    }

    /// The leases whose ids are at least `from`, in ascending order.
    pub(crate) fn iter_from(&self, from: u64) -> impl Iterator<Item = Lease> {
        self.by_id.range(from..).map(|(_, lease)| *lease)
    }

    pub(crate) fn max_id(&self) -> Option<u64> {
        self.by_id.get_max().map(|(lease, _)| *lease)
    }

    pub(crate) fn len(&self) -> u64 {
        self.by_id.len() as u64
    }

    pub(crate) fn list(&self) -> LeaseList {
        LeaseList(self.by_id.clone())
    }

    pub(crate) const fn sum(&self) -> HashSum {
        self.sum
    }

    /// Returns the keys of a lease in ascending order.
    pub(crate) fn keys_of(&self, lease: u64) -> impl Iterator<Item = &[u8]> {
        self.keys_from(lease, &[])
    }

    /// Returns a lease's keys in ascending order, starting at `from`.
    pub(crate) fn keys_from<'a>(
        &'a self,
        lease: u64,
        from: &[u8],
    ) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        with_lease_bounds(lease, from, |bounds| self.keys.range(bounds)).map(|key| &key.0[size_of::<u64>()..])
    }

    /// Returns the number of keys of a lease, in O(log n).
    pub(crate) fn key_count(&self, lease: u64) -> usize {
        with_lease_bounds(lease, &[], |bounds| self.keys.count(bounds))
    }

    /// Detaches the keys in `from..=through` from a lease.
    pub(super) fn detach(&mut self, lease: u64, from: &[u8], through: &[u8]) {
        if lease == 0 || from == through {
            return self.move_key(from, lease, 0);
        }
        self.keys.remove_range((
            Bound::Included(&lease_key(lease, from)),
            Bound::Included(&lease_key(lease, through)),
        ));
    }

    /// Moves a key from lease `from` to lease `to`. 0 means no lease.
    pub(super) fn move_key(&mut self, key: &[u8], from: u64, to: u64) {
        if from == to {
            return;
        }
        if from != 0 {
            self.keys.remove(&lease_key(from, key));
        }
        if to != 0 {
            let key = lease_key(to, key);
            self.keys.set(&key, |_| LeaseKey(Arc::from(&key[..])));
        }
    }
}
