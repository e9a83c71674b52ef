//! Trades the allocator's speed for memory when a node has little.
//!
//! mimalloc keeps freed memory resident for some seconds, and each thread takes its pages from there. A page of 512 KiB
//! then stays resident as a whole for as long as the thread has one block in it. After a burst of long responses, that
//! comes to about 5 MiB per thread, which no other thread can release. Memory that goes back to the kernel at once costs
//! page faults instead.

use std::cell::Cell;
use std::ffi::c_long;
use std::time::{Duration, Instant};

use mimalloc::sys::mi_option_arena_purge_immediate_size as IMMEDIATE_PURGE_SIZE;
use tokio::runtime::Builder;

use super::plan::MemoryPlan;
use super::system;

/// The smallest page of the allocator.
const PAGE_KIBIBYTES: c_long = 64;

/// A worker that was busy for less has touched few pages, and trimming would cost more than its work.
const MIN_BUSY_TIME: Duration = Duration::from_micros(100);

/// Makes each worker release its empty pages before it sleeps. For more workers than the memory affords.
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
    purges_at_once: bool,
    usual_purge_kibibytes: c_long,
}

impl Allocator {
    pub(super) fn new() -> Self {
        let usual_purge_kibibytes = mimalloc::option_get(IMMEDIATE_PURGE_SIZE);
        Self { has_huge_pages: true, purges_at_once: false, usual_purge_kibibytes }
    }

    pub(super) fn follow(&mut self, plan: &MemoryPlan) {
        if self.has_huge_pages && !plan.allows_huge_pages {
            self.has_huge_pages = false;
            system::disable_huge_pages();
        }
        if plan.purges_at_once == self.purges_at_once {
            return;
        }
        self.purges_at_once = plan.purges_at_once;
        if plan.purges_at_once {
            mimalloc::option_set(IMMEDIATE_PURGE_SIZE, PAGE_KIBIBYTES);
            mimalloc::collect(true);
        } else {
            mimalloc::option_set(IMMEDIATE_PURGE_SIZE, self.usual_purge_kibibytes);
        }
    }
}
