//! Decides what each part of the node may do until the next memory measurement.
//!
//! [`MemoryPlan::new`] is a pure function. The [monitor](super::monitor) gathers its inputs and carries out the result.

use super::pressure::{MemoryLevel, Reading};
use super::system::HUGE_PAGE_BYTES;
use crate::limits::affordable_workers;

/// The inputs of a plan besides the measurement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    /// The store size that the voters have memory for.
    pub(super) cluster_ceiling: u64,
    /// The bytes kept alive only by readers' copies of the store.
    pub(super) pinned_by_copies: u64,
    pub(super) has_waiting_writes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionPolicy {
    Accept,
    RefuseNew,
    /// Refuse new connections, and close some open ones if the shortage persists.
    Shed,
}

/// All decisions that follow from one measurement. Budgets are in bytes; the [`Reading`] methods of the same names
/// explain them.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemoryPlan {
    pub(super) level: MemoryLevel,
    pub(super) spare: u64,
    pub(super) for_writes: u64,
    pub(super) for_copies: u64,
    pub(super) for_clients: u64,
    pub(super) for_entries: i64,
    pub(super) for_journal: u64,
    pub(super) connections: ConnectionPolicy,
    /// Whether to cancel the requests of stalled clients, because writes are waiting for that memory.
    pub(super) evicts_stalled_clients: bool,
    pub(super) allows_huge_pages: bool,
    /// Whether the allocator returns freed memory to the kernel without its usual delay.
    pub(super) purges_immediately: bool,
}

impl MemoryPlan {
    pub(super) fn new(reading: &Reading, demand: Demand) -> Self {
        let level = reading.level();
        let spare = reading.spare().max(0).cast_unsigned();
        // Hysteresis: without a margin, the node would close connections that it just accepted.
        let accept_margin = reading.headroom().cast_unsigned() / 8;
        let connections = if reading.fits_connections(accept_margin) {
            ConnectionPolicy::Accept
        } else if reading.fits_connections(0) {
            ConnectionPolicy::RefuseNew
        } else {
            ConnectionPolicy::Shed
        };
        Self {
            level,
            spare,
            for_writes: reading.for_writes(demand.cluster_ceiling),
            for_copies: reading.for_copies(demand.pinned_by_copies),
            for_clients: reading.for_clients(),
            for_entries: reading.for_entries(demand.pinned_by_copies),
            for_journal: reading.for_journal(),
            connections,
            evicts_stalled_clients: demand.has_waiting_writes && level >= MemoryLevel::Scarce,
            allows_huge_pages: spare >= HUGE_PAGE_BYTES,
            purges_immediately: level >= MemoryLevel::Pressure
                || reading.workers > affordable_workers(reading.limit),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ConnectionPolicy::{Accept, RefuseNew, Shed};
    use super::MemoryLevel::{Exhausted, Normal, Pressure, Scarce};
    use super::*;
    use crate::store::Footprint;

    const MIB: u64 = 1 << 20;
    const IDLE: Demand = Demand { cluster_ceiling: u64::MAX, pinned_by_copies: 0, has_waiting_writes: false };

    /// A node with a limit of 512 MiB. The arguments are in MiB.
    fn reading(resident: u64, live: u64) -> Reading {
        let store = Footprint { live: live * MIB, ..Footprint::default() };
        Reading { limit: 512 * MIB, resident: resident * MIB, store, ..Reading::default() }
    }

    #[test]
    fn restrictions_begin_at_their_watermarks() {
        // Resident MiB, level, MiB for [writes, copies, clients], MiB for entries, connections, eviction.
        let table = [
            (392, Normal, [26, 70, 80], 100, Accept, false),
            (393, Pressure, [26, 69, 79], 99, Accept, false),
            (430, Pressure, [1, 32, 42], 62, Accept, false),
            (432, Pressure, [0, 30, 40], 60, Accept, false),
            (462, Pressure, [0, 1, 20], 30, Accept, false),
            (463, Scarce, [0, 1, 20], 29, Accept, true),
            (482, Scarce, [0, 1, 20], 10, Accept, true),
            (483, Exhausted, [0, 1, 20], 9, Shed, true),
            (493, Exhausted, [0, 1, 20], -1, Shed, true),
        ];
        for row @ (resident, level, ..) in table {
            let reading = reading(resident, 350);
            let plan = MemoryPlan::new(&reading, Demand { has_waiting_writes: true, ..IDLE });
            let budgets = [plan.for_writes, plan.for_copies, plan.for_clients].map(|bytes| bytes / MIB);
            let entries = plan.for_entries >> 20;
            assert_eq!(
                (resident, plan.level, budgets, entries, plan.connections, plan.evicts_stalled_clients),
                row
            );
            assert_eq!(plan.purges_immediately, level != Normal, "{row:?}");
            assert!(!MemoryPlan::new(&reading, IDLE).evicts_stalled_clients, "{row:?}");
        }
    }

    #[test]
    fn new_connections_are_refused_before_open_ones_are_closed() {
        for (connections, expected) in [(400, Accept), (410, RefuseNew), (420, Shed)] {
            let reading = Reading { connections: connections * MIB, ..reading(33 + connections, 1) };
            assert_eq!(MemoryPlan::new(&reading, IDLE).connections, expected, "{connections} MiB");
        }
    }

    #[test]
    fn the_cluster_ceiling_limits_writes_and_pinned_memory_limits_entries() {
        let demand = Demand { cluster_ceiling: 355 * MIB, pinned_by_copies: 11 * MIB, ..IDLE };
        let plan = MemoryPlan::new(&reading(392, 350), demand);
        assert_eq!((plan.for_writes, plan.for_copies, plan.for_entries), (5 * MIB, 81 * MIB, 85 << 20));
    }
}
