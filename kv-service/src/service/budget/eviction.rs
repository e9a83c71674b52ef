//! Closes the connections that hoard memory while other connections lack it.
//!
//! A connection *hoards* the bytes that wait for its client during a whole [`EVICTION_INTERVAL`]: unread
//! answers and incomplete requests. The bytes that the client sends and reads meanwhile are subtracted. Open
//! streams and watches count only if they fill half of the budget. Arrived bytes do not count while the node itself
//! delays a request.
//!
//! Bytes also wait for the node, if it is paused or short of CPU time. So the connection's own task carries out the
//! eviction, after it has tried its socket once more. It needs proof that the client is the cause: no byte moves, and
//! the socket is full, a flow-control window is closed, or a request is incomplete.
//!
//! A proxy puts many clients on one connection. So a connection with streams first ends those that hoard, and closes
//! only if that releases too little.

use std::cmp::Reverse;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::sleep;

use super::{Account, Budget, CountGuard, Share, Use};
use crate::limits::eviction::{EVICTION_GRACE_TIME, EVICTION_INTERVAL, STALLED_STREAM_TIME};
use crate::limits::{GUARANTEED_CONNECTION_BYTES, MAX_SMALL_CONNECTION_BYTES};

/// The refusals of an account since the last search for hoarders. Each one states how many bytes the hoarders must hold
/// together to be its cause: as many as the account lacks, and as many as it holds itself. The smallest number counts.
#[derive(Debug)]
pub(super) struct Shortfall(AtomicUsize);

impl Shortfall {
    const NONE: usize = usize::MAX;

    /// Records a refusal. Returns whether it is the first one.
    pub(super) fn note(&self, bytes: usize) -> bool {
        self.0.fetch_min(bytes, Relaxed) == Self::NONE
    }

    pub(super) fn take(&self) -> Option<usize> {
        Some(self.0.swap(Self::NONE, Relaxed)).filter(|bytes| *bytes != Self::NONE)
    }
}

impl Default for Shortfall {
    fn default() -> Self {
        Self(AtomicUsize::new(Self::NONE))
    }
}

/// Asks a connection to release what it hoards.
#[derive(Debug, Default)]
pub(super) struct Stalled {
    has_streams: AtomicBool,
    /// The hoarded bytes that other connections need, or 0 if only this connection lacks memory.
    hoarded: AtomicUsize,
    /// The total that the account had transferred at the end of the last interval.
    transferred: AtomicUsize,
    /// Whether the socket has refused the last write.
    is_socket_full: AtomicBool,
    /// Whether the connection has kept its memory when it was last asked, because its client was not the cause.
    was_spared: AtomicBool,
    must_end: Notify,
}

impl Account {
    /// Waits until the whole length of a partly arrived request is reserved. The caller reads nothing meanwhile.
    pub(crate) async fn expect(self: &Arc<Self>, bytes: usize) -> Share {
        let _delay = CountGuard::new(&self.delayed_requests);
        self.take(Use::Expected, bytes).await
    }

    /// The memory that is released only when the client sends or reads.
    fn waiting_for_client(&self) -> usize {
        self.incomplete_requests() + self.held(&[Use::Unread])
    }

    fn incomplete_requests(&self) -> usize {
        // The node withholds the flow-control window of a saturated connection, so its uploads cannot complete.
        // Unauthenticated uploads count regardless, because all logins share their memory.
        if self.is_saturated() {
            return self.held(&[Use::Anonymous]);
        }
        let is_reading = self.delayed_requests.load(Relaxed) == 0;
        let arriving = if is_reading { self.held(&[Use::Arriving]) } else { 0 };
        arriving + self.held(&[Use::Anonymous, Use::Expected])
    }

    /// Records whether the socket has refused a write.
    pub(crate) fn set_socket_full(&self, is_full: bool) {
        self.stalled.is_socket_full.store(is_full, Relaxed);
    }

    /// Returns when the connection must close, because it holds memory that others need. The connection's task must
    /// poll its socket before it polls this future.
    pub(crate) async fn evicted(&self) {
        while self.budget.accounts().contains_key(&self.id) {
            self.may_be_evicted.notified().await;
            self.evict_if_stalled(false);
        }
    }

    /// Returns when the connection must call [`end_stalled_streams`](Self::end_stalled_streams). After the first call
    /// of this method, the budget no longer closes the connection for unread answers without asking it.
    pub(crate) async fn memory_is_needed(&self) {
        self.stalled.has_streams.store(true, Relaxed);
        self.stalled.must_end.notified().await;
        // The caller first reads the window updates that have arrived, and sends what it can.
        yield_now().await;
    }

    /// Calls `end` with the time after which a stream counts as stalled, and the bytes to release. It returns the number of
    /// streams that it has ended, and their unread bytes.
    pub(crate) fn end_stalled_streams(
        &self,
        waits_for_window: bool,
        end: impl FnOnce(Duration, usize) -> (usize, usize),
    ) {
        let hoarded = self.stalled.hoarded.swap(0, Relaxed);
        let (streams, bytes) = match hoarded {
            0 => end(STALLED_STREAM_TIME, usize::MAX),
            // A stream stalls a little later than its answer begins to count.
            _ => end(EVICTION_INTERVAL / 2, hoarded),
        };
        let is_evicted = bytes < hoarded / 2 && self.evict_if_stalled(waits_for_window);
        if !is_evicted && streams > 0 {
            self.budget.evictions.fetch_add(streams as u64, Relaxed);
            tracing::warn!(
                streams,
                bytes,
                "memory is short, so a connection ends its calls with unread answers"
            );
        }
    }

    fn ask_to_end_streams(&self, hoarded: usize) {
        self.stalled.hoarded.fetch_max(hoarded, Relaxed);
        self.stalled.must_end.notify_one();
    }

