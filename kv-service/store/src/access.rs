//! Role-based access control (RBAC): users, roles and permission checks.
//!
//! The store checks permissions when it applies a command and on each read, so a revocation takes effect at the same log
//! entry on every node.

mod certificates;
mod initial;
mod limits;
mod lookup;
mod readable;
mod restore;
mod revived;
mod saved;
mod shared;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kv_client::command::{
    AccessChange, AccessError, AccessList, CertificateLogin, Command, KeyRange, Keys, Operation,
    PasswordHash, Permission, Properties, Query, ROOT, RoleLimits, Transaction, UserId,
};
use serde::{Deserialize, Serialize};

use super::Store;
use super::keys::Leases;
use super::record::{self, SmallRecord};
pub(super) use limits::Scope;
pub use saved::SavedAccess;
pub use shared::SharedAccess;

/// The users and roles of a cluster.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    enabled: bool,
    /// Incremented on every change to users or roles.
    revision: u64,
    /// The log index of the last change.
    changed_at: u64,
    /// The token-signing key. Set by the first change to users or roles, and replaced by each `AccessChange::Enable`.
    secret: Option<[u8; 32]>,
    users: BTreeMap<UserId, User>,
    roles: BTreeMap<String, Vec<Permission>>,
    /// Only of roles that have a limit. They have their own record in a snapshot.
    #[serde(skip)]
    limits: BTreeMap<String, RoleLimits>,
    /// By user name, only of users that the cluster has issued a certificate to. They have their own record too.
    #[serde(skip)]
    certificates: BTreeMap<String, CertificateLogin>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct User {
    name: String,
    password: Option<PasswordHash>,
    roles: BTreeSet<String>,
}

/// What a user may do. The inner value is `None` if the user may do everything.
#[derive(Clone, Copy)]
pub struct Rights<'a>(Option<(&'a Access, &'a User)>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AccessMode {
    Read,
    Write,
}

impl Access {
    /// Whether authentication is enabled.
    #[must_use]
    pub const fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The number of changes made to users and roles.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// The index of the log entry that last changed the users or roles, or 0.
    #[must_use]
    pub const fn changed_at(&self) -> u64 {
        self.changed_at
    }

    /// Creates the record of the users and roles, followed by those of the limits and the certificates if there are any.
    pub(super) fn records(&self) -> SmallRecord {
        let mut records = record::serialized(record::ACCESS, self);
        if !self.limits().is_empty() {
            records.extend(record::serialized(record::LIMITS, self.limits()));
        }
        if !self.certificates.is_empty() {
            records.extend(record::serialized(record::CERTIFICATES, &self.certificates));
        }
        records
    }

    /// The token-signing key, or `None` if there was never a user.
    #[must_use]
    pub const fn secret(&self) -> Option<&[u8; 32]> {
        self.secret.as_ref()
    }

