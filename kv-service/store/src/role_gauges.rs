//! Publishes the usage of the roles that have limits, so that the leader can check a write without reading the store.
//!
//! Invariant (half the headroom): between two batches, a role has grown by less than half the headroom that it had when
//! it was last measured. A role cannot grow by more than the whole store has received, so one that is far from its
//! limit is rarely measured, and a full one is measured after every batch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use kv_client::command::{RoleLimits, UserId};
use parking_lot::{Mutex, RwLock};

use super::access::{Access, Scope};
use super::state::State;

/// One role that has a limit.
#[derive(Debug)]
pub struct RoleGauge {
    pub role: String,
    pub limits: RoleLimits,
    /// The last measured usage, in bytes.
    pub used: AtomicU64,
}

impl RoleGauge {
    pub fn is_full(&self) -> bool {
        self.limits.bytes > 0 && self.used.load(Relaxed) >= self.limits.bytes
    }
}

#[derive(Debug, Default)]
pub struct RoleGauges {
    /// Lets a cluster without limits skip the locks.
    has_limits: AtomicBool,
    by_user: RwLock<BTreeMap<UserId, Arc<Vec<Arc<RoleGauge>>>>>,
    schedule: Mutex<Schedule>,
}

#[derive(Debug, Default)]
struct Schedule {
    /// The rules from which `roles` was built. A restore replaces them too.
    access: Arc<Access>,
    roles: Vec<Scheduled>,
}

#[derive(Debug)]
struct Scheduled {
    /// The value of `Keys::added_bytes` at which the role must be measured.
    due: u64,
    scope: Scope,
    gauge: Arc<RoleGauge>,
}

impl RoleGauges {
    /// The roles whose limits apply to a user, sorted by name.
    pub fn of(&self, user: UserId) -> Option<Arc<Vec<Arc<RoleGauge>>>> {
        if !self.has_limits.load(Relaxed) {
            return None;
        }
        self.by_user.read().get(&user).cloned()
    }

    /// Must be called after each batch, before its replies are sent.
    pub(super) fn update(&self, state: &State) {
        let has_limits = !state.access.limits().is_empty();
        if !has_limits && !self.has_limits.load(Relaxed) {
            return;
        }
        let mut schedule = self.schedule.lock();
        let has_new_rules = !Arc::ptr_eq(&schedule.access, &state.access);
        if has_new_rules {
            *schedule = Schedule::new(&state.access);
        }
        let added = state.keys.added_bytes();
        for role in schedule.roles.iter_mut().filter(|role| role.due <= added) {
            let used = role.scope.bytes(&state.keys);
            role.gauge.used.store(used, Relaxed);
            role.due = added.saturating_add(role.gauge.limits.bytes.saturating_sub(used) / 2);
        }
        if has_new_rules {
            *self.by_user.write() = schedule.by_user();
            self.has_limits.store(has_limits, Relaxed);
        }
    }
}

impl Schedule {
    fn new(access: &Arc<Access>) -> Self {
        let schedule = |(role, scope): (&str, Scope)| {
            let limits = access.limits()[role];
            let gauge = Arc::new(RoleGauge { role: role.to_owned(), limits, used: AtomicU64::new(0) });
            Scheduled { due: if limits.bytes == 0 { u64::MAX } else { 0 }, scope, gauge }
        };
        let roles =
            access.scopes(|role| access.limits().contains_key(role)).into_iter().map(schedule).collect();
        Self { access: Arc::clone(access), roles }
    }

    fn by_user(&self) -> BTreeMap<UserId, Arc<Vec<Arc<RoleGauge>>>> {
        let mut by_user = BTreeMap::<_, Arc<Vec<_>>>::new();
        for role in &self.roles {
            for user in &role.scope.limited_users {
                Arc::make_mut(by_user.entry(*user).or_default()).push(Arc::clone(&role.gauge));
            }
        }
        by_user
    }
}
