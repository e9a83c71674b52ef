//! Limits the growth of flow-control windows.
//!
//! A window holds no memory, but lets a client send bytes that the node can no longer delay. Grants and requests together
//! may fill half of the memory for requests, so the windows shrink before the budget refuses a request. A grant never
//! counts against a request.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::{Account, Use};
use crate::limits::windows::WINDOW_GROWTH_BYTES;

/// The permission for one connection to enlarge its windows by [`WINDOW_GROWTH_BYTES`].
pub(crate) struct WindowGrant(Arc<Account>);

impl WindowGrant {
    pub(crate) fn try_new(account: &Arc<Account>) -> Option<Self> {
        account.budget.granted.fetch_add(WINDOW_GROWTH_BYTES, Relaxed);
        Some(Self(Arc::clone(account))).filter(Self::is_covered)
    }

    /// Whether the budget still covers all grants. Under memory pressure it covers none, because only the stream window
    /// bounds the bytes of a request that waits for its reservation.
    pub(crate) fn is_covered(&self) -> bool {
        let budget = &self.0.budget;
        let granted = budget.granted.load(Relaxed);
        let for_requests = budget.request_bytes.min(budget.max_per_use());
        !self.0.is_under_pressure()
            && granted + budget.used.sum(Use::REQUESTS) <= for_requests / 2
            && granted <= budget.total().saturating_sub(budget.used()) / 2
    }
}

impl Drop for WindowGrant {
    fn drop(&mut self) {
        self.0.budget.granted.fetch_sub(WINDOW_GROWTH_BYTES, Relaxed);
    }
}
