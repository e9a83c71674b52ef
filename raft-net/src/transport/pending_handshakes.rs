//! Limits how many incoming connections can wait for their handshake at the same time.
//!
//! Any program can connect and send nothing. So connections without a completed handshake have a separate
//! limit, and cannot use up the connection slots that peers need. At the limit, a new connection evicts the
//! one that has waited longest. The evicted connection rarely belongs to a peer, because peers complete their
//! handshakes quickly.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::transport::cancellation::{CancelOnDrop, CancelToken, cancellation};

/// The set of pending handshakes. Clones share the same set.
#[derive(Clone, Debug)]
pub(crate) struct PendingHandshakes(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    limit: usize,
    last_number: u64,
    /// Pending handshakes by number, so that the oldest is first.
    pending: BTreeMap<u64, CancelOnDrop>,
}

/// One pending handshake. Dropping this value removes the handshake from the set.
#[derive(Debug)]
pub(crate) struct PendingHandshake {
    set: PendingHandshakes,
    number: u64,
    cancel: CancelToken,
}

impl PendingHandshakes {
    pub(crate) fn new(limit: usize) -> Self {
        Self(Arc::new(Mutex::new(State { limit, last_number: 0, pending: BTreeMap::new() })))
    }

    /// Adds a handshake. Cancels the oldest one if the limit is reached.
    pub(crate) fn begin(&self) -> PendingHandshake {
        let mut state = self.state();
        while state.pending.len() >= state.limit.max(1) {
            state.pending.pop_first();
        }
        state.last_number += 1;
        let (number, (owner, cancel)) = (state.last_number, cancellation());
        state.pending.insert(number, owner);
        PendingHandshake { set: self.clone(), number, cancel }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl PendingHandshake {
    /// Runs the handshake to completion. Returns `None` if a newer connection evicts it first.
    pub(crate) async fn run<F: Future>(&mut self, handshake: F) -> Option<F::Output> {
        self.cancel.run_until_cancelled(handshake).await
    }
}

impl Drop for PendingHandshake {
    fn drop(&mut self) {
        self.set.state().pending.remove(&self.number);
    }
}
