//! Returns the memory of a dropped copy of the state to the system.
//!
//! The allocator of glibc keeps freed memory for the thread that has allocated it. Different threads clone and decode the
//! state, so each of them would keep the memory of one copy.

use std::ops::Deref;
use std::time::{Duration, Instant};

/// A copy counts as large if its drop takes this long.
const LARGE: Duration = Duration::from_millis(2);

pub(super) struct StateCopy<A>(Option<A>);

impl<A> StateCopy<A> {
    pub(super) const fn new(state: A) -> Self {
        Self(Some(state))
    }
}

impl<A> Deref for StateCopy<A> {
    type Target = A;

    fn deref(&self) -> &A {
        self.0.as_ref().expect("only the drop takes the state")
    }
}

impl<A> Drop for StateCopy<A> {
    fn drop(&mut self) {
        let began = Instant::now();
        self.0 = None;
        if began.elapsed() >= LARGE {
            raft_log::release_free_memory();
        }
    }
}
