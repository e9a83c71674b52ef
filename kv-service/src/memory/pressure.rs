//! Compares one memory measurement, a [`Reading`], with the [watermarks](super::watermarks), and estimates how much memory
//! a store needs. Everything here is pure arithmetic.
//!
//! A store's *size* is what the quota counts. Its memory use is larger, because of allocator overhead. The *headroom*
//! is the part of the memory limit that the store may not grow into.

use super::watermarks::{Watermarks, headroom, limit_for};
use crate::limits::affordable_workers;
use crate::store::Footprint;

const MIB: u64 = 1 << 20;

/// Estimated baseline memory of a busy node with an empty store.
const BASE_BYTES: u64 = 32 * MIB;

/// Estimated baseline memory of an idle node.
const IDLE_BYTES: u64 = 16 * MIB;

/// Bounds on the memory needed per 100 bytes of store size. The lower bound allows for the allocator, which rounds
/// sizes up by at most a quarter. The upper bound allows for empty keys: each counts 100 bytes in the quota and
/// reserves 144 more for its deletion.
const MIN_COST_PERCENT: u64 = 125;
const MAX_COST_PERCENT: u64 = 250;

/// Estimated memory of each worker thread beyond `affordable_workers`: its stack and partly used allocator pages. Such
/// workers do not cache freed memory.
const WORKER_BYTES: u64 = MIB / 2;

/// Peak data directory size as a multiple of the store size: two snapshots, a snapshot-sized log, and a snapshot in
/// progress.
const COPIES_ON_DISK: u64 = 4;

/// One measurement.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reading {
    pub(super) limit: u64,
    pub(super) workers: usize,
    /// Memory used by the process, its sockets, and files on tmpfs.
    pub(super) resident: u64,
    /// The part of `resident` held by running requests, copies of the store, and the surplus of the backup's journal.
    pub(super) transient: u64,
    /// The estimated part of `resident` for open connections, streams and watches.
    pub(super) connections: u64,
    /// The part of `resident` for files on tmpfs.
    pub(super) files: u64,
    /// Whether those files grow with the store.
    pub(super) has_data_on_tmpfs: bool,
    /// Memory used by other processes in the cgroup. It only delays large requests, so running a tool never shrinks the
    /// history or blocks writes.
    pub(super) other_processes: u64,
    pub(super) store: Footprint,
}

/// How short of memory a node is. Each level includes the restrictions of those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MemoryLevel {
    Normal,
    /// The node will soon have to delay clients unless it frees memory.
    Pressure,
    /// Stalled clients must give up their memory to waiting writes.
    Scarce,
    /// The node refuses client data that it cannot delay, and sheds connections.
    Exhausted,
}

/// An upper bound on the memory allocated for a store of this size.
pub(crate) const fn allocated(store_bytes: u64) -> u64 {
    (store_bytes / 100).saturating_mul(MIN_COST_PERCENT)
}

/// Estimates the memory limit that a node needs to accept writes to this store.
pub(crate) const fn needed_limit(store: Footprint) -> u64 {
    limit_for(allocated(store.size()).saturating_add(store.deletion + BASE_BYTES))
}

/// Estimates whether a node can load this store and, after compacting its history, accept writes. Uses the idle baseline,
/// which matches the capacities measured in docs/sizing.md.
pub(crate) const fn can_serve(limit: u64, store: Footprint) -> bool {
    let fixed = store.deletion.saturating_add(IDLE_BYTES);
    let for_loading = allocated(store.size()).saturating_add(fixed + headroom(limit) / 4);
    let for_writes = allocated(store.live).saturating_add(fixed + headroom(limit));
    for_loading <= limit && for_writes <= limit
}

/// Estimates the memory use after loading `remaining` more bytes, given that the first `loaded` bytes needed `used`.
pub(super) fn extrapolate(used: u64, loaded: u64, remaining: u64) -> u64 {
    let percent = (100 * used / loaded.max(MIB)).max(MIN_COST_PERCENT);
    used.saturating_add((remaining / 100).saturating_mul(percent))
}

impl Reading {
    pub(super) const fn headroom(&self) -> i64 {
        headroom(self.limit).cast_signed()
    }

    fn watermarks(&self) -> Watermarks {
        Watermarks::new(self.limit)
    }

    pub(super) fn level(&self) -> MemoryLevel {
        let marks = self.watermarks();
        if self.resident.cast_signed() > marks.exhausted {
            MemoryLevel::Exhausted
        } else if self.committed() > marks.copies {
            MemoryLevel::Scarce
        } else if self.committed() > marks.store || self.long_lived() > marks.pressure {
            MemoryLevel::Pressure
        } else {
            MemoryLevel::Normal
        }
    }

    /// The memory left before the node stops applying entries.
    pub(super) fn free(&self) -> i64 {
        self.watermarks().entries - self.resident.cast_signed()
    }

