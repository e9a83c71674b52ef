//! Reads the users and roles in an etcd snapshot.

use std::collections::BTreeMap;

use kv_client::command::Permission;
use kv_client::etcd::authpb::{self, permission::Type};
use prost::Message;

use super::bbolt::Database;
use super::{corrupt, decode_counter};
use crate::backup::etcd::access::{Login, Role, User, decode_password};
use crate::backup::format::ReadError;
use crate::store::{Access, bcrypt};

pub(super) fn read(database: &Database<'_>, warnings: &mut Vec<String>) -> Result<Access, ReadError> {
    let (mut access, mut enabled, mut revision) = (Access::default(), false, 0);
    database.scan("auth", |name, value| {
        match name {
            b"authEnabled" => enabled = value != [0],
            b"authRevision" => revision = decode_counter(value)?,
            _ => {}
        }
        Ok(())
    })?;
    database.scan("authRoles", |name, value| {
        let Role { permissions, .. } = Role::decode(value).map_err(corrupt)?;
        access.load_role(
            str::from_utf8(name).map_err(corrupt)?,
            permissions.iter().filter_map(permission).collect(),
        );
        Ok(())
    })?;
    let mut logins = BTreeMap::new();
    database.scan("authUsers", |name, value| {
        let name = str::from_utf8(name).map_err(corrupt)?;
        let User { hash, roles, options, certificates, .. } = User::decode(value).map_err(corrupt)?;
        let has_password = !hash.is_empty() && !options.is_some_and(|options| options.no_password);
        let password = decode_password(&hash).filter(|_| has_password);
        if has_password && password.is_none() {
            warnings.push(format!(
                "the user {name} loses its password because kvd can import only bcrypt hashes with a cost up to \
                 {}: set a new password",
                bcrypt::MAX_COST
            ));
        }
        access.load_user(name, password, roles);
        logins.extend(certificates.and_then(Login::into_record).map(|login| (name.to_owned(), login)));
        Ok(())
    })?;
    access.set_certificates(logins);
    // The auth revision starts at 1 in etcd, but at 0 in kvd.
    access.finish_loading(enabled, revision.saturating_sub(1));
    Ok(access)
}

/// Returns `None` for an unknown type, which permits nothing in etcd.
fn permission(proto: &authpb::Permission) -> Option<Permission> {
    let kind = Type::try_from(proto.perm_type).ok()?;
    let bound = |key: &[u8]| if key == [0] { Vec::new() } else { key.to_vec() };
    let (start, end) = match (&proto.key[..], &proto.range_end[..]) {
        (key, []) => (key.to_vec(), [key, &[0]].concat()),
        (key, end) => (bound(key), bound(end)),
    };
    Some(Permission { start, end, read: kind != Type::Write, write: kind != Type::Read })
}
