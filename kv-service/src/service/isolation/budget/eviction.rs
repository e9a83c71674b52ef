//! Evicts *hoarders*: connections that hold on to memory while other connections' reservations are refused.
//!
//! A connection's *stalled bytes* are the unread responses and incomplete requests that it holds for a whole
//! [`EVICTION_INTERVAL`], minus the bytes that its client sends and reads in that time. A request that the node itself
//! delays does not count. Open streams and watches lead to eviction only if they fill half of the budget.
//!
//! A refused reservation starts a round of three steps:
//!
//! 1. The eviction task samples every connection over one interval.
//! 2. [`policy::decide`] chooses the victims, among the connections of the user who holds the most.
//! 3. Each victim with stalled bytes tries its socket once more, because bytes also stall when the node is paused or
//!    short of CPU time. The connection closes only if its client is at fault: no byte moved, and the socket is full, a
//!    flow-control window is closed, or a request is incomplete. Otherwise the connection is *spared*.
//!
//! A proxy multiplexes many clients, so an HTTP/2 connection first ends its stalled streams, and closes only if that
//! releases too little. Each connection logs what it closed; a spared connection logs nothing.

mod policy;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kv_client::command::UserId;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::sleep;

use policy::{Action, Refusals, Round, Sample};

use super::{Account, Budget, CountGuard, Share, Use};
use crate::limits::GUARANTEED_CONNECTION_BYTES;
use crate::limits::eviction::{EVICTION_GRACE_TIME, EVICTION_INTERVAL, STALLED_STREAM_TIME};

/// The eviction threshold set by a connection's failed reservation: other connections are evicted only if together they
/// hoard at least this many bytes.
///
/// The threshold is the larger of the bytes that the connection lacked and the bytes that it already holds. After
/// several failures in one round, the lowest threshold is kept.
#[derive(Debug)]
pub(super) struct Shortfall(AtomicUsize);

impl Shortfall {
    const NONE: usize = usize::MAX;

