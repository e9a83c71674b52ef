//! Enforces the limits of roles on the leader, before a write is proposed. A role can limit the bytes that it stores and
//! the rate at which it writes. A write must be within the limits of all its user's roles. One that cannot grow the
//! store, such as a delete, is always admitted, so that a full role can free space.
//!
//! The leader does not know a role's exact size. Measuring every role after every batch is costly, so the figure in a
//! [`RoleGauge`] may be old, and it never includes the writes that are still in flight. Each of these two errors gets
//! half of the role's headroom. Suppose that the figure shows 400 bytes free. The store measures the role again once
//! applied writes may have added 200, so the leader admits a write only while at most 200 more are in flight.
//!
//! Invariant (overshoot): under one leader, a role exceeds its size limit by at most one write, the last one admitted.
//!
//! The rate limit works like a debt. Each write adds the time that its bytes take at the permitted rate, and the debt
//! shrinks as time passes. A role that owes more than [`BURST`] is refused.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kv_client::protocol::Refusal;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::role_refusals::RoleRefusals;
use crate::service::Service;
use crate::store::RoleGauge;

/// A role that has been idle may write this much of its rate at once.
const BURST: Duration = Duration::from_secs(1);

/// What the leader has admitted for each role. Keyed by name, so that it outlasts a change of the rules.
#[derive(Debug, Default)]
pub(in crate::service) struct RoleAccounts(Mutex<foldhash::HashMap<String, Account>>);

#[derive(Debug)]
struct Account {
    /// The bytes of the admitted writes that have no outcome yet.
    unapplied: u64,
    /// When the role will be out of debt, unless it writes more.
    paid_at: Instant,
    /// The rate for which `paid_at` was computed, in bytes per second. 0 is unlimited, and a new rate cancels the debt.
    rate: u64,
}

/// The size of a write.
#[derive(Clone, Copy)]
pub(in crate::service) struct Charge {
    /// The bytes that count against a rate limit.
    pub(in crate::service) log_bytes: u64,
    /// The most that the write can add to a role's size.
    pub(in crate::service) growth: u64,
}

/// Counts a write as unapplied until it is dropped.
pub(in crate::service) struct Unapplied {
    accounts: Arc<RoleAccounts>,
    roles: Arc<Vec<Arc<RoleGauge>>>,
    growth: u64,
}

impl Service {
    /// The writes that this node has refused since it started, by the role whose limit they exceeded. May name roles that
    /// no longer exist.
    pub(crate) fn role_refusals(&self) -> BTreeMap<String, RoleRefusals> {
        self.refusal_log.by_role()
    }
}

impl RoleAccounts {
    /// Charges a write to all of `roles`, or to none if one of them refuses it.
    ///
    /// # Errors
    /// A role is over a limit. [`Refusal::Busy`] means that its writes in flight might fill it, so a retry may succeed.
    pub(in crate::service) fn admit(
        self: &Arc<Self>,
        roles: Arc<Vec<Arc<RoleGauge>>>,
        charge: Charge,
        now: Instant,
    ) -> Result<Unapplied, Refusal> {
        let mut accounts = self.0.lock();
        for gauge in roles.iter() {
            if !accounts.contains_key(&gauge.role) {
                accounts.insert(gauge.role.clone(), Account { unapplied: 0, paid_at: now, rate: 0 });
            }
            let account = accounts.get_mut(&gauge.role).expect("the account was just added");
            if account.rate != gauge.limits.write_rate {
                account.rate = gauge.limits.write_rate;
                account.paid_at = now;
            }
            if charge.growth > 0 {
                account.check(gauge, now)?;
            }
        }
        for gauge in roles.iter() {
            accounts.get_mut(&gauge.role).expect("accounts are never removed").add(charge, now);
        }
        Ok(Unapplied { accounts: Arc::clone(self), roles, growth: charge.growth })
    }
}