    pub(super) fn evict(&self) {
        if self.budget.accounts().remove(&self.id).is_some() {
            self.budget.evictions.fetch_add(1, Relaxed);
            self.may_be_evicted.notify_one();
        }
    }

    /// Returns whether the connection is evicted.
    fn evict_if_stalled(&self, waits_for_window: bool) -> bool {
        let is_stalled = self.is_stalled_by_client(waits_for_window);
        if is_stalled {
            self.evict();
        } else {
            self.stalled.was_spared.store(true, Relaxed);
        }
        is_stalled
    }

    fn is_stalled_by_client(&self, waits_for_window: bool) -> bool {
        if self.transferred.load(Relaxed) != self.stalled.transferred.load(Relaxed) {
            return false;
        }
        waits_for_window
            || self.stalled.is_socket_full.load(Relaxed)
            || self.incomplete_requests() > GUARANTEED_CONNECTION_BYTES
    }

    /// Releases `hoarded` bytes of unread answers and incomplete requests.
    fn release(&self, hoarded: usize) {
        if self.stalled.has_streams.load(Relaxed) {
            self.ask_to_end_streams(hoarded);
        } else {
            self.may_be_evicted.notify_one();
        }
    }
}

/// What one connection has done during a period.
struct Usage {
    account: Arc<Account>,
    hoarded: usize,
    /// See [`Shortfall`].
    lack: Option<usize>,
}

impl Budget {
    /// Searches for hoarders whenever memory is short. Never returns.
    pub(crate) async fn evict_hoarders(self: Arc<Self>) {
        loop {
            self.shortage.notified().await;
            let sample = |account: Arc<Account>| {
                let transferred = account.transferred.load(Relaxed);
                (account.id, (account.waiting_for_client(), transferred))
            };
            let before: foldhash::HashMap<_, _> = self.open_accounts().map(sample).collect();
            sleep(EVICTION_INTERVAL).await;
            for account in self.open_accounts() {
                account.stalled.transferred.store(account.transferred.load(Relaxed), Relaxed);
            }
            sleep(EVICTION_GRACE_TIME).await;
            let (mut calls, mut open, mut at_own_limit) = (Vec::new(), Vec::new(), Vec::new());
            let is_mostly_open = self.used.sum(&[Use::Open]) > self.total() / 5 * 2;
            for account in self.open_accounts() {
                let (held, transferred) = before.get(&account.id).copied().unwrap_or_default();
                let held = held.min(account.waiting_for_client());
                let hoarded =
                    held.saturating_sub(account.transferred.load(Relaxed).wrapping_sub(transferred));
                let for_open = account.open_shortfall.take();
                let lack = account.call_shortfall.take().into_iter().chain(for_open).min();
                if lack.is_some() && held > MAX_SMALL_CONNECTION_BYTES {
                    at_own_limit.push(Arc::clone(&account));
                }
                calls.push(Usage { account: Arc::clone(&account), hoarded, lack });
                open.push(Usage { hoarded: account.held(&[Use::Open]), account, lack: for_open });
            }
            let [left_for_calls, left_for_open] = self.closed_shortfalls.each_ref().map(Shortfall::take);
            let left = left_for_calls.into_iter().chain(left_for_open).min();
            self.evict(calls, GUARANTEED_CONNECTION_BYTES, left, Account::release);
            // This comes second. A connection that has just ended its streams could not release `hoarded` again.
            at_own_limit.iter().for_each(|account| account.ask_to_end_streams(0));
            if is_mostly_open {
                self.evict(open, MAX_SMALL_CONNECTION_BYTES, left_for_open, |account, _| account.evict());
            }
        }
    }

    pub(super) fn open_accounts(&self) -> impl Iterator<Item = Arc<Account>> + use<> {
        // Dropping an account takes the lock, so the accounts are upgraded without it.
        let accounts: Vec<Weak<Account>> = self.accounts().values().cloned().collect();
        accounts.into_iter().filter_map(|account| account.upgrade())
    }

    /// Closes the largest hoarders, until a quarter of the budget is released. A connection is closed only for another
    /// one that hoards less than half as much, or that has left after a refusal.
    fn evict(
        &self,
        mut all: Vec<Usage>,
        tolerated: usize,
        lack_of_closed: Option<usize>,
        release: fn(&Account, usize),
    ) {
        let lacking = all.iter().filter(|usage| usage.lack.is_some()).map(|usage| usage.hoarded);
        let Some(least) = lacking.chain(lack_of_closed.map(|_| 0)).min() else { return };
        let least_lack = all.iter().filter_map(|usage| usage.lack).chain(lack_of_closed).min();
        all.retain(|usage| usage.hoarded > 2 * least + tolerated);
        if least_lack > Some(all.iter().map(|usage| usage.hoarded).sum()) {
            return;
        }
        all.sort_by_key(|usage| Reverse(usage.hoarded));
        let mut connections = 0;
        let mut bytes = 0;
        let mut expected_bytes = 0;
        for Usage { account, hoarded, .. } in all {
            if expected_bytes >= self.total() / 4 {
                break;
            }
            // A spared connection will probably be spared again. Counting its bytes would shield the smaller hoarders.
            if !account.stalled.was_spared.swap(false, Relaxed) {
                expected_bytes += hoarded;
            }
            release(&account, hoarded);
            connections += 1;
            bytes += hoarded;
        }
        if connections > 0 {
            tracing::warn!(
                connections,
                bytes,
                "the memory for clients is used up, so the node closes the connections or calls that hold the most in \
                 unread answers, incomplete requests or open streams: repair these clients, or raise --request-memory"
            );
        }
    }
}
