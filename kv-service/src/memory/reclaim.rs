//! The background task that returns unused memory to the kernel and defragments the heap.
//!
//! Each round frees what it can before it updates the node's capacity, so reclaimable memory never makes a node refuse
//! writes.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use raft_core::node::{Consistency, NodeHandle};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::Memory;
use super::pressure::Reading;
use crate::node::poller::Poller;
use crate::store::{Relocation, Store};

const MIB: u64 = 1 << 20;

const ROUND_INTERVAL: Duration = Duration::from_millis(100);

/// The retry interval while the store is busy with a slow entry.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(5);

/// Once the store has freed nothing for this long, free memory goes back to the kernel even without pressure.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// Growth in resident memory that triggers a collection even without pressure. This reclaims freed client buffers,
/// which the store does not count.
const BUFFER_BYTES: u64 = 16 * MIB;

/// How long the store must stay full before writes are refused instead of delayed.
const FULL_AFTER: Duration = Duration::from_secs(1);

/// How long the store must be blocked on memory before the node is declared too small.
const TOO_SMALL_AFTER: Duration = Duration::from_secs(2);

/// State carried between rounds. Each field ending in `_freed` holds the total bytes that the store had freed as of the
/// last check, collection or defragmentation.
struct Reclaimer {
    checked_at: Instant,
    checked_freed: u64,
    collected_freed: u64,
    collected_resident: u64,
    defragmented_at: Instant,
    defragmented_freed: u64,
    defragmentation_time: Duration,
    /// The size of the store in the last round.
    size: u64,
    /// The largest size since this task last requested a snapshot.
    peak: u64,
    below_ceiling_at: Instant,
    unblocked_at: Instant,
}

impl Memory {
    /// Must run on the consensus thread, whose heap holds the keys.
    pub(crate) async fn reclaim(&self, node: &NodeHandle<Store>) -> ! {
        if self.source.is_none() {
            std::future::pending::<!>().await;
        }
        let now = Instant::now();
        let mut reclaimer = Reclaimer {
            checked_at: now,
            checked_freed: 0,
            collected_freed: 0,
            collected_resident: 0,
            defragmented_at: now,
            defragmented_freed: 0,
            defragmentation_time: Duration::ZERO,
            size: 0,
            peak: 0,
            below_ceiling_at: now,
            unblocked_at: now,
        };
        let mut poller = Poller::new(node);
        loop {
            if let Some(reading) = reclaimer.free(self, node).await {
                reclaimer.publish(self, &reading);
                if reclaimer.has_shrunk(&reading) {
                    node.trigger_snapshot().await;
                }
            }
            poller.wait(ROUND_INTERVAL, self.is_under_pressure() || self.is_at_ceiling()).await;
        }
    }

    /// Defragments the heap and returns free memory to the kernel. Returns `None` if the store is unavailable.
    pub(crate) async fn defragment(&self, node: &NodeHandle<Store>) -> Option<()> {
        self.move_values(node, 0).await
    }

    /// Moves values out of sparsely used allocator pages, but only if those pages have at least `min_gain` bytes free.
    async fn move_values(&self, node: &NodeHandle<Store>, min_gain: u64) -> Option<()> {
        let _guard = self.defragmenting.lock().await;
        release_compacted(node).await;
        let store = node.read(Consistency::Serializable, Store::clone).await.ok()?;
        let plan = spawn_blocking(move || store.plan_relocation()).await.ok()?;
        if plan.gap_bytes >= min_gain {
            self.run_relocation(node, plan).await?;
        } else {
            spawn_blocking(move || drop(plan)).await.ok()?;
        }
        collect(node).await;
        Some(())
    }

    async fn run_relocation(&self, node: &NodeHandle<Store>, plan: Relocation) -> Option<()> {
        // Share the plan instead of moving it into the closure, which the node drops if the store is busy with a slow
        // entry.
        let plan = Arc::new(Mutex::new(plan));
        loop {
            let plan = Arc::clone(&plan);
            let step = move |store: &mut Store| {
                let mut plan = plan.lock();
                (store.relocate(&mut plan), plan.is_done())
            };
            if let Some((bytes, is_done)) = node.maintain(step).await {
                self.moved_bytes.add(bytes);
                if is_done {
                    return Some(());
                }
            } else if self.activity.is_restoring.load(Relaxed) || node.status().await.is_none() {
                // Give up, because the plan pins old values that must be freed before a snapshot loads.
                return None;
            } else {
                sleep(BUSY_RETRY_DELAY).await;
            }
        }
    }
}

async fn release_compacted(node: &NodeHandle<Store>) {
    while node.maintain(Store::release_compacted).await == Some(true) {}
}

/// Forces the allocator to release its free memory, which it otherwise does only during later allocations.
async fn collect(node: &NodeHandle<Store>) {
    node.maintain(|_| mimalloc::collect(false)).await;
    // Use a blocking thread, because the system calls are slow when there is a lot to release.
    drop(spawn_blocking(|| mimalloc::collect(true)).await);
}