impl Account {
    fn check(&self, gauge: &RoleGauge, now: Instant) -> Result<(), Refusal> {
        let limit = gauge.limits.bytes;
        let used = gauge.used.load(Relaxed);
        if limit > 0 && used >= limit {
            return Err(Refusal::RoleFull { role: gauge.role.clone(), used, limit });
        }
        let rate = gauge.limits.write_rate;
        let debt = self.paid_at.saturating_duration_since(now);
        if rate > 0 && debt > BURST {
            let used = (debt.as_secs_f64() * rate as f64) as u64;
            return Err(Refusal::RoleTooFast { role: gauge.role.clone(), used, limit: rate });
        }
        // Enforces invariant `overshoot`.
        if limit > 0 && self.unapplied > (limit - used) / 2 {
            return Err(Refusal::Busy);
        }
        Ok(())
    }

    fn add(&mut self, charge: Charge, now: Instant) {
        self.unapplied += charge.growth;
        if self.rate == 0 {
            return;
        }
        let paid_at =
            self.paid_at.max(now) + Duration::from_secs_f64(charge.log_bytes as f64 / self.rate as f64);
        // Deletes are never refused, so their debt is capped. Otherwise a cleanup could block the role for hours.
        self.paid_at =
            if charge.growth > 0 { paid_at } else { paid_at.min(self.paid_at.max(now + 2 * BURST)) };
    }
}

impl Drop for Unapplied {
    fn drop(&mut self) {
        let mut accounts = self.accounts.0.lock();
        for gauge in self.roles.iter() {
            accounts.get_mut(&gauge.role).expect("accounts are never removed").unapplied -= self.growth;
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_client::command::RoleLimits;

    use super::*;

    const PUT: Charge = Charge { log_bytes: 100, growth: 100 };
    const DELETE: Charge = Charge { log_bytes: 100, growth: 0 };

    fn role(name: &str, used: u64, bytes: u64, write_rate: u64) -> Arc<RoleGauge> {
        let mut limits = RoleLimits::default();
        limits.bytes = bytes;
        limits.write_rate = write_rate;
        Arc::new(RoleGauge { role: name.to_owned(), limits, used: used.into() })
    }

    #[test]
    fn any_full_role_refuses_only_growth_and_unapplied_writes_take_half_the_headroom() {
        let (accounts, now) = (Arc::<RoleAccounts>::default(), Instant::now());
        let roomy = role("roomy", 600, 1000, 0);
        let both = Arc::new(vec![Arc::clone(&roomy), role("full", 10, 10, 0)]);
        let refusal = Refusal::RoleFull { role: "full".to_owned(), used: 10, limit: 10 };
        assert_eq!(accounts.admit(Arc::clone(&both), PUT, now).err(), Some(refusal));
        assert!(accounts.admit(both, DELETE, now).is_ok());

        let admit = || accounts.admit(Arc::new(vec![Arc::clone(&roomy)]), PUT, now);
        let unapplied = Vec::from_iter((0..10).filter_map(|_| admit().ok()));
        assert_eq!((unapplied.len(), admit().err()), (3, Some(Refusal::Busy)));
        drop(unapplied);
        assert!(admit().is_ok());
    }

    #[test]
    fn the_rate_allows_a_burst_and_a_new_rate_forgives_the_debt() {
        let (accounts, start) = (Arc::<RoleAccounts>::default(), Instant::now());
        let admitted = |rate, charge, seconds| {
            let now = start + Duration::from_secs(seconds);
            (0..1000)
                .filter(|_| accounts.admit(Arc::new(vec![role("pay", 0, 0, rate)]), charge, now).is_ok())
                .count()
        };
        assert_eq!([0, 1, 9].map(|seconds| admitted(800, PUT, seconds)), [9, 8, 9]);
        assert_eq!((admitted(800, DELETE, 20), admitted(800, PUT, 20), admitted(800, PUT, 22)), (1000, 0, 9));
        assert_eq!((admitted(1, PUT, 30), admitted(1, PUT, 40), admitted(800, PUT, 41)), (1, 0, 9));
    }
}
