//! Enforces the limits of roles on the leader, before a write is proposed. A role can limit the bytes that it stores and
//! the [rate] at which it writes. A write must be within the limits of all its user's roles. A full role may make any
//! write that does not enlarge it, and has a small [reserve] for failing over.
//!
//! The leader does not know a role's exact size. Measuring every role after every batch is costly, so the figure in a
//! [`RoleGauge`] may be old, and it never includes the writes that are still in flight. Each of these two errors gets
//! half of the role's headroom. Suppose that the figure shows 400 bytes free. The store measures the role again once
//! applied writes may have added 200, so the leader admits a write only while at most 200 more are in flight.
//!
//! Invariant (overshoot): under one leader, a role exceeds its size limit by at most one write and the reserve.

mod charge;
mod rate;
mod reserve;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use kv_client::protocol::Refusal;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::role_refusals::RoleRefusals;
use crate::service::Service;
use crate::store::RoleGauge;
use charge::Queue;
pub(crate) use charge::{Charge, Lane, needs_charge};
use rate::Debt;
use reserve::Reserve;

/// What the leader has admitted for each role. Keyed by name, so that it outlasts a change of the rules.
#[derive(Debug, Default)]
pub(crate) struct RoleAccounts(Mutex<foldhash::HashMap<String, Account>>);

#[derive(Debug, Default)]
struct Account {
    balance: Balance,
    queue: Arc<Queue>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Balance {
    /// The bytes of the admitted writes that have no outcome yet.
    unapplied: u64,
    /// `None` if the role has no rate.
    debt: Option<Debt>,
    reserve: Reserve,
}

/// Counts a write as unapplied until it is dropped.
pub(crate) struct Unapplied {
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
    /// Charges a write to all of `roles`, or to none if one of them refuses it. `growth` is the most that the write can
    /// add to a role's size, whatever the store contains.
    ///
    /// # Errors
    /// A role is over a limit. [`Refusal::Busy`] means that a retry may succeed: the role's writes in flight might fill
    /// it, or the write has come to need a charge since it was prepared.
    pub(crate) fn admit(
        self: &Arc<Self>,
        roles: Arc<Vec<Arc<RoleGauge>>>,
        growth: u64,
        charge: Option<&Charge>,
        now: Instant,
    ) -> Result<Unapplied, Refusal> {
        let mut accounts = self.0.lock();
        let mut balances = SmallVec::<Balance, 2>::new();
        for gauge in roles.iter() {
            if !accounts.contains_key(&gauge.role) {
                accounts.insert(gauge.role.clone(), Account::default());
            }
            let mut balance = accounts[&gauge.role].balance;
            balance.add_growth(gauge, growth, charge)?;
            balance.add_debt(gauge, charge, now)?;
            balances.push(balance);
        }
        for (gauge, balance) in roles.iter().zip(balances) {
            accounts.get_mut(&gauge.role).expect("accounts are never removed").balance = balance;
        }
        Ok(Unapplied { accounts: Arc::clone(self), roles, growth })
    }
}

impl Balance {
    fn add_growth(&mut self, gauge: &RoleGauge, growth: u64, charge: Option<&Charge>) -> Result<(), Refusal> {
        let limit = gauge.limits.bytes;
        let used = gauge.used.load(Relaxed);
        let is_limited = limit > 0 && growth > 0;
        if is_limited && used >= limit {
            let measured = charge.and_then(|charge| charge.growth.get(&gauge.role)).ok_or(Refusal::Busy)?;
            let full = || Refusal::RoleFull { role: gauge.role.clone(), used, limit };
            let measured = measured.ok_or_else(full)?;
            if !measured.is_in_place {
                self.reserve = self.reserve.after(measured).ok_or_else(full)?;
            }
        } else if is_limited {
            // Enforces invariant `overshoot`.
            if self.unapplied > (limit - used) / 2 {
                return Err(Refusal::Busy);
            }
            self.reserve = Reserve::default();
        }
        self.unapplied += growth;
        Ok(())
    }

