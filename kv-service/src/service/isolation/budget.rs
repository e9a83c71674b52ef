//! The memory budget: accounts for all memory that a node holds on behalf of clients.
//!
//! Each connection has an [`Account`], and each reservation is a [`Share`] of that account. An account can grow only
//! while it is smaller than the free part of the budget, so one connection gets at most half of the budget, and the
//! largest connections are the first to wait. If many connections fill the budget together, [`eviction`] closes those
//! that do not release their memory.
//!
//! The counters share no lock, so each thread can overshoot a limit by one request or response.

mod eviction;
mod pressure;
#[cfg(test)]
mod tests;
mod windows;

use std::collections::BTreeMap;
use std::ops::Index;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};

use eviction::{EvictionState, Shortfall};
use pressure::Pressure;
pub(crate) use windows::WindowGrant;

use crate::limits::{
    BUDGET_RESERVE_BYTES, GUARANTEED_CONNECTION_BYTES, INITIAL_MEMORY_BACKOFF, MAX_ANONYMOUS_REQUEST_BYTES,
    MAX_MEMORY_BACKOFF, MAX_SMALL_CONNECTION_BYTES, MAX_SMALL_RESERVATION_BYTES, MIN_CHARGED_RESPONSE_BYTES,
};

/// What memory is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// A request that has not arrived completely.
    Arriving,
    /// Like `Arriving`, from an unauthenticated client.
    Anonymous,
    /// An up-front reservation for the full size of a request that is still arriving. The request may wait for it.
    Expected,
    /// A request that is being executed.
    Running,
    /// The results that a running write may return.
    Results,
    /// The pages that a call has collected for its response so far. They must leave enough memory to fetch the next page.
    Pages,
    /// A response that the node is still encoding. Its holder must not wait for the client, because eviction ignores
    /// it.
    Encoding,
    /// A response that the client has not read.
    Unread,
    /// A stream, a watch or a pending lock request, any of which can stay open indefinitely.
    Open,
}

/// What a call does when its reservation is denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OnShortage {
    Wait,
    Fail,
}

/// Bytes for each [`Use`].
#[derive(Debug, Default)]
struct Counters([AtomicUsize; Use::Open as usize + 1]);

impl Index<Use> for Counters {
    type Output = AtomicUsize;

    fn index(&self, purpose: Use) -> &AtomicUsize {
        &self.0[purpose as usize]
    }
}

impl Counters {
    fn sum(&self, purposes: &[Use]) -> usize {
        purposes.iter().map(|purpose| self[*purpose].load(Relaxed)).sum()
    }
}

impl Use {
    const REQUESTS: &[Self] = &[Self::Arriving, Self::Anonymous, Self::Expected, Self::Running];
    const RESPONSES: &[Self] = &[Self::Results, Self::Encoding, Self::Unread];
    const CALLS: &[Self] = &[
        Self::Arriving,
        Self::Anonymous,
        Self::Expected,
        Self::Running,
        Self::Results,
        Self::Pages,
        Self::Encoding,
        Self::Unread,
    ];
}

/// The memory for all clients of a node.
#[derive(Debug)]
pub(crate) struct Budget {
    /// The part of the budget that large requests can use, in bytes.
    request_bytes: usize,
    used: Counters,
    /// The total size of all [`WindowGrant`]s, which extend the HTTP/2 flow-control windows.
    granted: AtomicUsize,
    pressure: Pressure,
    accounts: Mutex<BTreeMap<u64, Weak<Account>>>,
    last_id: AtomicU64,
    /// Notified when a reservation is denied.
    shortage: Notify,
    /// Shortfalls left by closed connections, kept for the next eviction round. The first is for calls, and the second
    /// for `Use::Open`.
    closed_shortfalls: [Shortfall; 2],
    evictions: AtomicU64,
}

/// Tracks the memory held by one connection.
#[derive(Debug)]
pub(crate) struct Account {
    budget: Arc<Budget>,
    id: u64,
    held: Counters,
    /// The total number of bytes transferred to and from the client.
    transferred: AtomicUsize,
    call_shortfall: Shortfall,
    open_shortfall: Shortfall,
    /// The number of requests that the node has stopped reading until it has memory for them.
    delayed_requests: AtomicUsize,
    /// The number of reads that were refused for lack of memory, and that the node is retrying.
    retried_reads: AtomicUsize,
    /// Lets only one task per connection poll for memory at a high rate. Other tasks queue here.
    polling: Semaphore,
    may_be_evicted: Notify,
    eviction: EvictionState,
    /// Whether this is one of the few connections reserved for probes and operators.
    is_restricted: AtomicBool,
}

