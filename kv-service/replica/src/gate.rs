//! Lets an orderly stop refuse new calls, and wait for those that are on their way.

use tokio::sync::watch;

#[derive(Clone, Default)]
pub(super) struct Gate {
    is_closed: watch::Sender<bool>,
    /// Each receiver is a [`Pass`].
    passes: watch::Sender<()>,
}

/// Delays an orderly stop until it is dropped. A call holds one only during an attempt, so that a stop does not wait
/// for calls that have no leader.
pub(super) struct Pass {
    _receiver: watch::Receiver<()>,
}

impl Gate {
    /// Returns `None` if the replica is stopping.
    pub(super) fn enter(&self) -> Option<Pass> {
        // Take the pass before the check, so that a concurrent stop either refuses this call or waits for it.
        let pass = Pass { _receiver: self.passes.subscribe() };
        (!self.is_closed()).then_some(pass)
    }

    pub(super) fn close(&self) {
        self.is_closed.send_replace(true);
    }

    pub(super) fn is_closed(&self) -> bool {
        *self.is_closed.borrow()
    }

    /// Waits until a stop begins.
    pub(super) async fn closed(&self) {
        drop(self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await);
    }

    /// Waits until no call is on its way.
    pub(super) async fn drained(&self) {
        self.passes.closed().await;
    }

    /// The number of calls that are on their way.
    pub(super) fn calls(&self) -> usize {
        self.passes.receiver_count()
    }
}