    /// The memory left before large requests must wait.
    pub(super) fn spare(&self) -> i64 {
        self.watermarks().requests - self.committed()
    }

    /// Resident memory, plus the reserves for deleting all keys and for the next snapshot on tmpfs.
    const fn committed(&self) -> i64 {
        // Snapshots cannot be delayed, so always reserve space for the next one, whatever the log's size.
        let next_snapshot = if self.has_data_on_tmpfs { self.store.size() } else { 0 };
        (self.resident + self.store.deletion + next_snapshot).cast_signed()
    }

    /// The memory use that limits the store's growth. Running requests do not count, because the headroom covers them.
    /// Up to a quarter of the headroom likewise covers connections and extra worker threads.
    fn long_lived(&self) -> i64 {
        let threads = self.workers.saturating_sub(affordable_workers(self.limit)) as u64 * WORKER_BYTES;
        let in_headroom = self.transient + (self.connections + threads).min(headroom(self.limit) / 4);
        self.committed() - in_headroom.cast_signed() + self.file_reserve().cast_signed()
    }

    /// Reserve for the data directory's growth on tmpfs, excluding the next snapshot. Even with an empty store, the log
    /// can reach an eighth of the limit.
    const fn file_reserve(&self) -> u64 {
        if !self.has_data_on_tmpfs {
            return 0;
        }
        ((COPIES_ON_DISK - 1) * self.store.size() + self.limit / 8).saturating_sub(self.files)
    }

    /// The store's memory, including fragmentation.
    const fn store_memory(&self) -> u64 {
        self.resident.saturating_sub(self.transient + self.connections + self.files + BASE_BYTES)
    }

    /// The maximum store size, measured the same way as the quota. The estimate becomes exact as the store fills up.
    pub(super) fn capacity(&self) -> u64 {
        let size = self.store.size();
        let measured = 100 * (self.store_memory() + self.store.deletion) / size.max(BASE_BYTES);
        let mut percent = measured.clamp(MIN_COST_PERCENT, MAX_COST_PERCENT);
        if self.has_data_on_tmpfs {
            percent += 100 * COPIES_ON_DISK;
        }
        let available = self.watermarks().store - self.long_lived();
        size.saturating_add_signed(available / percent.cast_signed() * 100)
    }

    /// The memory limit needed to load `remaining` more bytes, for a node that stalled after `loaded` bytes.
    pub(super) fn needed_limit(&self, loaded: u64, remaining: u64) -> u64 {
        limit_for(extrapolate(self.resident + self.store.deletion, loaded, remaining))
    }

    pub(super) fn is_under_pressure(&self) -> bool {
        self.level() >= MemoryLevel::Pressure
    }

    /// The memory that the size of the store does not explain.
    pub(super) const fn unexplained(&self) -> u64 {
        self.store_memory().saturating_sub(allocated(self.store.size()))
    }

    /// The budget for requests and responses. It never drops to zero, so reads and deletes keep working.
    pub(super) fn for_clients(&self) -> u64 {
        (self.spare() - self.other_processes.cast_signed()).max(self.headroom() / 4).cast_unsigned()
    }

    /// Whether the live data can grow by `growth` without closing connections.
    ///
    /// Connections have a guaranteed share of the usable memory (the limit minus the headroom). Beyond that share, they
    /// get only what the live data does not need. The share grows with the store, from a sixteenth to a third. It
    /// starts low so that a small store stays writable even if connections use many times their estimated memory.
    pub(super) fn fits_connections(&self, growth: u64) -> bool {
        let usable = self.limit - headroom(self.limit);
        let within_share = self.connections <= (self.store.size() / 2).clamp(usable / 16, usable / 3);
        !self.is_exhausted() && (within_share || self.capacity() > self.store.live + growth)
    }

    fn is_exhausted(&self) -> bool {
        self.level() == MemoryLevel::Exhausted
    }

    /// The memory available for applying entries, while copies of the store pin `pinned` bytes.
    pub(super) fn for_entries(&self, pinned: u64) -> i64 {
        let marks = self.watermarks();
        let watermark = if pinned.cast_signed() > self.headroom() / 8 {
            marks.entries_with_copies
        } else if self.store.history.cast_signed() > self.headroom() / 2 {
            marks.entries_with_history
        } else {
            marks.entries
        };
        watermark - self.resident.cast_signed()
    }

    /// The total that copies of the store may pin, including the `pinned` bytes that they hold now.
    pub(super) fn for_copies(&self, pinned: u64) -> u64 {
        pinned.saturating_add_signed(self.watermarks().copies - self.committed()).max(MIB)
    }

    /// The size to which the backup's journal may grow while uploads lag.
    ///
    /// The bound grows with the store, as does the duration of a full backup, during which uploads can pause. The
    /// journal is itself part of `resident`, so it settles at half of the memory that is free below the first
    /// watermark, and shrinks before anything else is restricted.
    pub(super) fn for_journal(&self) -> u64 {
        let reserved = (self.other_processes + self.file_reserve()).cast_signed();
        let unused = self.watermarks().pressure - self.committed() - reserved;
        (self.store.size() / 2).min(unused.max(0).cast_unsigned())
    }

