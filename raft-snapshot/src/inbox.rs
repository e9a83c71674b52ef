//! The state of incoming snapshots. It is shared by the *sinks*, each of which writes one incoming file, and the
//! *worker*, which publishes finished files.
//!
//! Invariant (one-writer): at most one sink writes. A newer sink takes over when its `ChunkSink::have` is
//! called. Later calls on the older sink return an error. No sink writes to a finished file, so a verified
//! file never changes.
//!
//! Each method of a sink locks the [`Inbox`], and so does the worker. The `SnapshotStore` methods never take
//! this lock, so they do not block the node during a transfer.

use std::path::PathBuf;
use std::sync::{Arc, Weak};

use raft_core::types::EntryId;

use crate::error::TransferError;
use crate::scan::Verified;

/// Tracks which `ChunkSink` may write, and holds a completely received file until it is published.
#[derive(Debug)]
pub(crate) struct Inbox<F> {
    /// The ticket (sequence number) of the sink that may write. Newer sinks have higher tickets, and the
    /// first ticket is 1.
    owner: u64,
    /// A weak reference to the writing sink's ticket, which shows whether that sink still exists.
    owner_ref: Weak<u64>,
    /// A verified, durable file that is waiting to be published.
    pub(crate) finished: Option<Received<F>>,
}

/// A received and verified file that still has its `.part` name.
#[derive(Debug)]
pub(crate) struct Received<F> {
    pub(crate) part: PathBuf,
    pub(crate) snapshot: Verified<F>,
}

impl<F> Default for Inbox<F> {
    fn default() -> Self {
        Self { owner: 0, owner_ref: Weak::new(), finished: None }
    }
}

impl<F> Inbox<F> {
    /// Lets the sink with `ticket` write, unless a newer sink has already replaced it.
    pub(crate) fn take_over(&mut self, ticket: &Arc<u64>, last: EntryId) -> Result<(), TransferError> {
        if **ticket > self.owner {
            (self.owner, self.owner_ref) = (**ticket, Arc::downgrade(ticket));
        }
        self.check_owner(**ticket, last)
    }

    /// Whether there is neither an active sink nor a file waiting to be published.
    pub(crate) fn is_idle(&self) -> bool {
        self.owner_ref.strong_count() == 0 && self.finished.is_none()
    }

    /// Checks that the sink with `ticket` may write.
    pub(crate) const fn check_owner(&self, ticket: u64, last: EntryId) -> Result<(), TransferError> {
        if self.owner == ticket { Ok(()) } else { Err(TransferError::Superseded { last }) }
    }
}
