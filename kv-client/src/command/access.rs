//! Users and roles, and the commands that change them.
//!
//! A user can log in, and has roles. A role permits its users to read or write ranges of keys. The
//! role [`ROOT`] permits everything.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::codec::check_limit;
use super::{CommandError, Field, KeyRange, MAX_KEY_BYTES};

/// The name of the role that permits everything. It is also the user name of the administrator.
pub const ROOT: &str = "root";

/// The maximum length of the name of a user or a role, in bytes. The minimum is 1.
pub const MAX_NAME_BYTES: usize = 256;

/// The maximum length of a password, in bytes. The minimum is 1.
pub const MAX_PASSWORD_BYTES: usize = 1024;

/// Identifies the user of a request in the log.
///
/// The id of a user is the index of the log entry that set the user's password. Changing the password
/// therefore gives the user a new id, and invalidates the old id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct UserId(pub u64);

impl UserId {
    /// A client that has not logged in.
    pub const NONE: Self = Self(0);

    /// The nodes of the cluster themselves, which may do everything.
    pub const CLUSTER: Self = Self(u64::MAX);
}

/// A secret string, redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub String);

impl Secret {
    /// Checks the length of a new password.
    ///
    /// # Errors
    /// [`CommandError::Limit`]: the server must refuse the password.
    pub const fn check_password(&self) -> Result<(), CommandError> {
        check_limit(Field::Password, self.0.len(), 1, MAX_PASSWORD_BYTES)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// A password hash, as stored in the log and in snapshots. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash {
    /// The number of iterations of PBKDF2 with HMAC-SHA-256.
    pub iterations: u32,
    /// Random bytes, so that equal passwords have different hashes.
    pub salt: [u8; 16],
    /// The result of PBKDF2.
    pub hash: [u8; 32],
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(…)")
    }
}

/// Read or write access to a key range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// The first key of the range.
    #[serde(with = "serde_bytes")]
    pub start: Vec<u8>,
    /// The end of the range (exclusive). An empty `end` means the end of the store.
    #[serde(with = "serde_bytes")]
    pub end: Vec<u8>,
    /// Whether the user may read and watch the keys.
    pub read: bool,
    /// Whether the user may write and delete the keys.
    pub write: bool,
}

impl Permission {
    /// The range of keys that the permission covers.
    #[must_use]
    pub fn keys(&self) -> KeyRange<'_> {
        KeyRange { start: &self.start, end: &self.end }
    }
}

/// The limits of a role. Each is 0 if there is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RoleLimits {
    /// The most that [`RoleUsage::bytes`] may be.
    pub bytes: u64,
    /// The most bytes per second that the role's users may add to the log, and to the history.
    pub write_rate: u64,
}

/// What a role stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RoleUsage {
    /// The name of the role.
    pub role: String,
    /// The part of the quota used by the keys that the role may write, and by its leases.
    pub bytes: u64,
    /// The number of leases that the role's users have granted.
    pub leases: u64,
    /// The limits of the role.
    pub limits: RoleLimits,
}

/// What the cluster knows about the certificates that it has issued to a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CertificateLogin {
    /// A random number that each of these certificates contains. A later user with the same name has another.
    pub id: u128,
    /// The name of the CA that signed the newest one.
    pub authority: String,
}

impl CertificateLogin {
    /// Creates the record.
    #[must_use]
    pub const fn new(id: u128, authority: String) -> Self {
        Self { id, authority }
    }
}

/// A change to users, roles or the authentication setting. `P` is the password type: clients send a [`Secret`], and the
/// log contains a [`PasswordHash`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange<P = Secret> {
    /// Turns authentication on: clients must log in, and earlier logins become invalid. The user [`ROOT`] must
    /// already have a password and the role [`ROOT`].
    Enable,
    /// Turns authentication off: every client may do everything.
    Disable,
    /// Adds a user without roles.
    AddUser {
        /// The name of the user.
        name: String,
        /// The password. A user without a password cannot log in.
        password: Option<P>,
    },
    /// Changes the password of a user, which logs the user out everywhere.
    SetPassword {
        /// The name of the user.
        name: String,
        /// The new password.
        password: P,
    },
    /// Removes a user.
    RemoveUser {
        /// The name of the user.
        name: String,
    },
    /// Grants a role to a user.
    GrantRole {
        /// The name of the user.
        user: String,
        /// The name of the role.
        role: String,
    },
    /// Revokes a role from a user.
    RevokeRole {
        /// The name of the user.
        user: String,
        /// The name of the role.
        role: String,
    },
    /// Adds a role without permissions.
    AddRole {
        /// The name of the role.
        name: String,
    },
    /// Removes a role, and revokes it from all users who have it.
    RemoveRole {
        /// The name of the role.
        name: String,
    },
    /// Adds a permission to a role. Replaces an earlier permission for the same range.
    Permit {
        /// The name of the role.
        role: String,
        /// The permission.
        permission: Permission,
    },
    /// Removes the permission for exactly this range from a role.
    Forbid {
        /// The name of the role.
        role: String,
        /// The first key of the range.
        #[serde(with = "serde_bytes")]
        start: Vec<u8>,
        /// The end of the range (exclusive), or an empty key for the end of the store.
        #[serde(with = "serde_bytes")]
        end: Vec<u8>,
    },
    /// Changes the [`RoleLimits`] of a role. `None` keeps a limit, and 0 removes it. Needs cluster version 7.
    Limit {
        /// The name of the role.
        role: String,
        /// See [`RoleLimits::bytes`].
        bytes: Option<u64>,
        /// See [`RoleLimits::write_rate`].
        write_rate: Option<u64>,
    },
    /// Records that a user logs in with certificates. A user that already does keeps its id. Needs cluster version 8.
    Certify {
        /// The name of the user.
        name: String,
        /// What to record.
        login: CertificateLogin,
    },
}