impl Reclaimer {
    /// Frees memory if necessary, and returns an up-to-date measurement.
    async fn free(&mut self, memory: &Memory, node: &NodeHandle<Store>) -> Option<Reading> {
        let mut reading = memory.read()?;
        let copies = &memory.activity.copies;
        if memory.activity.is_restoring.load(Relaxed) {
            return Some(reading);
        }
        if reading.is_under_pressure() {
            release_compacted(node).await;
            collect(node).await;
            reading = memory.read()?;
        } else if self.is_quiet_after_change(copies.freed(), &reading) {
            let resident_before = reading.resident;
            collect(node).await;
            reading = memory.read()?;
            // Only mark the collection as done once it stops releasing memory and no copy of the store still pins freed
            // data.
            if copies.pinned_bytes() == 0 && reading.resident + MIB > resident_before {
                self.collected_freed = self.checked_freed;
                self.collected_resident = resident_before;
            }
        }
        // Do not defragment while copies of the store exist, because moving a shared value would duplicate it.
        if copies.is_empty()
            && let Some(min_gain) = self.min_gain(copies.freed(), &reading)
        {
            let began = Instant::now();
            self.defragmented_freed = copies.freed();
            memory.move_values(node, min_gain).await;
            self.defragmentation_time = began.elapsed();
            self.defragmented_at = Instant::now();
            reading = memory.read()?;
        }
        Some(reading)
    }

    fn is_quiet_after_change(&mut self, freed: u64, reading: &Reading) -> bool {
        if self.checked_at.elapsed() < QUIET_PERIOD {
            return false;
        }
        self.checked_at = Instant::now();
        let is_quiet = std::mem::replace(&mut self.checked_freed, freed) + MIB > freed;
        let has_changed =
            freed > self.collected_freed + MIB || reading.resident > self.collected_resident + BUFFER_BYTES;
        is_quiet && has_changed
    }

    /// If a scan for sparse pages is due, returns the minimum gain that justifies moving values. Pages become sparse
    /// only when data is freed, so no scan is due until that many bytes have been freed. Unless the node is under
    /// pressure, scans take at most 2% of the time.
    fn min_gain(&self, freed: u64, reading: &Reading) -> Option<u64> {
        let size = reading.store.size();
        let (gain, cooldown) = if reading.capacity() <= reading.store.live || reading.free() < 0 {
            (size / 64, Duration::ZERO)
        } else if reading.is_under_pressure() {
            (size / 16, 10 * self.defragmentation_time)
        } else if reading.unexplained() > size / 4 {
            (size / 4, QUIET_PERIOD.max(50 * self.defragmentation_time))
        } else {
            return None;
        };
        let gain = gain.max(MIB);
        (freed - self.defragmented_freed >= gain && self.defragmented_at.elapsed() >= cooldown)
            .then_some(gain)
    }

    /// Whether the store has shrunk enough to need a new snapshot. Without one, replaying the log after a restart would
    /// grow the store to its earlier peak, and could exceed a memory limit that is enough for the running node.
    fn has_shrunk(&mut self, reading: &Reading) -> bool {
        let size = reading.store.size();
        let is_shrinking = size < std::mem::replace(&mut self.size, size);
        self.peak = self.peak.max(size);
        let tolerable_peak =
            (2 * size).min(reading.capacity().max(size) + reading.headroom().cast_unsigned() / 4);
        let has_shrunk = !is_shrinking && self.peak > tolerable_peak.max(size + BUFFER_BYTES);
        if has_shrunk {
            self.peak = size;
        }
        has_shrunk
    }

    fn publish(&mut self, memory: &Memory, reading: &Reading) {
        let now = Instant::now();
        // Ignore a stall while copies of the store pin memory, because they will be dropped.
        if !memory.activity.memory.is_waiting() || memory.activity.copies.pinned_bytes() > MIB {
            self.unblocked_at = now;
        }
        let is_too_small = now >= self.unblocked_at + TOO_SMALL_AFTER;
        memory.is_too_small.send_if_modified(|was| std::mem::replace(was, is_too_small) != is_too_small);
        memory.is_under_pressure.store(reading.is_under_pressure(), Relaxed);
        // While a snapshot loads, the published store size does not match the memory in use.
        if memory.activity.is_restoring.load(Relaxed) || memory.activity.early_loads.load(Relaxed) > 0 {
            self.below_ceiling_at = now;
            return;
        }
        memory.capacity.store(reading.capacity(), Relaxed);
        // Hysteresis keeps a full store from flapping between accepting and refusing writes.
        let margin = if memory.is_full.load(Relaxed) { reading.headroom().cast_unsigned() / 32 } else { 0 };
        if memory.ceiling() > reading.store.live + margin {
            self.below_ceiling_at = now;
        }
        memory.is_full.store(now >= self.below_ceiling_at + FULL_AFTER, Relaxed);
    }
}
