//! Publishes the applied index to a node's handles.
//!
//! The index changes with every write, and usually nobody waits for it. A `watch` channel would take nine locks for each
//! change.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::Notify;

use crate::error::ReadError;
use crate::types::LogIndex;

#[derive(Debug, Default)]
pub(super) struct AppliedIndex {
    index: AtomicU64,
    is_stopped: AtomicBool,
    changed: Notify,
}

/// The node's side. Dropping it ends all waits.
#[derive(Debug, Default)]
pub(super) struct AppliedPublisher(Arc<AppliedIndex>);

impl AppliedIndex {
    pub(super) fn get(&self) -> LogIndex {
        LogIndex(self.index.load(Ordering::Acquire))
    }

    pub(super) async fn wait_for(&self, index: LogIndex) -> Result<(), ReadError> {
        loop {
            // Subscribe before checking, or a change in between would be missed. Check `is_stopped` before the index,
            // or the final index could be missed.
            let changed = self.changed.notified();
            let is_stopped = self.is_stopped.load(Ordering::Acquire);
            if self.get() >= index {
                return Ok(());
            }
            if is_stopped {
                return Err(ReadError::Stopped);
            }
            changed.await;
        }
    }
}

impl AppliedPublisher {
    pub(super) fn subscribe(&self) -> Arc<AppliedIndex> {
        Arc::clone(&self.0)
    }

    pub(super) fn publish(&self, index: LogIndex) {
        if self.0.get() != index {
            self.0.index.store(index.0, Ordering::Release);
            self.0.changed.notify_waiters();
        }
    }
}

impl Drop for AppliedPublisher {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Release);
        self.0.changed.notify_waiters();
    }
}