impl<P> AccessChange<P> {
    /// The lowest cluster version that allows the change.
    #[must_use]
    pub const fn needed_version(&self) -> u32 {
        match self {
            Self::Certify { .. } => 8,
            Self::Limit { .. } => 7,
            _ => 1,
        }
    }

    /// Converts the password of the change, if there is one.
    pub fn map_password<Q>(self, map: impl FnOnce(P) -> Q) -> AccessChange<Q> {
        match self {
            Self::Enable => AccessChange::Enable,
            Self::Disable => AccessChange::Disable,
            Self::AddUser { name, password } => AccessChange::AddUser { name, password: password.map(map) },
            Self::SetPassword { name, password } => {
                AccessChange::SetPassword { name, password: map(password) }
            }
            Self::RemoveUser { name } => AccessChange::RemoveUser { name },
            Self::GrantRole { user, role } => AccessChange::GrantRole { user, role },
            Self::RevokeRole { user, role } => AccessChange::RevokeRole { user, role },
            Self::AddRole { name } => AccessChange::AddRole { name },
            Self::RemoveRole { name } => AccessChange::RemoveRole { name },
            Self::Permit { role, permission } => AccessChange::Permit { role, permission },
            Self::Forbid { role, start, end } => AccessChange::Forbid { role, start, end },
            Self::Limit { role, bytes, write_rate } => AccessChange::Limit { role, bytes, write_rate },
            Self::Certify { name, login } => AccessChange::Certify { name, login },
        }
    }
}

/// Resembles the `kvctl` command. Names and keys are quoted and escaped, and passwords are left out.
impl<P> fmt::Display for AccessChange<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range =
            |start: &[u8], end: &[u8]| format!("\"{}\"..\"{}\"", start.escape_ascii(), end.escape_ascii());
        match self {
            Self::Enable => f.write_str("auth enable"),
            Self::Disable => f.write_str("auth disable"),
            Self::AddUser { name, .. } => write!(f, "user add {name:?}"),
            Self::SetPassword { name, .. } => write!(f, "user passwd {name:?}"),
            Self::RemoveUser { name } => write!(f, "user del {name:?}"),
            Self::GrantRole { user, role } => write!(f, "user grant {user:?} {role:?}"),
            Self::RevokeRole { user, role } => write!(f, "user revoke {user:?} {role:?}"),
            Self::AddRole { name } => write!(f, "role add {name:?}"),
            Self::RemoveRole { name } => write!(f, "role del {name:?}"),
            Self::Permit { role, permission } => {
                let rights = match (permission.read, permission.write) {
                    (true, true) => "read-write",
                    (true, false) => "read",
                    (false, true) => "write",
                    (false, false) => "nothing",
                };
                write!(f, "role allow {role:?} {rights} {}", range(&permission.start, &permission.end))
            }
            Self::Forbid { role, start, end } => write!(f, "role forbid {role:?} {}", range(start, end)),
            Self::Limit { role, bytes, write_rate } => {
                write!(f, "role limit {role:?}")?;
                bytes.iter().try_for_each(|bytes| write!(f, " --bytes {bytes}"))?;
                write_rate.iter().try_for_each(|rate| write!(f, " --write-rate {rate}"))
            }
            Self::Certify { name, login } => {
                write!(f, "user add {name:?} --cert, from {:?}", login.authority)
            }
        }
    }
}

impl AccessChange {
    /// Checks the lengths of all names, passwords and keys.
    ///
    /// # Errors
    /// [`CommandError::Limit`]: the server must refuse the request.
    pub fn check(&self) -> Result<(), CommandError> {
        let (names, password, keys) = match self {
            Self::Enable | Self::Disable => ([None; 2], None, None),
            Self::AddUser { name, password } => ([Some(name), None], password.as_ref(), None),
            Self::SetPassword { name, password } => ([Some(name), None], Some(password), None),
            Self::RemoveUser { name }
            | Self::AddRole { name }
            | Self::RemoveRole { name }
            | Self::Limit { role: name, .. } => ([Some(name), None], None, None),
            Self::GrantRole { user, role } | Self::RevokeRole { user, role } => {
                ([Some(user), Some(role)], None, None)
            }
            Self::Certify { name, login } => ([Some(name), Some(&login.authority)], None, None),
            Self::Permit { role, permission } => {
                ([Some(role), None], None, Some([&permission.start, &permission.end]))
            }
            Self::Forbid { role, start, end } => ([Some(role), None], None, Some([start, end])),
        };
        for name in names.into_iter().flatten() {
            check_limit(Field::Name, name.len(), 1, MAX_NAME_BYTES)?;
        }
        if let Some(password) = password {
            password.check_password()?;
        }
        for (field, key) in [Field::Start, Field::End].into_iter().zip(keys.into_iter().flatten()) {
            check_limit(field, key.len(), 0, MAX_KEY_BYTES + 1)?;
        }
        Ok(())
    }
}

