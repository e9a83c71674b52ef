//! Tunes mimalloc to save memory, at some cost in speed, when a node runs short.
//!
//! mimalloc keeps freed memory resident for a few seconds, and threads take new pages from that pool. A whole 512 KiB page
//! then stays resident even if its thread uses only one block in it. After a burst of large responses, this wastes about 5 MiB
//! per thread, which no other thread can release. Returning freed memory to the kernel immediately (*purging*) avoids the
//! waste but costs page faults.

use std::cell::Cell;
use std::ffi::c_long;
use std::time::{Duration, Instant};

use mimalloc::sys::mi_option_arena_purge_immediate_size as IMMEDIATE_PURGE_SIZE;
use tokio::runtime::Builder;

use super::plan::MemoryPlan;
use super::system;

/// mimalloc's smallest page size.
const PAGE_KIBIBYTES: c_long = 64;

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
}

impl Allocator {
    pub(super) fn new() -> Self {
        let default_purge_kibibytes = mimalloc::option_get(IMMEDIATE_PURGE_SIZE);
        Self { has_huge_pages: true, purges_immediately: false, default_purge_kibibytes }
    }

    pub(super) fn apply(&mut self, plan: &MemoryPlan) {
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