/// A memory reservation in an [`Account`], released on drop.
#[derive(Debug)]
pub(crate) struct Share {
    account: Option<Arc<Account>>,
    purpose: Use,
    bytes: usize,
}

/// Increments a counter, and decrements it on drop.
struct CountGuard<'a>(&'a AtomicUsize);

impl<'a> CountGuard<'a> {
    fn new(counter: &'a AtomicUsize) -> Self {
        counter.fetch_add(1, Relaxed);
        Self(counter)
    }
}

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Budget {
    /// Creates the budget for this value of `--request-memory`.
    pub(crate) fn new(request_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            request_bytes,
            used: Counters::default(),
            granted: AtomicUsize::new(0),
            pressure: Pressure::default(),
            accounts: Mutex::default(),
            last_id: AtomicU64::new(0),
            shortage: Notify::new(),
            closed_shortfalls: Default::default(),
            evictions: AtomicU64::new(0),
        })
    }

    /// The size of the budget in bytes.
    pub(crate) const fn total(&self) -> usize {
        self.request_bytes.saturating_add(BUDGET_RESERVE_BYTES)
    }

    /// The cap on requests and, separately, on streams, so that neither can starve responses of memory.
    const fn max_per_use(&self) -> usize {
        self.total() / 5 * 3
    }

    /// The bytes in use, plus 25% for allocator rounding and fragmentation.
    pub(crate) fn used(&self) -> usize {
        let bytes = self.used.sum(Use::CALLS) + self.used.sum(&[Use::Open]);
        bytes + bytes / 4
    }

    #[cfg(all(test, tokio_unstable, feature = "slow-tests"))]
    pub(in crate::service) fn held_by_calls(&self) -> usize {
        self.used.sum(&[Use::Running, Use::Results])
    }

    /// The number of connections and streams that were closed because they held memory that others needed.
    pub(crate) fn evictions(&self) -> u64 {
        self.evictions.load(Relaxed)
    }

    /// The bytes that the open connections have sent and received.
    pub(crate) fn transferred(&self) -> usize {
        self.open_accounts().fold(0, |sum, account| sum.wrapping_add(account.transferred.load(Relaxed)))
    }

    pub(crate) fn open_account(self: &Arc<Self>) -> Arc<Account> {
        let account = Arc::new(Account {
            budget: Arc::clone(self),
            id: self.last_id.fetch_add(1, Relaxed),
            held: Counters::default(),
            transferred: AtomicUsize::new(0),
            call_shortfall: Shortfall::default(),
            open_shortfall: Shortfall::default(),
            delayed_requests: AtomicUsize::new(0),
            retried_reads: AtomicUsize::new(0),
            polling: Semaphore::new(1),
            may_be_evicted: Notify::new(),
            eviction: EvictionState::default(),
            is_restricted: AtomicBool::new(false),
        });
        self.accounts().insert(account.id, Arc::downgrade(&account));
        account
    }

    fn accounts(&self) -> MutexGuard<'_, BTreeMap<u64, Weak<Account>>> {
        self.accounts.lock()
    }
}

impl Account {
    pub(crate) fn held(&self, purposes: &[Use]) -> usize {
        self.held.sum(purposes)
    }

    /// Whether the clients together hold more than the budget.
    pub(in crate::service) fn is_overdrawn(&self) -> bool {
        self.budget.used() > self.budget.total() || self.budget.is_exhausted()
    }

    /// Whether the account may hold `bytes` more.
    pub(crate) fn admits(&self, purpose: Use, bytes: usize) -> bool {
        self.admits_growth(purpose, bytes, bytes, OnShortage::Wait)
    }

