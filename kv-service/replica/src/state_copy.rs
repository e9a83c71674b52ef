//! A wrapper for clones of the state that returns their memory to the operating system on drop.
//!
//! glibc's allocator keeps freed memory in per-thread arenas. The state is cloned and decoded on different threads, so
//! each arena would otherwise retain the memory of a whole copy.

use std::ops::Deref;
use std::time::{Duration, Instant};

/// Memory is released only after a drop that takes at least this long, which indicates a large state.
const SLOW_DROP_THRESHOLD: Duration = Duration::from_millis(2);

pub(super) struct StateCopy<A>(Option<A>);

impl<A> StateCopy<A> {
    pub(super) const fn new(state: A) -> Self {
        Self(Some(state))
    }
}

impl<A> Deref for StateCopy<A> {
    type Target = A;

    fn deref(&self) -> &A {
        self.0.as_ref().expect("the state is present until drop")
    }
}

impl<A> Drop for StateCopy<A> {
    fn drop(&mut self) {
        let start = Instant::now();
        self.0 = None;
        if start.elapsed() >= SLOW_DROP_THRESHOLD {
            raft_log::internal::release_free_memory();
        }
    }
}
