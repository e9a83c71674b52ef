//! Forecasts how much a command enlarges a role, and what the new bytes are for.
//!
//! A full role must refuse a runaway writer and still let its applications fail over. Both create small keys, so size
//! cannot tell them apart. Leases can: a leader key must expire soon after its holder dies, while data has no lease, or a
//! long one like the hour of a Kubernetes Event.

use kv_client::command::{Command, KeyRange, Keys as Selection, prefix_end};

use super::{Branch, Write};
use crate::Store;
use crate::access::Scope;
use crate::keys::{KEY_OVERHEAD_BYTES, Keys};

/// A lease is *short* if its TTL is at most this.
const MAX_SHORT_TTL_MS: u64 = 10 * 60 * 1000;

/// A directory with this many keys holds data, and not the state of an election.
const CROWDED_DIRECTORY_KEYS: u64 = 64;

/// What a write needs more bytes for, from the most to the least urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// A short lease, or a key that is attached to one.
    Election,
    /// A longer value for an existing key, or a new key without a lease in a small directory that has a key with a short
    /// lease. Patroni writes its status and history beside its leader key.
    Upkeep,
    /// Any other lease or new key.
    Data,
}

/// The most that a command adds to a role's size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RoleGrowth {
    /// The role's size before the command.
    pub used: u64,
    /// What the command adds, less what it certainly frees.
    pub bytes: u64,
    /// The least urgent purpose among the command's writes.
    pub purpose: Purpose,
    /// Whether the command only overwrites keys, and makes none of them longer.
    pub is_in_place: bool,
}

impl Store {
    /// Returns `None` if the role does not exist.
    pub fn role_growth(&self, role: &str, command: &Command<'_>) -> Option<RoleGrowth> {
        let keys = &self.state.keys;
        let scope = self.access().scopes(|name| name == role).remove(role)?;
        let mut growth =
            RoleGrowth { used: scope.bytes(keys), bytes: 0, purpose: Purpose::Election, is_in_place: true };
        match command {
            Command::GrantLease { ttl_ms, .. } => {
                growth.bytes = KEY_OVERHEAD_BYTES;
                growth.is_in_place = false;
                growth.purpose = if *ttl_ms <= MAX_SHORT_TTL_MS { Purpose::Election } else { Purpose::Data };
            }
            Command::Transaction(transaction) => {
                for operations in [&transaction.then, &transaction.or_else] {
                    let branch = Branch::new(keys, operations);
                    growth.bytes = growth.bytes.max(branch.net_bytes(keys, &scope));
                    growth.purpose = growth.purpose.max(branch.purpose(keys, &scope));
                    growth.is_in_place &= branch.is_in_place(keys, &scope);
                }
            }
            _ => {}
        }
        Some(growth)
    }
}

impl Branch<'_> {
    fn net_bytes(&self, keys: &Keys, scope: &Scope) -> u64 {
        let mut added = 0;
        for (key, length) in self.lengths.iter().filter(|(key, _)| scope.contains(key)) {
            added += KEY_OVERHEAD_BYTES + key.len() as u64 + length;
        }
        let freed = self.lengths.keys().map(|key| Selection::One(key)).chain(self.removed.iter().copied());
        let bounds = Vec::from_iter(freed.map(|selection| match selection {
            Selection::One(key) => (key, [key, &[0]].concat()),
            Selection::Range(range) => (range.start, range.end.to_vec()),
        }));
        let ranges = bounds.iter().map(|(start, end)| KeyRange { start, end }).collect();
        added.saturating_sub(scope.bytes_in(keys, ranges))
    }

    fn is_in_place(&self, keys: &Keys, scope: &Scope) -> bool {
        let mut lengths = self.lengths.iter().filter(|(key, _)| scope.contains(key));
        lengths.all(|(key, length)| keys.get(key).is_some_and(|old| *length <= old.value().len() as u64))
    }

    fn purpose(&self, keys: &Keys, scope: &Scope) -> Purpose {
        let mut purpose = Purpose::Election;
        for write in self.writes.iter().filter(|write| scope.contains(write.key)) {
            purpose = purpose.max(write.purpose(keys));
            if purpose == Purpose::Data {
                break;
            }
        }
        purpose
    }
}

impl Write<'_> {
    fn purpose(&self, keys: &Keys) -> Purpose {
        if is_short(keys, self.lease) {
            Purpose::Election
        } else if self.old.is_some() || (self.lease == 0 && is_beside_election(keys, self.key)) {
            Purpose::Upkeep
        } else {
            Purpose::Data
        }
    }
}

fn is_short(keys: &Keys, lease: u64) -> bool {
    keys.leases.get(lease).is_some_and(|lease| lease.ttl_ms <= MAX_SHORT_TTL_MS)
}

/// Whether the directory of `key`, which ends at its last slash, is small and has a key with a short lease.
fn is_beside_election(keys: &Keys, key: &[u8]) -> bool {
    let start = &key[..key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1)];
    let directory = KeyRange { start, end: &prefix_end(start) };
    let (count, _) = keys.count_visited(directory, 0);
    count < CROWDED_DIRECTORY_KEYS
        && keys.range(directory, &[], 0).any(|neighbour| is_short(keys, neighbour.meta().lease))
}
