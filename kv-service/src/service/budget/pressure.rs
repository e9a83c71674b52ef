//! Narrows the budget to what the [memory](crate::memory) of the node has left.
//!
//! Long requests and long answers wait, and each kind gets half of that memory. Short calls, and bytes that have already
//! arrived, are refused only if the memory is exhausted. So pressure delays neither a delete nor the renewal of a lease.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use super::{Account, Budget, Patience, Use};
use crate::limits::{MAX_SHORT_RESERVATION_BYTES, MAX_SMALL_CONNECTION_BYTES};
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
    pub(crate) fn is_exhausted(&self) -> bool {
        self.pressure.is_exhausted.load(Relaxed)
    }

    /// The part of the budget for which the node has memory.
    pub(crate) fn available(&self) -> usize {
        self.total().min(self.pressure.available.load(Relaxed))
    }
}

impl Clients for Budget {
    fn transient_bytes(&self) -> u64 {
        // The other uses are reservations, or can stay indefinitely.
        self.used.sum(&[Use::Arriving, Use::Running, Use::Pages, Use::Answers]) as u64
    }

    fn limit_to(&self, available: u64, is_exhausted: bool) {
        self.pressure.available.store(usize::try_from(available).unwrap_or(usize::MAX), Relaxed);
        self.pressure.is_exhausted.store(is_exhausted, Relaxed);
    }

    fn release_hoarded(&self) {
        // Only clients that hold as much as the node has left for them can be the cause.
        if self.left_lacking[0].note(self.available() / 2) {
            self.shortage.notify_one();
        }
    }
}

impl Account {
    /// Whether the memory of the node is less than the budget.
    pub(crate) fn is_under_pressure(&self) -> bool {
        self.budget.available() < self.budget.total()
    }

    /// Returns the bytes that the node lacks to give the account `bytes` more.
    pub(super) fn missing_under_pressure(&self, purpose: Use, bytes: usize, patience: Patience) -> usize {
        if !self.is_under_pressure() {
            return 0;
        }
        let is_short = bytes <= MAX_SHORT_RESERVATION_BYTES;
        let kind: &[Use] = match purpose {
            Use::Open => &[Use::Open],
            _ if patience == Patience::Fails || is_short => {
                return if self.budget.is_exhausted() { bytes } else { 0 };
            }
            Use::Arriving | Use::Anonymous | Use::Expected | Use::Running => {
                &[Use::Anonymous, Use::Expected, Use::Running]
            }
            Use::Results | Use::Answers => &[Use::Results, Use::Answers],
            Use::Pages => &[Use::Pages],
        };
        let used = self.budget.used.sum(kind);
        // One call at a time runs whatever its length, so that none waits indefinitely.
        if used <= MAX_SMALL_CONNECTION_BYTES && purpose != Use::Open && !self.budget.is_exhausted() {
            return 0;
        }
        // The account counts twice, so that it leaves memory to the others.
        (used + self.held(kind) + bytes).saturating_sub(self.budget.available() / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn pressure_delays_long_calls_and_refuses_others_only_if_the_memory_is_exhausted() {
        let budget = Budget::new(256 * MIB);
        let (busy, other) = (budget.open_account(), budget.open_account());
        budget.limit_to(16 << 20, false);
        let _alone = busy.try_take(Use::Expected, 10 * MIB).unwrap();
        assert!(!other.admits(Use::Expected, MIB) && other.admits(Use::Answers, MIB));
        assert!(busy.admits(Use::Running, 1024) && busy.admits(Use::Open, MIB));
        assert!(busy.try_take_now(Use::Arriving, MIB).is_some());
        budget.limit_to(16 << 20, true);
        assert!(busy.try_take_now(Use::Arriving, MIB).is_none() && other.admits(Use::Running, 1024));
        budget.limit_to(1 << 30, false);
        assert!(other.admits(Use::Expected, 50 * MIB));
    }
}