    /// Looks up a user's id and password hash by name.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<(UserId, Option<&PasswordHash>)> {
        let (id, user) = self.users.iter().find(|(_, user)| user.name == name)?;
        Some((*id, user.password.as_ref()))
    }

    /// Returns the name of the user with this id.
    #[must_use]
    pub fn name(&self, user: UserId) -> Option<&str> {
        self.users.get(&user).map(|user| &*user.name)
    }

    /// Returns how many roles and permissions must be scanned to check this user's access to one key.
    pub(super) fn check_cost(&self, user: UserId) -> u64 {
        let Ok(Rights(Some((_, user)))) = self.rights(user) else { return 0 };
        user.roles.iter().map(|role| 1 + self.roles.get(role).map_or(0, Vec::len) as u64).sum()
    }

    /// Returns the total number of users, roles, grants and permissions. May stop counting once it reaches `max`.
    pub(super) fn size(&self, max: usize) -> u64 {
        let parts = self.users.values().map(|user| user.roles.len()).chain(self.roles.values().map(Vec::len));
        parts.take(max).map(|parts| 1 + parts as u64).sum()
    }

    /// Replaces the secret, so that the tokens of another cluster are not valid in this one.
    pub(super) const fn replace_secret(&mut self, secret: [u8; 32]) {
        self.secret = Some(secret);
    }

    /// Whether a change since `earlier` has raised nothing but the count of changes, as a repeated grant does.
    pub(super) fn only_repeats(&self, earlier: &Self) -> bool {
        self.revision > earlier.revision
            && *earlier == Self { revision: earlier.revision, changed_at: earlier.changed_at, ..self.clone() }
    }

    /// Returns what a user may do.
    ///
    /// # Errors
    /// [`AccessError::NoUser`] or [`AccessError::LoggedOut`]: the user must log in first.
    pub fn rights(&self, user: UserId) -> Result<Rights<'_>, AccessError> {
        match user {
            _ if !self.enabled => Ok(Rights(None)),
            UserId::CLUSTER => Ok(Rights(None)),
            UserId::NONE => Err(AccessError::NoUser),
            _ => match self.users.get(&user) {
                Some(known) if known.roles.contains(ROOT) => Ok(Rights(None)),
                Some(known) => Ok(Rights(Some((self, known)))),
                None => Err(AccessError::LoggedOut),
            },
        }
    }

    /// Returns the users and roles that `user` may see. A user with the role `root` sees all of
    /// them. Any other user sees only their own account and roles.
    ///
    /// # Errors
    /// See [`rights`](Self::rights).
    pub fn list(&self, user: UserId) -> Result<AccessList, AccessError> {
        let viewer = self.rights(user)?.0.map(|(_, user)| user);
        let users = self.users.values().filter(|user| viewer.is_none_or(|viewer| viewer.name == user.name));
        let mut users: Vec<_> =
            users.map(|user| (user.name.clone(), user.roles.iter().cloned().collect())).collect();
        users.sort_unstable();
        let roles =
            self.roles.iter().filter(|(role, _)| viewer.is_none_or(|viewer| viewer.roles.contains(*role)));
        let roles = roles.map(|(role, permissions)| (role.clone(), permissions.clone())).collect();
        Ok(AccessList { enabled: self.enabled, revision: self.revision, users, roles })
    }

    /// Applies a change to users or roles. `entry` is the change's log index.
    ///
    /// # Errors
    /// Fails without modifying anything if the change is invalid.
    pub(super) fn change(
        &mut self,
        entry: u64,
        secret: &[u8; 32],
        change: &AccessChange<PasswordHash>,
    ) -> Result<(), AccessError> {
        match change {
            // A restored cluster already has authentication enabled. It lacks only the secret, which is set below.
            AccessChange::Enable if self.awaits_secret() => {}
            AccessChange::Enable => self.enable(secret)?,
            AccessChange::Disable => self.enabled = false,
            AccessChange::AddUser { name, password } => {
                if self.find(name).is_some() {
                    return Err(AccessError::UserExists);
                }
                let user = User { name: name.clone(), password: password.clone(), roles: BTreeSet::new() };
                self.users.insert(UserId(entry), user);
            }
            AccessChange::SetPassword { name, password } => {
                let (id, _) = self.find(name).ok_or(AccessError::UserUnknown)?;
                let user = self.users.remove(&id).ok_or(AccessError::UserUnknown)?;
                // A new id invalidates the tokens that were issued for the old password.
                self.users.insert(UserId(entry), User { password: Some(password.clone()), ..user });
            }
            AccessChange::RemoveUser { name } => {
                let (id, _) = self.find(name).ok_or(AccessError::UserUnknown)?;
                self.protect_root(name, ROOT)?;
                self.users.remove(&id);
                self.certificates.remove(name);
            }
            AccessChange::GrantRole { user, role } => {
                // The role `root` is built in and allows everything, so it need not be in `self.roles`.
                if role != ROOT && !self.roles.contains_key(role) {
                    return Err(AccessError::RoleUnknown);
                }
                self.user_mut(user)?.roles.insert(role.clone());
            }
            AccessChange::RevokeRole { user, role } => {
                self.protect_root(user, role)?;
                if !self.user_mut(user)?.roles.remove(role) {
                    return Err(AccessError::RoleNotGranted);
                }
            }
            AccessChange::AddRole { name } => {
                if self.roles.contains_key(name) {
                    return Err(AccessError::RoleExists);
                }
                self.roles.insert(name.clone(), Vec::new());
            }
            AccessChange::RemoveRole { name } => {
                self.protect_root(ROOT, name)?;
                self.roles.remove(name).ok_or(AccessError::RoleUnknown)?;
                self.limits.remove(name);
                for user in self.users.values_mut() {
                    user.roles.remove(name);
                }
            }
            AccessChange::Permit { role, permission } => {
                insert_permission(self.roles.get_mut(role).ok_or(AccessError::RoleUnknown)?, permission);
            }
            AccessChange::Forbid { role, start, end } => self.forbid(role, KeyRange { start, end })?,
            AccessChange::Limit { role, bytes, write_rate } => self.limit(role, *bytes, *write_rate)?,
            AccessChange::Certify { name, login } => self.certify(name, login)?,
        }
        self.secret.get_or_insert(*secret);
        (self.revision, self.changed_at) = (self.revision + 1, entry);
        Ok(())
    }

    /// Whether the change enables authentication while the user `root` has the root role but no password. That is refused
    /// before cluster version 5.
    pub(super) fn enables_root_without_password(&self, change: &AccessChange<PasswordHash>) -> bool {
        let is_passwordless_root =
            |user: &User| user.name == ROOT && user.roles.contains(ROOT) && user.password.is_none();
        matches!(change, AccessChange::Enable)
            && !self.awaits_secret()
            && self.users.values().any(is_passwordless_root)
    }

    /// Whether users with the role `root` can authenticate only with a client certificate.
    pub fn needs_root_certificate(&self) -> bool {
        self.enabled && !self.users.values().any(|user| user.roles.contains(ROOT) && user.password.is_some())
    }

    fn enable(&mut self, secret: &[u8; 32]) -> Result<(), AccessError> {
        let root = self.user_mut(ROOT).map_err(|_unknown| AccessError::NoRootUser)?;
        if !root.roles.contains(ROOT) {
            return Err(AccessError::NoRootRole);
        }
        // Replace the secret, because any client could read the old one while authentication was disabled.
        (self.enabled, self.secret) = (true, Some(*secret));
        Ok(())
    }

    fn forbid(&mut self, role: &str, keys: KeyRange<'_>) -> Result<(), AccessError> {
        let permissions = self.roles.get_mut(role).ok_or(AccessError::RoleUnknown)?;
        let found = permissions.iter().position(|known| known.keys() == keys);
        permissions.remove(found.ok_or(AccessError::PermissionUnknown)?);
        Ok(())
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, AccessError> {
        self.users.values_mut().find(|user| user.name == name).ok_or(AccessError::UserUnknown)
    }

    /// Refuses to revoke the role `root` from the user `root` while authentication is enabled.
    /// Otherwise, no user could change the users and roles any more.
    fn protect_root(&self, user: &str, role: &str) -> Result<(), AccessError> {
        if self.enabled && user == ROOT && role == ROOT { Err(AccessError::RootNeeded) } else { Ok(()) }
    }
}

