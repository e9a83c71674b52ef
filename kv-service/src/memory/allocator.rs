//! Decides when, and on which thread, mimalloc returns freed memory to the kernel.
//!
//! mimalloc keeps freed memory resident for a few seconds, and threads take new pages from that pool. A whole 512 KiB page
//! then stays resident even if its thread uses only one block in it. After a burst of large responses, this wastes about 5 MiB
//! per thread, which no other thread can release. Returning freed memory to the kernel immediately (*purging*) avoids the
//! waste but costs page faults.
//!
//! When freed memory has waited long enough, mimalloc purges it on whichever thread allocates next, which takes about 50 ms
//! per GB. That is usually the consensus thread, so the monitor thread purges before mimalloc's delay has passed.

use std::cell::Cell;
use std::ffi::c_long;
use std::time::{Duration, Instant};

use mimalloc::sys::mi_option_arena_purge_immediate_size as IMMEDIATE_PURGE_SIZE;
use mimalloc::sys::mi_option_arena_purge_mult as PURGE_DELAY_SECONDS;
use tokio::runtime::Builder;

use super::plan::MemoryPlan;
use super::system;

/// mimalloc's smallest page size.
const PAGE_KIBIBYTES: c_long = 64;

/// How often the monitor thread purges. This is mimalloc's default delay.
const PURGE_INTERVAL: Duration = Duration::from_secs(4);

/// After this long, other threads purge instead of a monitor thread that has stalled or exited.
const FALLBACK_PURGE_SECONDS: c_long = 60;

/// Minimum busy time before a worker trims its heap. Shorter runs touch too few pages to justify the cost.
const MIN_BUSY_TIME: Duration = Duration::from_micros(100);

/// Makes each worker release its empty pages before it sleeps. Used when there are too many workers for the memory limit.
pub(crate) fn trim_idle_workers(workers: &mut Builder) {
    thread_local!(static WOKEN_AT: Cell<Instant> = Cell::new(Instant::now()));
    workers.on_thread_unpark(|| WOKEN_AT.set(Instant::now()));
    workers.on_thread_park(|| {
        if WOKEN_AT.get().elapsed() >= MIN_BUSY_TIME {
            mimalloc::collect(false);
        }
    });
}

pub(super) struct Allocator {
    has_huge_pages: bool,
    purges_immediately: bool,
    default_purge_kibibytes: c_long,
    purged_at: Instant,
}

impl Allocator {
    pub(super) fn new() -> Self {
        let default_purge_kibibytes = mimalloc::option_get(IMMEDIATE_PURGE_SIZE);
        mimalloc::option_set(PURGE_DELAY_SECONDS, FALLBACK_PURGE_SECONDS);
        let purged_at = Instant::now();
        Self { has_huge_pages: true, purges_immediately: false, default_purge_kibibytes, purged_at }
    }

    /// Returns the free pages of all threads to the kernel, if a purge is due.
    fn purge(&mut self, now: Instant) {
        if now >= self.purged_at + PURGE_INTERVAL {
            self.purged_at = now;
            mimalloc::collect(true);
        }
    }

    pub(super) fn apply(&mut self, plan: &MemoryPlan) {
        self.purge(Instant::now());
        if self.has_huge_pages && !plan.allows_huge_pages {
            self.has_huge_pages = false;
            system::disable_huge_pages();
        }
        if plan.purges_immediately == self.purges_immediately {
            return;
        }
        self.purges_immediately = plan.purges_immediately;
        if plan.purges_immediately {
            mimalloc::option_set(IMMEDIATE_PURGE_SIZE, PAGE_KIBIBYTES);
            mimalloc::collect(true);
        } else {
            mimalloc::option_set(IMMEDIATE_PURGE_SIZE, self.default_purge_kibibytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use mimalloc::sys::mi_option_purge_delay;

    use super::*;

    #[test]
    fn the_monitor_purges_long_before_another_thread_would() {
        let mut allocator = Allocator::new();
        let started = allocator.purged_at;
        let delay_ms =
            mimalloc::option_get(mi_option_purge_delay) * mimalloc::option_get(PURGE_DELAY_SECONDS);
        assert!(delay_ms as u128 >= 10 * PURGE_INTERVAL.as_millis());
        for (now, purged) in [(3, 0), (4, 4), (7, 4), (9, 9)] {
            allocator.purge(started + Duration::from_secs(now));
            assert_eq!(allocator.purged_at, started + Duration::from_secs(purged));
        }
    }
}
