//! Measures the memory on its own thread, which runs even while the node loads its store or applies a long entry.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use super::pressure::Reading;
use super::{Limit, Memory, system};

/// The longest and the shortest time between two measurements.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
const SHORTEST_PAUSE: Duration = Duration::from_millis(2);

/// No node takes memory faster. So the next measurement comes before the free memory is used up.
const MOST_BYTES_PER_MICROSECOND: u64 = 2000;

/// The time between two readings of the limit.
const LIMIT_PAUSE: Duration = Duration::from_secs(1);

/// The shortest time between two requests to the allocator.
const COLLECT_PAUSE: Duration = Duration::from_millis(20);

/// The time for which the memory is exhausted before the node closes connections, or further ones.
const CLOSE_PAUSE: Duration = Duration::from_millis(100);

/// Huge pages make writes faster, and cost too much once the node has less than this to spare.
const HUGE_PAGE_BYTES: i64 = 512 << 20;

struct Monitor {
    limit_read_at: Instant,
    collected_at: Instant,
    /// The last time at which the memory was not exhausted, or the node closed connections.
    relieved_at: Instant,
    has_huge_pages: bool,
}

impl Memory {
    /// Starts the measurements, if the node has a limit. They end when the last reference is dropped.
    pub(crate) fn start(self: &Arc<Self>) -> io::Result<()> {
        if self.read().is_none() {
            return Ok(());
        }
        let now = Instant::now();
        let mut monitor =
            Monitor { limit_read_at: now, collected_at: now, relieved_at: now, has_huge_pages: true };
        monitor.step(self);
        let memory = Arc::downgrade(self);
        let thread = thread::Builder::new().name("kv-memory".into()).spawn(move || {
            while let Some(pause) = memory.upgrade().map(|memory| monitor.step(&memory)) {
                // A waiting write ends the pause early.
                sleep(SHORTEST_PAUSE);
                thread::park_timeout(pause.saturating_sub(SHORTEST_PAUSE));
            }
        })?;
        self.monitor.get_or_init(|| thread.thread().clone());
        Ok(())
    }
}

impl Monitor {
    /// Measures, and tells each part of the node what it may take. Returns the time until the next step.
    fn step(&mut self, memory: &Memory) -> Duration {
        self.follow_limit(memory);
        let has_waiters = memory.gate.take_has_waiters();
        let mut measured = None;
        memory.gate.refill(|| {
            measured = memory.read();
            measured.map_or(0, |reading| reading.for_writes(memory.of_members.load(Relaxed)))
        });
        // The process can be out of descriptors. The earlier figures then stay.
        let Some(reading) = measured else { return LONGEST_PAUSE / 10 };
        let copies = &memory.activity.copies;
        copies.set_available(reading.for_copies(copies.kept()));
        memory.activity.memory.set_free(reading.for_entries(copies.kept()));
        memory.spare.store(reading.spare(), Relaxed);
        memory.clients.limit_to(reading.for_clients(), reading.is_exhausted());
        if has_waiters && reading.spare() < reading.headroom() / 8 {
            memory.clients.release_hoarded();
        }
        if !reading.is_exhausted() {
            self.relieved_at = Instant::now();
        } else if self.relieved_at.elapsed() >= CLOSE_PAUSE {
            memory.clients.close_some();
            self.relieved_at = Instant::now();
        }
        self.spare_allocator(&reading);
        if has_waiters {
            return 2 * SHORTEST_PAUSE;
        }
        let left = reading.limit.saturating_sub(reading.resident);
        Duration::from_micros(left / MOST_BYTES_PER_MICROSECOND).clamp(2 * SHORTEST_PAUSE, LONGEST_PAUSE)
    }

    fn follow_limit(&mut self, memory: &Memory) {
        if !matches!(memory.source, Some(Limit::OfSystem(_))) || self.limit_read_at.elapsed() < LIMIT_PAUSE {
            return;
        }
        self.limit_read_at = Instant::now();
        memory.socket_bytes.store(system::socket_bytes().unwrap_or(0), Relaxed);
        if let Some(limit) = system::limit()
            && memory.limit.swap(limit, Relaxed) != limit
        {
            tracing::info!("the limit of the memory is now {} MiB", limit >> 20);
        }
    }

    fn spare_allocator(&mut self, reading: &Reading) {
        if self.has_huge_pages && reading.spare() < HUGE_PAGE_BYTES {
            self.has_huge_pages = false;
            system::disable_huge_pages();
        }
        if reading.spare() < reading.headroom() / 4 && self.collected_at.elapsed() >= COLLECT_PAUSE {
            mimalloc::collect(true);
            self.collected_at = Instant::now();
        }
    }
}
