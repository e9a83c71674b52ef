//! Per-connection state in the service: the memory account, work permits and load counters.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use kv_client::command::{Keys, UserId};
use tokio::time::Instant;

use super::isolation::budget::{Account, Budget, Share, Use};
use super::isolation::fairness::Permits;
use super::reporting::top::{Meter, WatchGuard};
use crate::limits::{
    INITIAL_RESULT_RESERVATION_BYTES, MAX_EXPECTED_RESULT_BYTES, MAX_RESULT_RESERVATION_BYTES,
    MIN_RESULT_RESERVATION_BYTES,
};

/// The resources of one connection.
#[derive(Debug)]
pub(crate) struct Client {
    /// The address of the client's machine.
    pub(crate) source: Option<IpAddr>,
    pub(crate) memory: Arc<Account>,
    /// `None` for forwarded requests, which the forwarding node has already metered.
    pub(crate) meter: Option<Arc<Meter>>,
    /// Set if this connection is restricted to probes and operator requests, but has sent another kind of request.
    pub(crate) was_refused: Arc<AtomicBool>,
    pub(super) permits: Permits,
    /// The estimated result size of the next write. The actual size is known only after the write is applied, when it is
    /// too late to reject it.
    expected_results: AtomicUsize,
}

impl Client {
    pub(crate) fn new(budget: &Arc<Budget>, source: Option<IpAddr>) -> Arc<Self> {
        Self::with_meter(budget, source, None)
    }

    pub(super) fn with_meter(
        budget: &Arc<Budget>,
        source: Option<IpAddr>,
        meter: Option<Arc<Meter>>,
    ) -> Arc<Self> {
        let (memory, permits) = (budget.open_account(), Permits::for_connection());
        Arc::new(Self {
            source,
            memory,
            meter,
            was_refused: Arc::default(),
            permits,
            expected_results: AtomicUsize::new(INITIAL_RESULT_RESERVATION_BYTES),
        })
    }

    /// The client's address, as the log shows it.
    pub(crate) fn address_text(&self) -> String {
        self.meter.as_ref().map_or_else(|| "peer".to_owned(), |meter| meter.client_text())
    }

    /// See [`Meter::log_denial`].
    pub(crate) fn log_denial(&self, user: UserId, kind: &str, keys: Option<Keys<'_>>) {
        if let Some(meter) = &self.meter {
            meter.log_denial(user, kind, keys);
        }
    }

    /// Counts calls that arrived at `now`, for `kvctl top`, and charges the connection's memory to their user.
    pub(crate) fn count_calls(&self, user: UserId, calls: usize, now: Instant) {
        if user != UserId::NONE {
            self.memory.set_user(user);
        }
        if let Some(meter) = &self.meter {
            meter.count_calls(user, calls as u64, now);
        }
    }

    /// Counts a watch as open until the returned guard is dropped.
    pub(crate) fn watching(&self) -> Option<WatchGuard> {
        self.meter.as_ref().map(Meter::track_watch)
    }

    /// Reserves memory for the results of a write that returns values.
    pub(super) fn try_reserve_results(&self) -> Option<Share> {
        let bytes = self.expected_results.load(Ordering::Relaxed);
        let may_start = self.memory.held(&[Use::Results]) < MAX_EXPECTED_RESULT_BYTES;
        may_start.then(|| self.memory.try_take(Use::Results, bytes))?
    }

    /// Updates the result size estimate, which rises immediately but decays by at most a quarter per write.
    pub(super) fn record_result_size(&self, bytes: usize) {
        let expected = bytes.max(self.expected_results.load(Ordering::Relaxed) / 4 * 3);
        self.expected_results.store(
            expected.clamp(MIN_RESULT_RESERVATION_BYTES, MAX_RESULT_RESERVATION_BYTES),
            Ordering::Relaxed,
        );
    }
}