    fn add_debt(&mut self, gauge: &RoleGauge, charge: Option<&Charge>, now: Instant) -> Result<(), Refusal> {
        let rate = gauge.limits.write_rate;
        if rate == 0 {
            self.debt = None;
            return Ok(());
        }
        let cost = charge.ok_or(Refusal::Busy)?.cost;
        // A new rate cancels the debt.
        let debt = self.debt.filter(|debt| debt.rate == rate).unwrap_or_else(|| Debt::new(rate, now));
        self.debt = Some(debt.after(cost, &gauge.role, now)?);
        Ok(())
    }
}

impl Drop for Unapplied {
    fn drop(&mut self) {
        let mut accounts = self.accounts.0.lock();
        for gauge in self.roles.iter() {
            let account = accounts.get_mut(&gauge.role).expect("accounts are never removed");
            account.balance.unapplied -= self.growth;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use kv_client::command::{Command, RoleLimits, UserId};

    use super::*;
    use crate::store::Store;

    fn role(name: &str, used: u64, bytes: u64, write_rate: u64) -> Arc<RoleGauge> {
        let mut limits = RoleLimits::default();
        limits.bytes = bytes;
        limits.write_rate = write_rate;
        Arc::new(RoleGauge { role: name.to_owned(), limits, used: used.into() })
    }

    /// Admits the grant of a long lease.
    fn grant(accounts: &Arc<RoleAccounts>, roles: Vec<Arc<RoleGauge>>) -> Result<Unapplied, Refusal> {
        let mut command = Vec::new();
        Command::GrantLease { lease: 1, ttl_ms: 3_600_000 }.encode(&mut command).unwrap();
        let turn = accounts.turn(&roles, Lane::Alone).now_or_never().unwrap();
        let charge = Charge::new(turn, &Store::new(), UserId::CLUSTER, &command);
        accounts.admit(Arc::new(roles), 100, Some(&charge), Instant::now())
    }

    #[tokio::test(start_paused = true)]
    async fn any_full_role_refuses_only_growth_and_unapplied_writes_take_half_the_headroom() {
        let accounts = Arc::<RoleAccounts>::default();
        let roomy = role("roomy", 600, 1000, 0);
        let both = vec![Arc::clone(&roomy), role("full", 10, 10, 0)];
        let refusal = Refusal::RoleFull { role: "full".to_owned(), used: 10, limit: 10 };
        assert_eq!(grant(&accounts, both.clone()).err(), Some(refusal));
        assert!(accounts.admit(Arc::new(both), 0, None, Instant::now()).is_ok());

        let admit = || grant(&accounts, vec![Arc::clone(&roomy)]);
        let unapplied = Vec::from_iter((0..10).filter_map(|_| admit().ok()));
        assert_eq!((unapplied.len(), admit().err()), (3, Some(Refusal::Busy)));
        drop(unapplied);
        assert!(admit().is_ok());
    }

    #[test]
    fn only_one_write_that_needs_to_be_alone_holds_up_overwrites_and_elections() {
        let accounts = RoleAccounts::default();
        let roles = [role("full", 10, 10, 0)];
        let running = accounts.turn(&roles, Lane::Alone).now_or_never().unwrap();
        let lanes = [Lane::Alone, Lane::Alone, Lane::Alone, Lane::Shared, Lane::Election];
        let mut waiting = lanes.map(|lane| Box::pin(accounts.turn(&roles, lane)));
        assert!(waiting.iter_mut().all(|turn| turn.now_or_never().is_none()));
        drop(running);
        for next in [0, 3, 4, 1, 2] {
            assert!((&mut waiting[next]).now_or_never().is_some(), "{next}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_rate_forgives_the_debt() {
        let accounts = Arc::<RoleAccounts>::default();
        let admitted = [1, 1, 2].map(|rate| grant(&accounts, vec![role("pay", 0, 0, rate)]).is_ok());
        assert_eq!(admitted, [true, false, true]);
    }
}
