//! Turns one measurement into the memory that each part of the node may take.
//!
//! ```text
//! 0                                                  the headroom                          limit
//! ├── store, buffers ── reserve for deleting all keys ──┼── clients, copies ──┼─ entries ─┼─ kernel ─┤
//!                                                     room                  spare       free
//! ```
//! The store grows until `room` is used up. The calls of clients and the copies of the store wait or end when `spare` is
//! used up, and the node stops applying when `free` is. So each part yields before the next one must.

use crate::store::Footprint;

const MIB: u64 = 1 << 20;

/// The part of the headroom that does not depend on the limit. Half of it serves the longest requests.
const FIXED_HEADROOM_BYTES: u64 = 48 * MIB;

/// The memory of a busy node without data. Only estimates use it.
const BASE_BYTES: u64 = 32 * MIB;

/// One measurement.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reading {
    pub(super) limit: u64,
    pub(super) resident: u64,
    /// The part of `resident` that ends with running calls and with the copies of the store.
    pub(super) transient: u64,
    pub(super) store: Footprint,
}

const fn headroom(limit: u64) -> u64 {
    let usual = FIXED_HEADROOM_BYTES + limit / 16;
    if usual < limit / 2 { usual } else { limit / 2 }
}

/// Estimates the limit with which a node accepts writes to this store. The allocator rounds sizes up by at most a quarter.
pub(crate) const fn needed_limit(store: Footprint) -> u64 {
    let used = (store.size() / 4).saturating_mul(5).saturating_add(store.deletion);
    (used.saturating_add(BASE_BYTES + FIXED_HEADROOM_BYTES) / 15).saturating_mul(16)
}

impl Reading {
    pub(super) const fn headroom(&self) -> i64 {
        headroom(self.limit).cast_signed()
    }

    pub(super) const fn free(&self) -> i64 {
        self.limit.cast_signed() - self.headroom() / 4 - self.resident.cast_signed()
    }

    pub(super) const fn spare(&self) -> i64 {
        self.free() - self.headroom() / 4 - self.store.deletion.cast_signed()
    }

    const fn room(&self) -> i64 {
        self.spare() - self.headroom() / 2 + self.transient.cast_signed()
    }

    const fn lasting(&self) -> u64 {
        self.resident.saturating_sub(self.transient)
    }

    /// The size to which the store can grow, as the quota counts it. It is an estimate while much memory is left, and
    /// becomes exact as the store approaches it.
    pub(super) fn capacity(&self) -> u64 {
        let size = self.store.size();
        let cost = (self.lasting() + self.store.deletion).saturating_sub(BASE_BYTES);
        let percent = (100 * cost / size.max(BASE_BYTES)).clamp(125, 250).cast_signed();
        size.saturating_add_signed(self.room() / percent * 100)
    }

    /// Whether the node must soon delay clients or drop history, unless it frees memory.
    pub(super) fn is_under_pressure(&self) -> bool {
        let needed = self.store.size() + self.store.history / 4 + self.headroom().cast_unsigned() / 4;
        self.capacity() < needed || self.spare() < self.headroom() / 2
    }

    /// The memory that the size of the store does not explain.
    pub(super) const fn unexplained(&self) -> u64 {
        self.lasting().saturating_sub(self.store.size() / 4 * 5 + BASE_BYTES)
    }

    /// The memory for the calls of clients. It never ends, because reads and deletes need some.
    pub(super) fn for_clients(&self) -> u64 {
        self.spare().max(self.headroom() / 4).cast_unsigned()
    }

    /// Whether the node refuses the bytes of clients that it cannot delay.
    pub(super) const fn is_exhausted(&self) -> bool {
        self.free() < self.headroom() / 8
    }

    /// The memory that entries may take, if the copies of the store keep `kept` bytes. Such copies end soon, so entries
    /// wait for that before the memory is exhausted.
    pub(super) const fn for_entries(&self, kept: u64) -> i64 {
        let has_copies = kept.cast_signed() > self.headroom() / 8;
        self.free() - if has_copies { self.headroom() * 3 / 16 } else { 0 }
    }

    /// What the copies of the store may keep, if they keep `kept` bytes now. They end before writes stand still.
    pub(super) fn for_copies(&self, kept: u64) -> u64 {
        kept.saturating_add_signed(self.spare() - self.headroom() / 8).max(MIB)
    }

    /// The bytes by which further writes may make the store larger, if its size may reach `ceiling`.
    pub(super) fn for_writes(&self, ceiling: u64) -> u64 {
        let in_store = ceiling.min(self.capacity()).saturating_sub(self.store.size());
        // A running write is also in the log and in the buffers for the peers.
        in_store.min(self.spare().max(0).cast_unsigned() / 3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node with 512 MiB, whose headroom is 80 MiB.
    fn reading(resident: u64, transient: u64, live: u64, deletion: u64) -> Reading {
        let store = Footprint { live: live * MIB, history: 0, deletion: deletion * MIB };
        Reading { limit: 512 * MIB, resident: resident * MIB, transient: transient * MIB, store }
    }

    #[test]
    fn a_node_without_pressure_limits_nothing() {
        let idle = reading(64, 0, 40, 2);
        assert!(!idle.is_under_pressure() && !idle.is_exhausted());
        assert!(idle.capacity() > 300 * MIB && idle.for_writes(u64::MAX) > 100 * MIB);
        assert!(idle.for_clients() > 320 * MIB && idle.for_copies(0) > 320 * MIB);
    }

    #[test]
    fn the_calls_of_clients_delay_writes_and_take_no_room_from_the_store() {
        let (calm, busy) = (reading(200, 0, 140, 0), reading(472, 272, 140, 0));
        assert_eq!(busy.capacity(), calm.capacity());
        assert_eq!((busy.for_writes(u64::MAX), busy.for_clients()), (0, 20 * MIB));
        assert!(busy.is_under_pressure() && busy.free() > 0);
    }

    #[test]
    fn a_full_store_leaves_memory_for_clients_and_for_deleting_all_keys() {
        let full = reading(200, 0, 170, 232);
        assert_eq!((full.capacity(), full.for_writes(u64::MAX)), (170 * MIB, 0));
        assert_eq!(full.for_clients(), 40 * MIB);
        assert!(!reading(432, 0, 0, 0).is_exhausted());
    }

    #[test]
    fn the_estimated_limit_has_room_for_its_store() {
        let store = Footprint { live: 1000 * MIB, history: 200 * MIB, deletion: 70 * MIB };
        let limit = needed_limit(store);
        assert!(Reading { limit, resident: 1520 * MIB, transient: 0, store }.capacity() > store.size());
        assert!(limit < 1800 * MIB);
    }
}