/// The users and roles of a cluster, without secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessList {
    /// Whether authentication is on, so that clients must log in.
    pub enabled: bool,
    /// A counter that increases with each change of the users or roles.
    pub revision: u64,
    /// The users with their roles, both in ascending order.
    pub users: Vec<(String, Vec<String>)>,
    /// The roles with their permissions, both in ascending order.
    pub roles: Vec<(String, Vec<Permission>)>,
}

/// An authentication or authorization failure, or an invalid change to users and roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AccessError {
    /// The client has not logged in.
    #[error("the cluster requires authentication: log in with a user name and password")]
    NoUser,
    /// The login is no longer valid, for example because the user has a new password or was removed.
    #[error("the login is no longer valid: log in again")]
    LoggedOut,
    /// The name or the password is wrong.
    #[error("the user name or the password is wrong")]
    WrongPassword,
    /// None of the user's roles permits the request.
    #[error("none of the user's roles permits this request")]
    Denied,
    /// A user with this name already exists.
    #[error("a user with this name already exists")]
    UserExists,
    /// The user does not exist.
    #[error("there is no user with this name")]
    UserUnknown,
    /// A role with this name already exists.
    #[error("a role with this name already exists")]
    RoleExists,
    /// The role does not exist.
    #[error("there is no role with this name")]
    RoleUnknown,
    /// The user does not have the role.
    #[error("the user does not have this role")]
    RoleNotGranted,
    /// The role has no permission for exactly this range.
    #[error("the role has no permission entry for this exact key range")]
    PermissionUnknown,
    /// Authentication cannot be enabled, because the user `root` does not exist.
    #[error("cannot enable authentication because there is no user root: add that user first")]
    NoRootUser,
    /// Authentication cannot be enabled, because the user `root` lacks the role `root`.
    #[error(
        "cannot enable authentication because the root user does not have the root role: grant the role first"
    )]
    NoRootRole,
    /// Authentication cannot be enabled, because the user `root` has no password, and the cluster version is below 5.
    #[error(
        "cannot enable authentication because the user root has no password: set a password first, or complete \
         the upgrade to cluster version 5"
    )]
    NoRootPassword,
    /// The change would remove the user `root` or its role `root` while authentication is enabled.
    #[error("the user root must keep the root role while authentication is enabled")]
    RootNeeded,
    /// Authentication cannot be disabled, because a member has the setting `initial-root-hash`.
    #[error(
        "authentication stays enabled while a member has initial-root-hash: remove that setting from each member's \
         config file, restart the members one at a time, and try again"
    )]
    RequiredByConfig,
}

impl AccessError {
    /// The variants that nodes send. An encoded `Outcome` stores an error as its index in this array.
    pub(super) const ALL: [Self; 14] = [
        Self::NoUser,
        Self::LoggedOut,
        Self::WrongPassword,
        Self::Denied,
        Self::UserExists,
        Self::UserUnknown,
        Self::RoleExists,
        Self::RoleUnknown,
        Self::RoleNotGranted,
        Self::PermissionUnknown,
        Self::NoRootUser,
        Self::NoRootRole,
        Self::NoRootPassword,
        Self::RootNeeded,
    ];

    /// Whether the user has to log in again.
    #[must_use]
    pub const fn needs_login(self) -> bool {
        matches!(self, Self::NoUser | Self::LoggedOut)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn errors_are_listed_in_discriminant_order() {
        for (number, error) in AccessError::ALL.into_iter().enumerate() {
            assert_eq!(error as usize, number);
        }
    }

    #[test]
    fn names_passwords_and_keys_have_limits() {
        let add = |name: &str, password: &str| {
            let password = Some(Secret(password.to_owned()));
            AccessChange::AddUser { name: name.to_owned(), password }.check()
        };
        assert_eq!(add("ann", "secret"), Ok(()));
        assert_matches!(add("", "secret"), Err(CommandError::Limit { field: Field::Name, .. }));
        assert_matches!(add("ann", ""), Err(CommandError::Limit { field: Field::Password, .. }));
        assert!(add(&"a".repeat(MAX_NAME_BYTES + 1), "secret").is_err());
        let permission = Permission { start: vec![0; MAX_KEY_BYTES + 2], ..Permission::default() };
        assert!(AccessChange::Permit { role: "reader".to_owned(), permission }.check().is_err());
    }

    #[test]
    fn debug_output_contains_no_secret() {
        let change =
            AccessChange::SetPassword { name: "ann".to_owned(), password: Secret("hunter2".to_owned()) };
        assert!(!format!("{change:?}").contains("hunter2"));
    }
}