/// Inserts a permission, keeping the list sorted by key range. Replaces any permission for the same range.
fn insert_permission(permissions: &mut Vec<Permission>, added: &Permission) {
    permissions.retain(|known| known.keys() != added.keys());
    let at = permissions.partition_point(|known| (&known.start, &known.end) < (&added.start, &added.end));
    permissions.insert(at, added.clone());
}

/// The debug output contains no secrets.
impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.users.values().map(|user| &user.name).collect();
        let Self { enabled, revision, roles, .. } = self;
        let mut text = f.debug_struct("Access");
        text.field("enabled", enabled).field("revision", revision).field("users", &names);
        text.field("roles", roles).finish_non_exhaustive()
    }
}

impl Rights<'_> {
    /// Whether the user may do everything.
    ///
    /// # Errors
    /// [`AccessError::Denied`]: the user does not have the role `root`.
    pub const fn everything(self) -> Result<(), AccessError> {
        if self.0.is_none() { Ok(()) } else { Err(AccessError::Denied) }
    }

    /// Whether the user may read and watch these keys.
    ///
    /// # Errors
    /// [`AccessError::Denied`]: the user may not read all of them.
    pub fn read(self, keys: Keys<'_>) -> Result<(), AccessError> {
        self.check(AccessMode::Read, keys)
    }

    /// Whether the user may renew a lease with these keys. Without this check, any user could keep
    /// another client's lock alive after that client has exited.
    ///
    /// # Errors
    /// [`AccessError::Denied`]: the user may not write all of them.
    pub fn renew<'k>(self, mut keys: impl Iterator<Item = &'k [u8]>) -> Result<(), AccessError> {
        self.everything().or_else(|_| keys.try_for_each(|key| self.check(AccessMode::Write, Keys::One(key))))
    }

    /// Whether the user may run this query.
    ///
    /// # Errors
    /// [`AccessError::Denied`]: the user may not read all of its keys.
    pub fn query(self, query: &Query) -> Result<(), AccessError> {
        self.read(query.keys())
    }

    /// Whether the user may run this read-only transaction.
    ///
    /// # Errors
    /// [`AccessError::Denied`]: the user may not read all of its keys.
    pub fn reads(self, transaction: &Transaction<'_>) -> Result<(), AccessError> {
        self.transaction(transaction, &|_lease| Ok(()))
    }

    /// Whether the user may run this transaction. The user needs the permissions for both branches. `check_lease`
    /// checks whether the user may change the keys of a lease.
    fn transaction(
        self,
        transaction: &Transaction<'_>,
        check_lease: &dyn Fn(u64) -> Result<(), AccessError>,
    ) -> Result<(), AccessError> {
        transaction.compare.iter().try_for_each(|comparison| self.read(comparison.keys))?;
        transaction.then.iter().chain(&transaction.or_else).try_for_each(|operation| {
            if let Operation::Transaction(nested) = operation {
                return self.transaction(nested, check_lease);
            }
            let used = operation.properties().expect("only a transaction has no properties");
            // Without this check, a user could attach a key to another user's lease. If the lease's owner
            // may not write that key, the owner could no longer renew or revoke the lease.
            used.lease.map_or(Ok(()), check_lease)?;
            self.check_operation(used)
        })
    }

    /// The first keys of a transaction that the user may not use, apart from those of its leases.
    pub fn first_denied<'t>(self, transaction: &'t Transaction<'_>) -> Option<Keys<'t>> {
        let compared = transaction
            .compare
            .iter()
            .map(|comparison| comparison.keys)
            .find(|keys| self.read(*keys).is_err());
        compared.or_else(|| {
            transaction.then.iter().chain(&transaction.or_else).find_map(|operation| {
                if let Operation::Transaction(nested) = operation {
                    return self.first_denied(nested);
                }
                let used = operation.properties()?;
                self.check_operation(used).is_err().then_some(used.keys)
            })
        })
    }

    /// Whether the user may run this command.
    pub(super) fn command(self, command: &Command<'_>, leases: &Leases) -> Result<(), AccessError> {
        if self.0.is_none() {
            return Ok(());
        }
        // Each lease is checked only once, because many puts can use the same lease.
        let checked = RefCell::new(BTreeSet::new());
        let lease = |lease| match checked.borrow_mut().insert(lease) {
            true => self.check_lease(AccessMode::Write, leases, lease),
            false => Ok(()),
        };
        match command {
            Command::Transaction(transaction) => self.transaction(transaction, &lease),
            // A compaction removes history of all keys, so it needs write permission for all keys.
            Command::Compact { .. } => self.check(AccessMode::Write, Keys::Range(KeyRange::default())),
            Command::OpenSession | Command::CloseSession { .. } | Command::GrantLease { .. } => Ok(()),
            Command::RevokeLease { lease: id } => lease(*id),
            Command::SkipRevisions { .. }
            | Command::ExpireLeases { .. }
            | Command::SetDeadlines { .. }
            | Command::EndSessions { .. }
            | Command::ChangeAccess { .. } => self.everything(),
        }
    }

    /// If the result of a write contains the previous values, the user must also be allowed to read them.
    fn check_operation(self, used: Properties<'_>) -> Result<(), AccessError> {
        if used.writes {
            self.check(AccessMode::Write, used.keys)?;
        }
        if used.returns_values { self.read(used.keys) } else { Ok(()) }
    }

    fn check(self, wanted: AccessMode, keys: Keys<'_>) -> Result<(), AccessError> {
        let Some((access, user)) = self.0 else { return Ok(()) };
        let allowed = match keys {
            Keys::One(key) => granted_ranges(access, user, wanted).any(|range| range.contains(key)),
            Keys::Range(range) => covers(|| granted_ranges(access, user, wanted), range),
        };
        if allowed { Ok(()) } else { Err(AccessError::Denied) }
    }

    /// Checks access to all keys attached to a lease. Once a permission covers a key, the check skips to the end of
    /// that permission's range, so the cost depends on the number of permissions rather than the number of keys.
    fn check_lease(self, wanted: AccessMode, leases: &Leases, lease: u64) -> Result<(), AccessError> {
        let Some((access, user)) = self.0 else { return Ok(()) };
        let mut from: &[u8] = &[];
        while let Some(key) = leases.keys_from(lease, from).next() {
            from = furthest_end(granted_ranges(access, user, wanted), key).ok_or(AccessError::Denied)?;
            if from.is_empty() {
                break;
            }
        }
        Ok(())
    }
}

