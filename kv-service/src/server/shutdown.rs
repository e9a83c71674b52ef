//! Lets the requests in progress finish while the node stops.
//!
//! The caller must first signal the shutdown through `ServerContext::stopping`. Watches and other open-ended calls end
//! at that signal, and each connection closes after its last response.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::Clients;
use crate::limits::shutdown::{
    CANDIDATE_REMOVAL_TIMEOUT, DRAIN_CHECK_INTERVAL, DRAIN_TIMEOUT, MIN_DRAIN_BYTES_PER_SECOND,
    MIN_DRAIN_PROGRESS_BYTES,
};
use crate::service::Service;

/// Waits briefly until the failed lock and election calls have removed their keys. That needs a leader.
pub(crate) async fn await_candidate_removal(service: &Service) {
    tokio::select! {
        biased;
        _ = timeout(CANDIDATE_REMOVAL_TIMEOUT, service.candidates.closed()) => {}
        _ = service.health().wait_for(|now| now.lacks_quorum) => {}
    }
}

impl Clients {
    /// Waits until all clients have received their responses, but at most for `limit`. Returns whether they have.
    pub(crate) async fn drain(&mut self, limit: Duration) -> bool {
        timeout(limit, async { while self.connections.join_next().await.is_some() {} }).await.is_ok()
    }

    /// Like [`drain`](Self::drain), but waits as long as the responses make progress, up to a time that grows with
    /// the store.
    pub(crate) async fn drain_while_progressing(&mut self, service: &Service, store_bytes: u64) {
        let budget = &service.parts().budget;
        let mut transferred = budget.transferred();
        let mut deadline = Instant::now() + DRAIN_TIMEOUT;
        let latest = deadline + Duration::from_secs(store_bytes / MIN_DRAIN_BYTES_PER_SECOND);
        while !self.drain(DRAIN_CHECK_INTERVAL.min(deadline - Instant::now())).await {
            let total = budget.transferred();
            // The total falls when a connection has finished, which is progress too. A long read sends nothing while
            // it measures or sorts its range.
            if total.abs_diff(transferred) >= MIN_DRAIN_PROGRESS_BYTES || service.has_long_reads() {
                transferred = total;
                deadline = latest.min(Instant::now() + DRAIN_TIMEOUT);
            }
            if Instant::now() >= deadline {
                let clients = self.connections.len();
                tracing::debug!(clients, "shutting down while clients are still waiting for responses");
                return;
            }
        }
    }
}
