//! Measures a write against the leader's store, for a role that has a rate or is full.
//!
//! A measurement does not see the writes in flight. For most writes the store's forecast allows for that. It cannot for
//! a write that copies a value, or for one by which a full role gains a key or a byte: two renames of the same key would
//! each seem to add nothing. Overwrites in place need no such care, because in any order they leave no key longer.
//!
//! Invariant (alone): from the measurement of such a write to its outcome, the role has no other measured write in
//! flight, apart from deletes.
//!
//! These writes commit one at a time, so a busy role can have a long queue of them. They wait at a gate, which lets only
//! one at a time hold up the role's overwrites and elections.

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_client::command::{Command, UserId};
use raft_core::block::ROW_BYTES;
use tokio::sync::{Mutex, OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

use super::RoleAccounts;
use super::rate::Cost;
use super::reserve::Reserve;
use crate::store::{MAX_HEADER_BYTES, Purpose, RoleGauge, RoleGrowth, Store};

/// A delete is *small*, and free, if its command has at most this length and removes at most [`SMALL_DELETE_KEYS`].
const SMALL_DELETE_BYTES: usize = 1 << 10;
const SMALL_DELETE_KEYS: u64 = 16;

/// Hands out a role's [`Turn`]s, in the order of arrival.
#[derive(Debug, Default)]
pub(super) struct Queue {
    turns: Arc<RwLock<()>>,
    gate: Mutex<()>,
}

/// The kind of [`Turn`] that a write needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// A write that cannot grow the store waits for no other.
    Delete,
    Shared,
    Alone,
    /// Like `Alone`, but skips the gate.
    Election,
}

impl Lane {
    /// The lane in which a write is measured first. [`Charge::next_lane`] may then ask for another.
    pub(crate) const fn first(grows: bool, copies_values: bool) -> Self {
        if copies_values {
            Self::Alone
        } else if grows {
            Self::Shared
        } else {
            Self::Delete
        }
    }
}

/// A write's place among the other writes of its roles. It must be kept until the write has an outcome.
#[derive(Default)]
pub(crate) struct Turn {
    shared: Vec<OwnedRwLockReadGuard<()>>,
    alone: Vec<OwnedRwLockWriteGuard<()>>,
    /// The roles that were full when the write got its turn.
    full_roles: Vec<String>,
}

/// What a write counts against the limits of its user's roles.
pub(crate) struct Charge {
    pub(super) cost: Cost,
    /// By full role. `None` if the write cannot be measured.
    pub(super) growth: BTreeMap<String, Option<RoleGrowth>>,
    turn: Turn,
}

/// Whether a write needs a [`Charge`]. Without one, it is admitted without reading the store.
pub(crate) fn needs_charge(roles: &[Arc<RoleGauge>], grows: bool) -> bool {
    roles.iter().any(|gauge| gauge.limits.write_rate > 0 || (grows && gauge.is_full()))
}

impl RoleAccounts {
    /// Waits for the turn of a write. `roles` are sorted by name, which prevents deadlocks.
    pub(crate) async fn turn(&self, roles: &[Arc<RoleGauge>], lane: Lane) -> Turn {
        let mut turn = Turn::default();
        if lane == Lane::Delete {
            return turn;
        }
        for gauge in roles {
            let queue = Arc::clone(&self.0.lock().entry(gauge.role.clone()).or_default().queue);
            let turns = Arc::clone(&queue.turns);
            if lane == Lane::Shared {
                turn.shared.push(turns.read_owned().await);
            } else {
                let _gate = if lane == Lane::Alone { Some(queue.gate.lock().await) } else { None };
                // Enforces invariant `alone`.
                turn.alone.push(turns.write_owned().await);
            }
            if gauge.is_full() {
                turn.full_roles.push(gauge.role.clone());
            }
        }
        turn
    }
}

impl Charge {
    /// `store` must have been copied after `turn` began.
    pub(crate) fn new(turn: Turn, store: &Store, user: UserId, encoded: &[u8]) -> Self {
        // A command that will be denied adds only to the log. Measuring it would reveal the size of other users' keys.
        let command =
            Command::parse_wide(encoded).ok().filter(|command| store.check_permission(user, command).is_ok());
        let log_bytes = (ROW_BYTES + MAX_HEADER_BYTES + encoded.len()) as u64;
        let cost = match &command {
            Some(command @ Command::Transaction(transaction)) => {
                let history = store.history_growth(transaction);
                // A value passes through the log and later through the history, so it counts once for both.
                let bytes = log_bytes.max(history.bytes);
                if command.grows_store() {
                    Cost::Write(bytes)
                } else if encoded.len() <= SMALL_DELETE_BYTES && history.deleted_keys <= SMALL_DELETE_KEYS {
                    Cost::Free
                } else {
                    Cost::Delete(bytes)
                }
            }
            Some(Command::RevokeLease { .. } | Command::CloseSession { .. } | Command::Compact { .. }) => {
                Cost::Free
            }
            Some(Command::OpenSession) => Cost::Session(log_bytes),
            _ => Cost::Write(log_bytes),
        };
        let mut growth = BTreeMap::new();
        for role in &turn.full_roles {
            growth
                .insert(role.clone(), command.as_ref().and_then(|command| store.role_growth(role, command)));
        }
        Self { cost, growth, turn }
    }

    /// The lane in which the write must be measured again, after this charge has been dropped. A write that not even an
    /// unused reserve would admit needs none, because it will be refused.
    pub(crate) fn next_lane(&self) -> Option<Lane> {
        if !self.turn.alone.is_empty() {
            return None;
        }
        let growing = self.growth.values().flatten().filter(|growth| !growth.is_in_place);
        let admissible = growing.filter(|growth| Reserve::default().after(**growth).is_some());
        match admissible.map(|growth| growth.purpose).max()? {
            Purpose::Election => Some(Lane::Election),
            Purpose::Upkeep | Purpose::Data => Some(Lane::Alone),
        }
    }
}