    /// Records a refusal. Returns whether it is the first since the last round.
    pub(super) fn record(&self, bytes: usize) -> bool {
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

/// The state that the eviction task shares with a connection's own task.
#[derive(Debug, Default)]
pub(super) struct EvictionState {
    /// The id of the last user who sent a call.
    user: AtomicU64,
    has_streams: AtomicBool,
    /// How many stalled bytes this connection must free for others when `end_streams` is notified. If 0, the connection
    /// is freeing memory for its own use, and resets every stream that has stalled for `STALLED_STREAM_TIME`.
    to_release: AtomicUsize,
    /// The account's `transferred` counter at the end of the last interval.
    transferred: AtomicUsize,
    /// Whether the last write would have blocked.
    is_socket_full: AtomicBool,
    /// See [`Sample::was_spared`].
    was_spared: AtomicBool,
    end_streams: Notify,
}

impl Account {
    /// Reserves the full size of a partially received request, waiting if necessary. The caller must not read more of the request while it waits.
    pub(crate) async fn reserve_upfront(self: &Arc<Self>, bytes: usize) -> Share {
        let _delay = CountGuard::new(&self.delayed_requests);
        self.take(Use::Expected, bytes).await
    }

    /// The memory that is released only when the client sends or reads.
    fn waiting_for_client(&self) -> usize {
        self.incomplete_requests() + self.held(&[Use::Unread])
    }

    fn incomplete_requests(&self) -> usize {
        // A saturated connection has so many running requests that the node withholds its flow-control window, so it is
        // not to blame for incomplete uploads. Unauthenticated uploads still count, because all logins share one memory
        // pool.
        if self.is_saturated() {
            return self.held(&[Use::Anonymous]);
        }
        let is_reading = self.delayed_requests.load(Relaxed) == 0;
        let arriving = if is_reading { self.held(&[Use::Arriving]) } else { 0 };
        arriving + self.held(&[Use::Anonymous, Use::Expected])
    }

    pub(in crate::service) fn set_user(&self, user: UserId) {
        self.eviction.user.store(user.0, Relaxed);
    }

    /// Records whether the last write would have blocked.
    pub(crate) fn set_socket_full(&self, is_full: bool) {
        self.eviction.is_socket_full.store(is_full, Relaxed);
    }

    /// Returns when the connection must close, because it holds memory that others need. The connection's task must
    /// poll its socket before it polls this future.
    pub(crate) async fn evicted(&self) {
        while self.budget.accounts().contains_key(&self.id) {
            self.may_be_evicted.notified().await;
            self.evict_if_stalled(false);
        }
    }

    /// Returns when the connection must call [`end_stalled_streams`](Self::end_stalled_streams). Calling this opts in to
    /// per-stream eviction: the connection can then reset streams before it is closed for unread responses.
    pub(crate) async fn release_requested(&self) {
        self.eviction.has_streams.store(true, Relaxed);
        self.eviction.end_streams.notified().await;
        // Yield so that the caller can first process pending window updates and send what it can.
        yield_now().await;
    }

    /// Calls `end` with the time after which a stream counts as stalled, and the bytes to release. `end` returns the
    /// number of streams that it ended, and their unread bytes.
    pub(crate) fn end_stalled_streams(
        &self,
        waits_for_window: bool,
        end: impl FnOnce(Duration, usize) -> (usize, usize),
    ) {
        let to_release = self.eviction.to_release.swap(0, Relaxed);
        let (streams, bytes) = match to_release {
            0 => end(STALLED_STREAM_TIME, usize::MAX),
            // Use half the interval, because a stream stalls slightly after its response is charged.
            _ => end(EVICTION_INTERVAL / 2, to_release),
        };
        let is_evicted = bytes < to_release / 2 && self.evict_if_stalled(waits_for_window);
        if !is_evicted && streams > 0 {
            self.budget.evictions.fetch_add(streams as u64, Relaxed);
            tracing::warn!(
                streams,
                bytes,
                "streams with unread responses were reset to free memory: fix the clients that are not reading, \
                 or raise --request-memory"
            );
        }
    }

    fn request_stream_reset(&self, to_release: usize) {
        self.eviction.to_release.fetch_max(to_release, Relaxed);
        self.eviction.end_streams.notify_one();
    }

    pub(super) fn evict(&self) {
        if self.budget.accounts().remove(&self.id).is_some() {
            self.budget.evictions.fetch_add(1, Relaxed);
            self.may_be_evicted.notify_one();
        }
    }

    /// Evicts the connection if its client caused the stall. Returns whether it did.
    fn evict_if_stalled(&self, waits_for_window: bool) -> bool {
        let is_stalled = self.is_stalled_by_client(waits_for_window);
        if is_stalled {
            self.evict();
        } else {
            self.eviction.was_spared.store(true, Relaxed);
        }
        is_stalled
    }

    fn is_stalled_by_client(&self, waits_for_window: bool) -> bool {
        if self.transferred.load(Relaxed) != self.eviction.transferred.load(Relaxed) {
            return false;
        }
        waits_for_window
            || self.eviction.is_socket_full.load(Relaxed)
            || self.incomplete_requests() > GUARANTEED_CONNECTION_BYTES
    }

    fn apply_action(&self, action: Action) {
        match action {
            Action::Release(bytes) => {
                self.eviction.was_spared.store(false, Relaxed);
                if self.eviction.has_streams.load(Relaxed) {
                    self.request_stream_reset(bytes);
                } else {
                    self.may_be_evicted.notify_one();
                }
            }
            Action::EndOwnStreams => self.request_stream_reset(0),
            Action::Close => self.evict(),
        }
    }

    fn baseline(&self) -> Baseline {
        Baseline { transferred: self.transferred.load(Relaxed), waiting: self.waiting_for_client() }
    }

    /// Samples the interval since `start`, and resets the recorded refusals.
    fn take_sample(&self, start: Baseline) -> Sample {
        Sample {
            user: self.eviction.user.load(Relaxed),
            waiting_bytes: start.waiting.min(self.waiting_for_client()),
            transferred_bytes: self.transferred.load(Relaxed).wrapping_sub(start.transferred),
            open_bytes: self.held(&[Use::Open]),
            refusals: Refusals { calls: self.call_shortfall.take(), open: self.open_shortfall.take() },
            was_spared: self.eviction.was_spared.load(Relaxed),
        }
    }
}

/// An account's byte counters at the start of an interval.
#[derive(Clone, Copy, Default)]
struct Baseline {
    transferred: usize,
    waiting: usize,
}

impl Budget {
    /// Runs an eviction round whenever memory is short. Never returns.
    pub(crate) async fn evict_hoarders(self: Arc<Self>) {
        loop {
            self.shortage.notified().await;
            let (accounts, round) = self.sample_interval().await;
            for (index, action) in policy::decide(&round) {
                accounts[index].apply_action(action);
            }
        }
    }

    /// Observes the connections for one interval. Returns their accounts in the order of their samples.
    async fn sample_interval(&self) -> (Vec<Arc<Account>>, Round) {
        let baselines: foldhash::HashMap<_, _> =
            self.open_accounts().map(|account| (account.id, account.baseline())).collect();
        sleep(EVICTION_INTERVAL).await;
        for account in self.open_accounts() {
            account.eviction.transferred.store(account.transferred.load(Relaxed), Relaxed);
        }
        sleep(EVICTION_GRACE_TIME).await;

        let open_bytes = self.used.sum(&[Use::Open]);
        let accounts: Vec<_> = self.open_accounts().collect();
        let connections = accounts
            .iter()
            .map(|account| account.take_sample(baselines.get(&account.id).copied().unwrap_or_default()))
            .collect();
        let [calls, open] = self.closed_shortfalls.each_ref().map(Shortfall::take);
        let other_refusals = Refusals { calls, open };
        (accounts, Round { budget_bytes: self.total(), open_bytes, other_refusals, connections })
    }

    pub(super) fn open_accounts(&self) -> impl Iterator<Item = Arc<Account>> + use<> {
        // Release the lock before upgrading, because dropping an account takes the same lock.
        let accounts: Vec<Weak<Account>> = self.accounts().values().cloned().collect();
        accounts.into_iter().filter_map(|account| account.upgrade())
    }
}