impl Store {
    pub fn check_permission(&self, user: UserId, command: &Command<'_>) -> Result<(), AccessError> {
        self.state.access.rights(user)?.command(command, &self.state.keys.leases)
    }

    /// Whether the user may write all keys of a lease, and therefore renew it.
    pub fn may_renew(&self, user: UserId, lease: u64) -> Result<(), AccessError> {
        if user == UserId::NONE && self.state.keys.leases.keys_of(lease).next().is_none() {
            return Ok(());
        }
        self.access().rights(user)?.check_lease(AccessMode::Write, &self.state.keys.leases, lease)
    }

    /// Whether the user may read all keys of a lease, and therefore see it in a list.
    pub fn may_list(&self, user: UserId, lease: u64) -> Result<(), AccessError> {
        self.access().rights(user)?.check_lease(AccessMode::Read, &self.state.keys.leases, lease)
    }
}

/// The key ranges to which the user has `wanted` access.
fn granted_ranges<'a>(
    access: &'a Access,
    user: &'a User,
    wanted: AccessMode,
) -> impl Iterator<Item = KeyRange<'a>> {
    let roles = user.roles.iter().filter_map(|role| access.roles.get(role)).flatten();
    let permits = move |known: &&Permission| match wanted {
        AccessMode::Read => known.read,
        AccessMode::Write => known.write,
    };
    roles.filter(permits).map(Permission::keys)
}

/// Returns the furthest end of any range that contains `key`. An empty end means unbounded.
fn furthest_end<'a>(ranges: impl Iterator<Item = KeyRange<'a>>, key: &[u8]) -> Option<&'a [u8]> {
    ranges.filter(|range| range.contains(key)).map(|range| range.end).max_by_key(|end| (end.is_empty(), *end))
}

/// Whether several ranges together contain all keys of `wanted`.
fn covers<'a, I: Iterator<Item = KeyRange<'a>>>(ranges: impl Fn() -> I, wanted: KeyRange<'_>) -> bool {
    let mut at = wanted.start.to_vec();
    while wanted.end.is_empty() || &at[..] < wanted.end {
        match furthest_end(ranges(), &at) {
            None => return false,
            Some([]) => return true,
            Some(end) => at = end.to_vec(),
        }
    }
    true
}
