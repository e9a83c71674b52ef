//! Encodes users and roles as etcd stores them in its database.
//!
//! ```text
//! bucket     key           value
//! auth       authEnabled   0 or 1
//!            authRevision  u64, big-endian
//! authUsers  name          User
//! authRoles  name          Role
//! ```
//! etcd can verify only bcrypt hashes. A PBKDF2 hash is stored as `$pbkdf2-sha256$ITERATIONS$SALT$HASH`, which matches no
//! password in etcd. Unless the password is changed there, it works again after migrating back to `kvd`.
//! So do a user's certificates, whose login id is in a field that etcd ignores.

use std::io;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use kv_client::command::{CertificateLogin, PasswordHash, Permission, ROOT};
use kv_client::etcd::authpb::{self, permission::Type};
use prost::Message;

use crate::backup::etcd::bbolt::Writer;
use crate::store::{Access, bcrypt};

const PBKDF2_PREFIX: &str = "$pbkdf2-sha256$";

#[derive(Message)]
pub(crate) struct User {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) hash: Vec<u8>,
    #[prost(string, repeated, tag = "3")]
    pub(crate) roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    pub(crate) options: Option<authpb::UserAddOptions>,
    #[prost(message, optional, tag = "7101")]
    pub(crate) certificates: Option<Login>,
}

/// A [`CertificateLogin`].
#[derive(Message)]
pub(crate) struct Login {
    #[prost(bytes = "vec", tag = "1")]
    id: Vec<u8>,
    #[prost(string, tag = "2")]
    authority: String,
}

impl Login {
    fn new(login: &CertificateLogin) -> Self {
        Self { id: login.id.to_le_bytes().into(), authority: login.authority.clone() }
    }

    pub(crate) fn into_record(self) -> Option<CertificateLogin> {
        Some(CertificateLogin::new(u128::from_le_bytes(self.id.try_into().ok()?), self.authority))
    }
}

#[derive(Message)]
pub(crate) struct Role {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) permissions: Vec<authpb::Permission>,
}

/// Writes the auth buckets. etcd binary-searches a user's roles and a role's permissions; the store already keeps both
/// sorted.
pub(super) fn write(
    access: &Access,
    root_password: Option<&PasswordHash>,
    writer: &mut Writer<'_>,
) -> io::Result<()> {
    writer.put(b"authEnabled", &[access.is_enabled().into()])?;
    writer.put(b"authRevision", &access.etcd_revision().to_be_bytes())?;
    writer.end_bucket("auth")?;
    for (name, password, roles) in access.users_by_name() {
        let password = root_password.filter(|_| name == ROOT).or(password);
        let user = User {
            name: name.into(),
            hash: password.map(encode_password).unwrap_or_default().into(),
            roles: roles.iter().cloned().collect(),
            options: Some(authpb::UserAddOptions { no_password: password.is_none() }),
            certificates: access.certificates().get(name).map(Login::new),
        };
        writer.put(&user.name, &user.encode_to_vec())?;
    }
    writer.end_bucket("authUsers")?;
    for (name, permissions) in access.roles_by_name() {
        let permissions = permissions.iter().filter(|permission| permits_a_key(permission)).cloned();
        let role = Role { name: name.into(), permissions: permissions.map(etcd_permission).collect() };
        writer.put(&role.name, &role.encode_to_vec())?;
    }
    writer.end_bucket("authRoles")
}

/// Whether the permission grants access to at least one key. etcd cannot represent an empty permission. A range that
/// ends at `\0` is empty, because `\0` is the lowest key and the end is exclusive.
fn permits_a_key(Permission { start, end, read, write }: &Permission) -> bool {
    (*read || *write) && (end.is_empty() || start < end && end[..] != [0])
}

/// Converts a permission to etcd's form, where an empty end means a single key and `\0` means unbounded.
pub(crate) fn etcd_permission(Permission { start, end, read, write }: Permission) -> authpb::Permission {
    let kind = match (read, write) {
        (true, true) => Type::Readwrite,
        (false, true) => Type::Write,
        _ => Type::Read,
    };
    let is_one_key = end.strip_suffix(&[0]).is_some_and(|key| key == start);
    let bound = |key: Vec<u8>| if key.is_empty() { vec![0] } else { key };
    authpb::Permission {
        perm_type: kind.into(),
        key: bound(start).into(),
        range_end: if is_one_key { Vec::new() } else { bound(end) }.into(),
    }
}

fn encode_password(hash: &PasswordHash) -> String {
    if bcrypt::is_bcrypt(hash) {
        return bcrypt::encode(hash);
    }
    let [salt, digest] = [&hash.salt[..], &hash.hash].map(|bytes| BASE64_STANDARD.encode(bytes));
    format!("{PBKDF2_PREFIX}{}${salt}${digest}", hash.iterations)
}

/// Returns `None` for a hash that the store cannot check.
pub(crate) fn decode_password(text: &[u8]) -> Option<PasswordHash> {
    let Some(rest) = text.strip_prefix(PBKDF2_PREFIX.as_bytes()) else { return bcrypt::parse(text) };
    let (iterations, rest) = str::from_utf8(rest).ok()?.split_once('$')?;
    let (salt, digest) = rest.split_once('$')?;
    Some(PasswordHash {
        iterations: iterations.parse().ok().filter(|iterations| *iterations > 0)?,
        salt: BASE64_STANDARD.decode(salt).ok()?.try_into().ok()?,
        hash: BASE64_STANDARD.decode(digest).ok()?.try_into().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_hash_encodings_are_stable() {
        let pbkdf2 = "$pbkdf2-sha256$7$AQEBAQEBAQEBAQEBAQEBAQ==$AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=";
        let hash = PasswordHash { iterations: 7, salt: [1; 16], hash: [2; 32] };
        assert_eq!(decode_password(pbkdf2.as_bytes()), Some(hash));
        for text in [pbkdf2, "$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW"] {
            assert_eq!(encode_password(&decode_password(text.as_bytes()).unwrap()), text);
        }
        assert_eq!(decode_password(pbkdf2.replace("$7$", "$0$").as_bytes()), None);
    }

    #[test]
    fn a_permission_without_keys_or_rights_is_left_out() {
        let permits = |start: &[u8], end: &[u8], read| {
            permits_a_key(&Permission { start: start.to_vec(), end: end.to_vec(), read, write: false })
        };
        assert!(permits(b"", b"", true) && permits(b"a", b"", true) && permits(b"", b"\0\0", true));
        assert!(!permits(b"", b"", false) && !permits(b"b", b"a", true) && !permits(b"", b"\0", true));
    }
}
