//! Shrinks the budget under [memory pressure](crate::memory), when the node has less memory left than the budget
//! allows.
//!
//! Large requests and large responses each get half of the remaining memory, and wait if their half is in use. Small requests, and bytes
//! that have already arrived, are refused only once memory is exhausted, so pressure delays neither deletes nor lease
//! renewals.

use std::cmp::Reverse;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use super::{Account, Budget, OnShortage, Use};
use crate::limits::{
    MAX_SMALL_CONNECTION_BYTES, MAX_SMALL_RESERVATION_BYTES, MIN_CONNECTIONS_WITHOUT_MEMORY,
};
use crate::memory::Clients;

#[derive(Debug)]
pub(super) struct Pressure {
    available: AtomicUsize,
    is_exhausted: AtomicBool,
}

impl Default for Pressure {
    fn default() -> Self {
        Self { available: usize::MAX.into(), is_exhausted: false.into() }
    }
}

impl Budget {
    pub(super) fn is_exhausted(&self) -> bool {
        self.pressure.is_exhausted.load(Relaxed)
    }

    /// The budget size, capped by the memory that is actually available.
    pub(crate) fn available(&self) -> usize {
        self.total().min(self.pressure.available.load(Relaxed))
    }
}

impl Clients for Budget {
    fn transient_bytes(&self) -> u64 {
        // Other `Use` kinds are excluded because they are only reservations or can be held indefinitely.
        let requests = self.used.sum(&[Use::Arriving, Use::Running]);
        // Count responses twice, because encoding leaves behind buffers of about the same size.
        (requests + 2 * self.used.sum(&[Use::Pages, Use::Encoding, Use::Unread])) as u64
    }

    fn connections(&self) -> u64 {
        self.accounts().len() as u64
    }

    fn stream_bytes(&self) -> u64 {
        self.used.sum(&[Use::Open]) as u64
    }

    fn close_some(&self) {
        let size = |account: &Account| {
            (account.held(Use::CALLS) + account.held(&[Use::Open])) / MAX_SMALL_CONNECTION_BYTES
        };
        let mut all: Vec<_> = self.open_accounts().collect();
        all.retain(|account| !account.is_restricted() || size(account) > 0);
        // Close an eighth of the excess connections per call.
        let count = all.len().saturating_sub(MIN_CONNECTIONS_WITHOUT_MEMORY as usize / 2).div_ceil(8);
        // Close the largest first. Among small connections, close the newest, regardless of requests in progress.
        all.sort_by_cached_key(|account| Reverse((size(account), account.id)));
        all.iter().take(count).for_each(|account| account.evict());
        if count > 0 {
            tracing::warn!(
                connections = count,
                "out of memory; closing connections: give the node more memory, or lower --max-clients"
            );
        }
    }

    fn limit_to(&self, available: u64, is_exhausted: bool) {
        self.pressure.available.store(usize::try_from(available).unwrap_or(usize::MAX), Relaxed);
        self.pressure.is_exhausted.store(is_exhausted, Relaxed);
    }

    fn evict_stalled(&self) {
        // Evict stalled clients only if they hold at least half of the memory that remains for clients.
        if self.closed_shortfalls[0].record(self.available() / 2) {
            self.shortage.notify_one();
        }
    }
}

impl Account {
    /// Marks this as one of the few connections reserved for probes and operators. As long as it uses little memory, it
    /// stays open even when the node runs out of memory.
    pub(crate) fn mark_restricted(&self) {
        self.is_restricted.store(true, Relaxed);
    }

    pub(crate) fn is_restricted(&self) -> bool {
        self.is_restricted.load(Relaxed)
    }

    /// Whether less memory is available than the budget allows.
    pub(crate) fn is_under_pressure(&self) -> bool {
        self.budget.available() < self.budget.total()
    }

    /// Returns the shortfall if the account were to grow by `bytes`, or 0 if they fit.
    pub(super) fn missing_under_pressure(
        &self,
        purpose: Use,
        bytes: usize,
        on_shortage: OnShortage,
    ) -> usize {
        if !self.is_under_pressure() {
            return 0;
        }
        let is_small = bytes <= MAX_SMALL_RESERVATION_BYTES;
        let purposes: &[Use] = match purpose {
            Use::Open => &[Use::Open],
            _ if on_shortage == OnShortage::Fail || is_small => {
                return if self.budget.is_exhausted() { bytes } else { 0 };
            }
            Use::Arriving | Use::Anonymous | Use::Expected | Use::Running => {
                &[Use::Anonymous, Use::Expected, Use::Running]
            }
            Use::Results | Use::Encoding | Use::Unread => Use::RESPONSES,
            Use::Pages => &[Use::Pages],
        };
        let used = self.budget.used.sum(purposes);
        // Always admit one call of any size, so that large calls cannot starve.
        if used <= MAX_SMALL_CONNECTION_BYTES && purpose != Use::Open && !self.budget.is_exhausted() {
            return 0;
        }
        // Count this account's usage twice, so that it leaves memory for other connections.
        (used + self.held(purposes) + bytes).saturating_sub(self.budget.available() / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn pressure_delays_large_calls_but_only_exhaustion_refuses_calls() {
        let budget = Budget::new(256 * MIB);
        let (busy, other) = (budget.open_account(), budget.open_account());
        budget.limit_to(16 << 20, false);
        let _alone = busy.try_take(Use::Expected, 10 * MIB).unwrap();
        assert!(!other.admits(Use::Expected, MIB) && other.admits(Use::Unread, MIB));
        assert!(busy.admits(Use::Running, 1024) && busy.admits(Use::Open, MIB));
        assert!(busy.try_take_now(Use::Arriving, MIB).is_some());
        budget.limit_to(16 << 20, true);
        assert!(busy.try_take_now(Use::Arriving, MIB).is_none() && other.admits(Use::Running, 1024));
        budget.limit_to(1 << 30, false);
        assert!(other.admits(Use::Expected, 50 * MIB));
    }

    #[test]
    fn exhaustion_closes_the_largest_connections_and_frees_slots_for_operators() {
        let budget = Budget::new(256 * MIB);
        let accounts: Vec<_> = (0..1000).map(|_| budget.open_account()).collect();
        let _watches = accounts[0].charge(Use::Open, MIB);
        (0..100).for_each(|_| budget.close_some());
        assert_eq!(budget.connections(), u64::from(MIN_CONNECTIONS_WITHOUT_MEMORY / 2));
        assert!(!budget.accounts().contains_key(&accounts[0].id));
    }
}
