//! The limits of roles, and what counts towards them.

use std::collections::BTreeMap;

use kv_client::command::{AccessError, KeyRange, Permission, ROOT, RoleLimits, RoleUsage, UserId};

use super::{Access, readable};
use crate::keys::{Keys, granter_id};
use crate::{KEY_OVERHEAD_BYTES, Store};

/// What counts towards one role.
#[derive(Debug, Default)]
pub(crate) struct Scope {
    /// The disjoint ranges that the role may write.
    ranges: Vec<(Vec<u8>, Vec<u8>)>,
    granters: Vec<u64>,
    /// The role's users, except those with the role `root`, which have no limits.
    pub(crate) limited_users: Vec<UserId>,
}

impl Scope {
    fn new(permissions: &[Permission]) -> Self {
        let writable = permissions.iter().filter(|permission| permission.write).map(Permission::keys);
        let merged = readable::merge(writable.collect());
        let ranges = merged.iter().map(|range| (range.start.to_vec(), range.end.to_vec())).collect();
        Self { ranges, ..Self::default() }
    }

    fn leases(&self, keys: &Keys) -> u64 {
        self.granters.iter().map(|granter| keys.leases.granted_by(*granter)).sum()
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.ranges.iter().any(|(start, end)| KeyRange { start, end }.contains(key))
    }

    /// The quota that the keys in `ranges` use. Ignores a range that reaches beyond the scope.
    pub(crate) fn bytes_in(&self, keys: &Keys, mut ranges: Vec<KeyRange<'_>>) -> u64 {
        ranges.retain(|range| {
            let ends_by = |end: &[u8]| end.is_empty() || (!range.end.is_empty() && range.end <= end);
            self.ranges.iter().any(|(start, end)| **start <= *range.start && ends_by(end))
        });
        readable::merge(ranges).into_iter().map(|range| keys.quota_used_in(range)).sum()
    }

    /// See [`RoleUsage::bytes`]. Takes O(log n) for each range and user.
    pub(crate) fn bytes(&self, keys: &Keys) -> u64 {
        let ranges = self.ranges.iter().map(|(start, end)| keys.quota_used_in(KeyRange { start, end }));
        ranges.sum::<u64>() + self.leases(keys) * KEY_OVERHEAD_BYTES
    }
}

impl Access {
    /// The roles that have a limit.
    pub const fn limits(&self) -> &BTreeMap<String, RoleLimits> {
        &self.limits
    }

    /// Ignores the limits of unknown roles.
    pub(crate) fn set_limits(&mut self, mut limits: BTreeMap<String, RoleLimits>) {
        limits.retain(|role, _| self.roles.contains_key(role));
        self.limits = limits;
    }

    pub(super) fn limit(
        &mut self,
        role: &str,
        bytes: Option<u64>,
        write_rate: Option<u64>,
    ) -> Result<(), AccessError> {
        if !self.roles.contains_key(role) {
            return Err(AccessError::RoleUnknown);
        }
        let mut limits = self.limits.remove(role).unwrap_or_default();
        limits.bytes = bytes.unwrap_or(limits.bytes);
        limits.write_rate = write_rate.unwrap_or(limits.write_rate);
        if limits != RoleLimits::default() {
            self.limits.insert(role.to_owned(), limits);
        }
        Ok(())
    }

    pub(crate) fn scopes(&self, is_wanted: impl Fn(&str) -> bool) -> BTreeMap<&str, Scope> {
        let wanted = self.roles.iter().filter(|(role, _)| is_wanted(role));
        let mut scopes =
            BTreeMap::from_iter(wanted.map(|(role, permissions)| (&**role, Scope::new(permissions))));
        for (id, user) in &self.users {
            for role in &user.roles {
                let Some(scope) = scopes.get_mut(&**role) else { continue };
                scope.granters.push(granter_id(&user.name));
                if self.enabled && !user.roles.contains(ROOT) {
                    scope.limited_users.push(*id);
                }
            }
        }
        scopes
    }
}

impl Store {
    /// The usage of the wanted roles, sorted by name.
    pub fn role_usage(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<RoleUsage> {
        let (access, keys) = (self.access(), &self.state.keys);
        let measure = |(role, scope): (&str, Scope)| {
            let mut usage = RoleUsage::default();
            role.clone_into(&mut usage.role);
            usage.bytes = scope.bytes(keys);
            usage.leases = scope.leases(keys);
            usage.limits = access.limits.get(role).copied().unwrap_or_default();
            usage
        };
        access.scopes(is_wanted).into_iter().map(measure).collect()
    }
}
