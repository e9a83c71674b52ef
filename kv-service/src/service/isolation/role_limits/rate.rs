//! Limits the rate at which a role adds to the log and to the history.
//!
//! The limit works like a debt. Each write adds the time that its bytes take at the permitted rate, and the debt shrinks
//! as time passes. A role that owes more than [`BURST`] is refused. The last write admitted may be of any size, or a
//! write larger than the burst could never pass.
//!
//! One range delete can cost hours of the rate, and a team must not lose its leader election for cleaning up. So a
//! delete that does not fit into the burst is a *cleanup*, which is paid from the rate that other writes leave unused.
//! Until it is paid, they must fit into the burst.
//!
//! Invariant (rate): in any period, the writes that one leader admits cost at most the rate, one burst and one write.

use std::time::Duration;

use kv_client::protocol::Refusal;
use tokio::time::Instant;

/// A role that has been idle may write this much of its rate at once.
const BURST: Duration = Duration::from_secs(1);

/// A native client needs a session even for a free delete. So a role in debt may open one per this interval for free.
const SESSION_INTERVAL: Duration = Duration::from_millis(100);

/// What a write counts against a rate, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cost {
    Free,
    Session(u64),
    Delete(u64),
    Write(u64),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Debt {
    /// In bytes per second. Never 0.
    pub(super) rate: u64,
    /// When the writes apart from a cleanup will be paid for.
    paid_at: Instant,
    /// When all writes will be paid for.
    all_paid_at: Instant,
    next_free_session_at: Instant,
}

impl Debt {
    pub(super) const fn new(rate: u64, now: Instant) -> Self {
        Self { rate, paid_at: now, all_paid_at: now, next_free_session_at: now }
    }

    /// Returns the debt after a write.
    ///
    /// # Errors
    /// The write would exceed the rate of `role`.
    pub(super) fn after(mut self, cost: Cost, role: &str, now: Instant) -> Result<Self, Refusal> {
        let (Cost::Session(bytes) | Cost::Delete(bytes) | Cost::Write(bytes)) = cost else { return Ok(self) };
        let time = Duration::from_secs_f64(bytes as f64 / self.rate as f64);
        let owed = self.paid_at.saturating_duration_since(now);
        let all_owed = self.all_paid_at.saturating_duration_since(now);
        let fits = owed + time <= BURST;
        let has_cleanup = all_owed > owed;
        // Enforces invariant `rate`.
        if fits || (owed <= BURST && !has_cleanup) {
            self.all_paid_at = now + all_owed + time;
            if fits || !matches!(cost, Cost::Delete(_)) {
                self.paid_at = now + owed + time;
            }
            return Ok(self);
        }
        if !matches!(cost, Cost::Session(_)) {
            let used = (all_owed.as_secs_f64() * self.rate as f64) as u64;
            return Err(Refusal::RoleTooFast { role: role.to_owned(), used, limit: self.rate });
        }
        if now < self.next_free_session_at {
            return Err(Refusal::Busy);
        }
        self.next_free_session_at = now + SESSION_INTERVAL;
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a function that tries a write 1,000 times at a given second, and counts the successes.
    fn role_with_rate(rate: u64) -> impl FnMut(Cost, u64) -> usize {
        let start = Instant::now();
        let mut debt = Debt::new(rate, start);
        move |cost, seconds| {
            let now = start + Duration::from_secs(seconds);
            (0..1000).filter(|_| debt.after(cost, "pay", now).map(|after| debt = after).is_ok()).count()
        }
    }

    #[test]
    fn an_idle_role_gets_one_burst_and_one_write() {
        let mut admitted = role_with_rate(800);
        assert_eq!([0, 1, 9].map(|seconds| admitted(Cost::Write(100), seconds)), [9, 8, 9]);
        assert_eq!([20, 28, 29].map(|seconds| admitted(Cost::Write(8000), seconds)), [1, 0, 1]);
    }

    #[test]
    fn a_role_in_debt_can_still_open_a_session_and_delete() {
        let mut admitted = role_with_rate(800);
        assert_eq!(admitted(Cost::Write(80_000), 0), 1);
        assert_eq!([1, 2].map(|seconds| admitted(Cost::Session(100), seconds)), [1, 1]);
        assert_eq!([Cost::Free, Cost::Delete(100)].map(|cost| admitted(cost, 2)), [1000, 0]);
    }

    #[test]
    fn a_cleanup_delays_only_writes_that_exceed_the_burst() {
        let mut admitted = role_with_rate(800);
        assert_eq!(admitted(Cost::Delete(8000), 0), 1);
        assert_eq!([Cost::Write(900), Cost::Write(100)].map(|cost| admitted(cost, 0)), [0, 8]);
        assert_eq!([10, 11].map(|seconds| admitted(Cost::Delete(8000), seconds)), [0, 1]);
    }
}