    /// How many bytes new writes may add to the store, given a maximum size of `ceiling`.
    pub(super) fn for_writes(&self, ceiling: u64) -> u64 {
        let store_headroom = ceiling.min(self.capacity()).saturating_sub(self.store.size());
        // Divide by three, because an in-flight write is also held in the log and in the peers' send buffers.
        store_headroom.min(self.spare().max(0).cast_unsigned() / 3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node with 512 MiB, whose headroom is 80 MiB.
    fn reading(resident: u64, transient: u64, live: u64, deletion: u64) -> Reading {
        let store = Footprint { live: live * MIB, history: 0, deletion: deletion * MIB };
        Reading {
            limit: 512 * MIB,
            resident: resident * MIB,
            transient: transient * MIB,
            store,
            ..Reading::default()
        }
    }

    #[test]
    fn a_node_without_pressure_limits_nothing() {
        let idle = reading(64, 0, 40, 2);
        assert!(!idle.is_under_pressure() && !idle.is_exhausted());
        assert!(idle.capacity() > 300 * MIB && idle.for_writes(u64::MAX) > 100 * MIB);
        assert!(idle.for_clients() > 320 * MIB && idle.for_copies(0) > 320 * MIB);
    }

    #[test]
    fn request_memory_delays_writes_without_reducing_capacity() {
        let (idle, busy) = (reading(200, 0, 140, 0), reading(472, 272, 140, 0));
        assert_eq!(busy.capacity(), idle.capacity());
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
    fn keys_take_priority_over_connections_beyond_the_guaranteed_share() {
        let reading_with = |connections, live| Reading {
            connections: connections * MIB,
            ..reading(32 + connections + live, 0, live, 0)
        };
        assert!(reading_with(400, 1).fits_connections(10 * MIB));
        assert!(!reading_with(410, 1).fits_connections(10 * MIB) && reading_with(410, 1).fits_connections(0));
        assert!(!Reading { connections: 41 * MIB, ..reading_with(410, 11) }.fits_connections(0));
        assert!(!reading_with(410, 11).fits_connections(0));
        assert!(
            reading_with(100, 320).fits_connections(10 * MIB)
                && reading_with(100, 320).for_writes(u64::MAX) == 0
        );
    }

    #[test]
    fn a_data_directory_on_tmpfs_counts_before_its_snapshots_exist() {
        let reading_with =
            |files| Reading { files: files * MIB, has_data_on_tmpfs: true, ..reading(82 + files, 0, 40, 0) };
        assert_eq!(reading_with(0).capacity(), reading_with(180).capacity());
        assert_eq!([0, 300].map(|files| reading_with(files).capacity() / MIB), [63, 41]);
    }

    #[test]
    fn another_process_delays_large_requests_but_not_writes() {
        let alone = reading(64, 0, 40, 2);
        let shared = Reading { other_processes: 400 * MIB, ..alone };
        assert_eq!(shared.for_clients(), 20 * MIB);
        assert_eq!(shared.for_writes(u64::MAX), alone.for_writes(u64::MAX));
    }

    #[test]
    fn entries_get_extra_memory_only_if_history_can_be_compacted() {
        let mut full = reading(495, 0, 400, 0);
        assert!(full.for_entries(0) < 0);
        full.store = Footprint { live: MIB, history: 400 * MIB, deletion: 0 };
        assert!(full.for_entries(0) > 0);
    }

    #[test]
    fn the_journal_grows_with_the_store_into_unused_memory() {
        let large =
            |resident, surplus| Reading { limit: 64 << 30, ..reading(resident, surplus, 20_000, 700) };
        assert_eq!(large(26_000, 0).for_journal(), 10_000 * MIB);
        assert_eq!(large(36_000, 10_000).for_journal(), 10_000 * MIB);
        assert_eq!(large(36_000, 10_000).capacity(), large(26_000, 0).capacity());
        assert_eq!(Reading { other_processes: 32_000 * MIB, ..large(26_000, 0) }.for_journal(), 620 * MIB);
        for resident in (26_000..65_000).step_by(100) {
            let reading = large(resident, 0);
            assert!(reading.for_journal() == 0 || !reading.is_under_pressure(), "{resident} MiB");
        }
    }

    #[test]
    fn the_store_fits_within_its_estimated_limit() {
        let store = Footprint { live: 1000 * MIB, history: 200 * MIB, deletion: 70 * MIB };
        let limit = needed_limit(store);
        assert!(
            Reading { limit, resident: 1520 * MIB, store, ..Reading::default() }.capacity() > store.size()
        );
        assert!(limit < 1800 * MIB);
    }
}