    /// Whether the account may grow a reservation by `bytes`, to a total of `length`.
    fn admits_growth(&self, purpose: Use, bytes: usize, length: usize, on_shortage: OnShortage) -> bool {
        let (Budget { used, request_bytes, shortage, .. }, total) = (&*self.budget, self.budget.total());
        let held = bytes
            + self.held(match purpose {
                Use::Open => &[Use::Open],
                // Ignore request memory: it is released only after the response, so counting it could deadlock.
                Use::Results | Use::Encoding | Use::Unread => Use::RESPONSES,
                Use::Arriving | Use::Anonymous | Use::Expected | Use::Running | Use::Pages => Use::CALLS,
            });
        if held <= GUARANTEED_CONNECTION_BYTES {
            return true;
        }
        let limit = self.budget.max_per_use();
        let fits_requests = || used.sum(Use::REQUESTS) + bytes <= limit.min(*request_bytes);
        let fits_purpose = match purpose {
            Use::Open => used.sum(&[purpose]) + bytes <= limit,
            Use::Anonymous if length > MAX_SMALL_RESERVATION_BYTES => {
                used.sum(&[purpose]) + bytes <= MAX_ANONYMOUS_REQUEST_BYTES && fits_requests()
            }
            Use::Arriving | Use::Expected | Use::Running if length > MAX_SMALL_RESERVATION_BYTES => {
                fits_requests()
            }
            _ => true,
        };
        let reserve = match held {
            ..=MAX_SMALL_CONNECTION_BYTES => 0,
            // Hold back a connection that is retrying several reads. It would otherwise take all the memory freed by an
            // eviction before a client with a single read could retry.
            _ if length > MAX_SMALL_RESERVATION_BYTES && self.retried_reads.load(Relaxed) > 1 => total / 8,
            // A connection's large requests must leave headroom for its small ones.
            _ if length > MAX_SMALL_RESERVATION_BYTES => total / 16,
            _ => total / 32,
        };
        // `/ 4` adds the 25% allocator overhead that `Budget::used` includes, and `/ 5` below removes it again.
        let missing = (held + held / 4 + reserve).saturating_sub(total.saturating_sub(self.budget.used()));
        let missing = missing.max(self.missing_under_pressure(purpose, bytes, on_shortage));
        let fits = fits_purpose && missing == 0;
        let shortfall = if purpose == Use::Open { &self.open_shortfall } else { &self.call_shortfall };
        if !fits && shortfall.record((held - bytes).max(missing - missing / 5)) {
            shortage.notify_one();
        }
        fits
    }

