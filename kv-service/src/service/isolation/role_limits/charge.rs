//! Measures a write against the leader's store, for a role that has a rate or is full.
//!
//! A measurement does not see the writes in flight. For most writes the store's forecast allows for that. It cannot for
//! a write that copies a value, or for one of a full role: two renames of the same key would each seem to add nothing.
//!
//! Invariant (alone): from the measurement of such a write to its outcome, the role has no other measured write in
//! flight, apart from deletes.

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_client::command::{Command, UserId};
use raft_core::block::ROW_BYTES;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard};

use super::RoleAccounts;
use super::rate::Cost;
use crate::store::{MAX_HEADER_BYTES, RoleGauge, RoleGrowth, Store};

/// A delete is *small*, and free, if its command has at most this length and removes at most [`SMALL_DELETE_KEYS`].
const SMALL_DELETE_BYTES: usize = 1 << 10;
const SMALL_DELETE_KEYS: u64 = 16;

/// A write's place among the other writes of its roles. It must be kept until the write has an outcome.
#[derive(Default)]
pub(crate) struct Turn {
    shared: Vec<OwnedRwLockReadGuard<()>>,
    alone: Vec<OwnedRwLockWriteGuard<()>>,
    /// The roles that were full when the write asked for its turn.
    full_roles: Vec<String>,
}

/// What a write counts against the limits of its user's roles.
pub(crate) struct Charge {
    pub(super) cost: Cost,
    /// By full role. `None` if the write cannot be measured.
    pub(super) growth: BTreeMap<String, Option<RoleGrowth>>,
    _turn: Turn,
}

/// Whether a write needs a [`Charge`]. Without one, it is admitted without reading the store.
pub(crate) fn needs_charge(roles: &[Arc<RoleGauge>], grows: bool) -> bool {
    roles.iter().any(|gauge| gauge.limits.write_rate > 0 || (grows && gauge.is_full()))
}

impl RoleAccounts {
    /// Waits for the turn of a write that can grow the store. `roles` are sorted by name, which prevents deadlocks.
    pub(crate) async fn turn(&self, roles: &[Arc<RoleGauge>], copies_values: bool) -> Turn {
        let mut turn = Turn::default();
        for gauge in roles {
            let queue = Arc::clone(&self.0.lock().entry(gauge.role.clone()).or_default().queue);
            let is_full = gauge.is_full();
            if is_full {
                turn.full_roles.push(gauge.role.clone());
            }
            // Enforces invariant `alone`.
            if is_full || copies_values {
                turn.alone.push(queue.write_owned().await);
            } else {
                turn.shared.push(queue.read_owned().await);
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
        Self { cost, growth, _turn: turn }
    }
}
