//! Checks that leases end neither early nor late, and that each lock has one holder.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::{Ledger, require};
use crate::simulation::whole_node::machine::TICK;

#[derive(Default)]
pub(super) struct Leases {
    alive: BTreeMap<i64, LiveLease>,
    /// When each lease expired.
    expired: BTreeMap<i64, Duration>,
    term: u64,
    /// The lock holder's key and lease.
    holder: Option<(Bytes, i64)>,
    last_token: i64,
}

struct LiveLease {
    ttl: Duration,
    /// The cluster guaranteed that the lease would not expire before this time.
    valid_until: Duration,
    /// Time since the last renewal, counting only fault-free periods with a leader.
    age: Duration,
    /// Leader changes since the last renewal.
    leader_changes: u32,
    was_renewed: bool,
    is_revoked: bool,
}

impl Ledger {
    /// Advances the time. `term` is the leader's term, if there is a leader.
    pub(in crate::simulation::whole_node) fn tick(
        &mut self,
        now: Duration,
        term: Option<u64>,
        is_fault_free: bool,
    ) {
        self.now = now;
        let has_changed = term > Some(self.leases.term);
        self.leases.term = self.leases.term.max(term.unwrap_or(0));
        for lease in self.leases.alive.values_mut() {
            lease.leader_changes += u32::from(has_changed);
            lease.age += if is_fault_free && term.is_some() { TICK } else { Duration::ZERO };
            // Reset the age during a fault, because a delayed renewal could arrive at any time.
            if !is_fault_free && lease.was_renewed {
                lease.age = Duration::ZERO;
            }
        }
        for (id, LiveLease { ttl, age, leader_changes, .. }) in &self.leases.alive {
            let bound = 2 * *ttl + Duration::from_secs(1) + *leader_changes * Duration::from_millis(500);
            require!(
                self,
                *age <= bound,
                "LeaseEnds",
                "lease {id} (TTL {ttl:?}) is still alive after {age:?} and {leader_changes} leader changes"
            );
        }
    }

    /// Records the leases that the last entry created or ended.
    pub(super) fn update_leases(&mut self) {
        for lease in self.store.leases() {
            let (ttl, zero) = (Duration::from_millis(lease.ttl_ms), Duration::ZERO);
            let new = LiveLease {
                ttl,
                valid_until: zero,
                age: zero,
                leader_changes: 0,
                was_renewed: false,
                is_revoked: false,
            };
            self.leases.alive.entry(lease.id.cast_signed()).or_insert(new);
        }
        let ended: Vec<_> = self
            .leases
            .alive
            .extract_if(.., |id, _| self.store.lease(id.cast_unsigned()).is_none())
            .collect();
        for (id, LiveLease { valid_until, .. }) in ended.into_iter().filter(|(_, lease)| !lease.is_revoked) {
            self.leases.expired.insert(id, self.now);
            self.promise(id, valid_until);
            self.count("expired leases");
        }
    }

    /// Records the cluster's guarantee that lease `id` will not expire before `until`.
    pub(in crate::simulation::whole_node) fn promise(&mut self, id: i64, until: Duration) {
        if let Some(lease) = self.leases.alive.get_mut(&id) {
            lease.valid_until = lease.valid_until.max(until);
        }
        if let Some(expired) = self.leases.expired.get(&id) {
            require!(
                self,
                *expired >= until,
                "LeaseLives",
                "lease {id} has expired at {expired:?} (expected {until:?} or later)"
            );
        }
    }

    /// Records that a renewal is in flight or has just completed.
    pub(in crate::simulation::whole_node) fn record_renewal(&mut self, id: i64) {
        if let Some(lease) = self.leases.alive.get_mut(&id) {
            (lease.age, lease.leader_changes, lease.was_renewed) = (Duration::ZERO, 0, true);
        }
    }

    pub(in crate::simulation::whole_node) fn record_revoke(&mut self, id: i64) {
        if let Some(lease) = self.leases.alive.get_mut(&id) {
            lease.is_revoked = true;
        }
    }

    pub(in crate::simulation::whole_node) fn is_alive(&self, lease: i64) -> bool {
        self.leases.alive.contains_key(&lease)
    }

    /// Records that a client acquired the lock `name`. The client holds it until its lease ends or it calls
    /// `record_unlock`.
    pub(in crate::simulation::whole_node) fn record_lock(&mut self, name: &[u8], key: Bytes, lease: i64) {
        if !self.is_alive(lease) {
            return;
        }
        let oldest = self
            .keys(self.revision(), name)
            .min_by_key(|pair| pair.create_revision)
            .cloned()
            .unwrap_or_default();
        require!(
            self,
            oldest.key == key,
            "OneHolder",
            "{key:?} acquired the lock, but the oldest key is {:?}",
            oldest.key
        );
        let other = self.leases.holder.replace((key, lease)).filter(|(_, lease)| self.is_alive(*lease));
        require!(
            self,
            other.is_none(),
            "OneHolder",
            "lease {lease} acquired the lock, but {other:?} holds it"
        );
        let (last, token) = (self.leases.last_token, oldest.create_revision);
        require!(self, token > last, "TokensGrow", "fencing token {token} is not greater than {last}");
        self.leases.last_token = token;
        self.count("locks");
    }

    pub(in crate::simulation::whole_node) fn record_unlock(&mut self, lease: i64) {
        self.leases.holder.take_if(|(_, holder)| *holder == lease);
    }

    pub(super) fn check_deletion(&self, key: &Bytes) {
        let is_held =
            self.leases.holder.as_ref().is_some_and(|(held, lease)| held == key && self.is_alive(*lease));
        require!(self, !is_held, "OneHolder", "{key:?} was deleted while its client held the lock");
    }
}