    /// Marks a refused read as being retried until the returned guard is dropped.
    pub(crate) fn retry_read(&self) -> impl Send + '_ {
        CountGuard::new(&self.retried_reads)
    }

    /// Charges memory that is already allocated, without checking any limit.
    pub(crate) fn charge(self: &Arc<Self>, purpose: Use, bytes: usize) -> Share {
        self.add(purpose, bytes);
        Share { account: Some(Arc::clone(self)), purpose, bytes }
    }

    pub(crate) fn try_take(self: &Arc<Self>, purpose: Use, bytes: usize) -> Option<Share> {
        self.admits(purpose, bytes).then(|| self.charge(purpose, bytes))
    }

    /// Like [`try_take`](Self::try_take), for a call that fails instead of waiting.
    pub(crate) fn try_take_now(self: &Arc<Self>, purpose: Use, bytes: usize) -> Option<Share> {
        self.admits_growth(purpose, bytes, bytes, OnShortage::Fail).then(|| self.charge(purpose, bytes))
    }

    /// Waits until the account may hold `bytes` more, and reserves them.
    pub(crate) async fn take(self: &Arc<Self>, purpose: Use, bytes: usize) -> Share {
        self.poll_until(|| self.try_take(purpose, bytes)).await
    }

    /// Retries `attempt` with backoff until it succeeds. Polling is deliberate: a queue would block small requests behind
    /// large ones, and waking every waiter on each release would be too expensive.
    pub(crate) async fn poll_until<T>(&self, mut attempt: impl FnMut() -> Option<T>) -> T {
        if let Some(done) = attempt() {
            return done;
        }
        Box::pin(async {
            let (mut polling, mut backoff) = (None, INITIAL_MEMORY_BACKOFF);
            loop {
                if polling.is_none() {
                    // Time out, because the permit holder may be suspended or waiting for another kind of memory.
                    polling = timeout(5 * MAX_MEMORY_BACKOFF, self.polling.acquire()).await.ok();
                }
                if let Some(done) = attempt() {
                    return done;
                }
                sleep(backoff).await;
                backoff = MAX_MEMORY_BACKOFF.min(2 * backoff);
            }
        })
        .await
    }

    /// Charges a response to this account until its last slice is dropped. Small responses are not charged.
    pub(crate) fn charge_response(self: &Arc<Self>, response: impl Into<Bytes>) -> Bytes {
        let response = response.into();
        match response.len() {
            ..MIN_CHARGED_RESPONSE_BYTES => response,
            bytes => self.charge(Use::Unread, bytes).attach(response),
        }
    }

    /// Whether all responses together use at most a quarter of the budget, which leaves room for optional buffering.
    pub(crate) fn has_spare_memory(&self) -> bool {
        self.budget.used.sum(&[Use::Encoding, Use::Unread]) <= self.budget.available() / 4
    }

    pub(in crate::service) fn add(&self, purpose: Use, bytes: usize) {
        if bytes > 0 {
            self.held[purpose].fetch_add(bytes, Relaxed);
            self.budget.used[purpose].fetch_add(bytes, Relaxed);
        }
    }

    pub(in crate::service) fn remove(&self, purpose: Use, bytes: usize) {
        if bytes > 0 {
            self.held[purpose].fetch_sub(bytes, Relaxed);
            self.budget.used[purpose].fetch_sub(bytes, Relaxed);
        }
    }

    /// Records that the client has sent or read bytes.
    pub(crate) fn record_transfer(&self, bytes: usize) {
        self.transferred.fetch_add(bytes, Relaxed);
    }

    /// Waits until the connection is not saturated, then charges the memory to execute a fully received request.
    ///
    /// A running request needs twice its size in memory, and interleaved uploads finish at about the same time. Starting them all
    /// at once would leave no memory for the uploads that are still arriving, which would then be rejected.
    pub(crate) async fn start_large_request(self: &Arc<Self>, bytes: usize) -> Share {
        self.poll_until(|| (!self.is_saturated()).then(|| self.charge(Use::Running, bytes))).await
    }

    /// Whether the connection has so many running requests that the node stops reading from it.
    pub(crate) fn is_saturated(&self) -> bool {
        self.held(&[Use::Running]) > self.budget.available() / 8
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        let was_evicted = self.budget.accounts().remove(&self.id).is_none();
        for (inherited, shortfall) in
            self.budget.closed_shortfalls.iter().zip([&self.call_shortfall, &self.open_shortfall])
        {
            if let Some(bytes) = shortfall.take().filter(|_| !was_evicted) {
                inherited.record(bytes);
            }
        }
    }
}

impl Share {
    /// Creates a share that is not charged to any account, for internal requests.
    pub(crate) const fn none() -> Self {
        Self { account: None, purpose: Use::Running, bytes: 0 }
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Resizes the share without checking any limit, for memory that is already allocated.
    pub(crate) fn resize(&mut self, bytes: usize) {
        if let Some(account) = &self.account {
            account.add(self.purpose, bytes.saturating_sub(self.bytes));
            account.remove(self.purpose, self.bytes.saturating_sub(bytes));
        }
        self.bytes = bytes;
    }

    /// Resizes the share if the budget allows it. Returns whether it did.
    pub(crate) fn try_resize(&mut self, bytes: usize) -> bool {
        let admits = |account: &Arc<Account>| {
            account.admits_growth(self.purpose, bytes - self.bytes, bytes, OnShortage::Fail)
        };
        let fits = bytes <= self.bytes || self.account.as_ref().is_none_or(admits);
        if fits {
            self.resize(bytes);
        }
        fits
    }

    pub(crate) fn set_purpose(&mut self, purpose: Use) {
        if let Some(account) = self.account.as_ref().filter(|_| purpose != self.purpose) {
            account.add(purpose, self.bytes);
            account.remove(self.purpose, self.bytes);
        }
        self.purpose = purpose;
    }

    /// Keeps the share until the last slice of `data` is dropped.
    pub(crate) fn attach(self, data: Bytes) -> Bytes {
        struct Counted {
            data: Bytes,
            _share: Share,
        }
        impl AsRef<[u8]> for Counted {
            fn as_ref(&self) -> &[u8] {
                &self.data
            }
        }
        Bytes::from_owner(Counted { data, _share: self })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.resize(0);
    }
}
