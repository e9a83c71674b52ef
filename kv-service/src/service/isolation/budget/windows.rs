//! Limits the growth of HTTP/2 flow-control windows.
//!
//! A window uses no memory itself, but commits the node to accepting that many bytes. Each enlargement therefore needs a
//! [`WindowGrant`]. Grants and requests together may use at most half of the request memory, so windows shrink before any
//! request is rejected. Grants are ignored when admitting a request.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::{Account, Use};
use crate::limits::windows::WINDOW_GROWTH_BYTES;

/// The permission for one connection to enlarge its windows by [`WINDOW_GROWTH_BYTES`].
pub(crate) struct WindowGrant(Arc<Account>);

impl WindowGrant {
    pub(crate) fn try_new(account: &Arc<Account>) -> Option<Self> {
        account.budget.granted.fetch_add(WINDOW_GROWTH_BYTES, Relaxed);
        Some(Self(Arc::clone(account))).filter(Self::fits_budget)
    }

    /// Whether all grants still fit in the budget. Always false under memory pressure, because only the stream window
    /// limits how much a client can send while its request waits for a reservation.
    pub(crate) fn fits_budget(&self) -> bool {
        let budget = &self.0.budget;
        let granted = budget.granted.load(Relaxed);
        let request_limit = budget.request_bytes.min(budget.max_per_use());
        !self.0.is_under_pressure()
            && granted + budget.used.sum(Use::REQUESTS) <= request_limit / 2
            && granted <= budget.total().saturating_sub(budget.used()) / 2
    }
}

impl Drop for WindowGrant {
    fn drop(&mut self) {
        self.0.budget.granted.fetch_sub(WINDOW_GROWTH_BYTES, Relaxed);
    }
}
