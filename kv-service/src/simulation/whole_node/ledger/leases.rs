//! Checks that leases end neither early nor late, and that each lock has one holder.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::{Ledger, require};
use crate::simulation::whole_node::machine::TICK;

#[derive(Default)]
pub(super) struct Leases {
    alive: BTreeMap<i64, Alive>,
    /// The time at which each lease has expired.
    expired: BTreeMap<i64, Duration>,
    term: u64,
    /// The key and the lease of the holder of the lock.
    holder: Option<(Bytes, i64)>,
    last_token: i64,
}

struct Alive {
    ttl: Duration,
    /// The cluster has promised that the lease lives until this time.
    promised: Duration,
    /// The time with a working leader since the last renewal.
    age: Duration,
    /// The changes of the leader since the last renewal.
    changes: u32,
    was_renewed: bool,
    is_revoked: bool,
}

impl Ledger {
    /// Advances the time. `term` is that of the leader, if there is one. `is_calm` is true if no fault has an effect.
    pub(in crate::simulation::whole_node) fn tick(
        &mut self,
        now: Duration,
        term: Option<u64>,
        is_calm: bool,
    ) {
        self.now = now;
        let has_changed = term > Some(self.leases.term);
        self.leases.term = self.leases.term.max(term.unwrap_or(0));
        for lease in self.leases.alive.values_mut() {
            lease.changes += u32::from(has_changed);
            lease.age += if is_calm && term.is_some() { TICK } else { Duration::ZERO };
            // A fault can delay a renewal until now.
            if !is_calm && lease.was_renewed {
                lease.age = Duration::ZERO;
            }
        }
        for (id, Alive { ttl, age, changes, .. }) in &self.leases.alive {
            let bound = 2 * *ttl + Duration::from_secs(1) + *changes * Duration::from_millis(500);
            require!(
                self,
                *age <= bound,
                "LeaseEnds",
                "lease {id} of {ttl:?} lives after {age:?} and {changes} changes of the leader"
            );
        }
    }

    /// Finds the leases that the last entry has created or ended.
    pub(super) fn update_leases(&mut self) {
        for lease in self.store.leases() {
            let (ttl, zero) = (Duration::from_millis(lease.ttl_ms), Duration::ZERO);
            let new =
                Alive { ttl, promised: zero, age: zero, changes: 0, was_renewed: false, is_revoked: false };
            self.leases.alive.entry(lease.id.cast_signed()).or_insert(new);
        }
        let ended: Vec<_> = self
            .leases
            .alive
            .extract_if(.., |id, _| self.store.lease(id.cast_unsigned()).is_none())
            .collect();
        for (id, Alive { promised, .. }) in ended.into_iter().filter(|(_, lease)| !lease.is_revoked) {
            self.leases.expired.insert(id, self.now);
            self.promise(id, promised);
            self.count("expired leases");
        }
    }

    /// Records that the cluster has promised that a lease lives until this time.
    pub(in crate::simulation::whole_node) fn promise(&mut self, id: i64, until: Duration) {
        if let Some(lease) = self.leases.alive.get_mut(&id) {
            lease.promised = lease.promised.max(until);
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

    /// Records that a renewal is on its way, or was until now.
    pub(in crate::simulation::whole_node) fn renewing(&mut self, id: i64) {
        if let Some(lease) = self.leases.alive.get_mut(&id) {
            (lease.age, lease.changes, lease.was_renewed) = (Duration::ZERO, 0, true);
        }
    }

    pub(in crate::simulation::whole_node) fn revoking(&mut self, id: i64) {
        if let Some(lease) = self.leases.alive.get_mut(&id) {
            lease.is_revoked = true;
        }
    }

    pub(in crate::simulation::whole_node) fn is_alive(&self, lease: i64) -> bool {
        self.leases.alive.contains_key(&lease)
    }

    /// Records that a client has got the lock with this name. It holds the lock until its lease ends, or until it
    /// calls [`releasing`](Self::releasing).
    pub(in crate::simulation::whole_node) fn locked(&mut self, name: &[u8], key: Bytes, lease: i64) {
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
            "{key:?} has got the lock, but the oldest key is {:?}",
            oldest.key
        );
        let other = self.leases.holder.replace((key, lease)).filter(|(_, lease)| self.is_alive(*lease));
        require!(
            self,
            other.is_none(),
            "OneHolder",
            "lease {lease} has got the lock, but {other:?} holds it"
        );
        let (last, token) = (self.leases.last_token, oldest.create_revision);
        require!(self, token > last, "TokensGrow", "token {token} follows {last}");
        self.leases.last_token = token;
        self.count("locks");
    }

    pub(in crate::simulation::whole_node) fn releasing(&mut self, lease: i64) {
        self.leases.holder.take_if(|(_, holder)| *holder == lease);
    }

    pub(super) fn deleted(&self, key: &Bytes) {
        let is_held =
            self.leases.holder.as_ref().is_some_and(|(held, lease)| held == key && self.is_alive(*lease));
        require!(self, !is_held, "OneHolder", "{key:?} was deleted while its client holds the lock");
    }
}
