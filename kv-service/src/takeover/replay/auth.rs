//! Recognises the user and role changes in etcd's WAL that have no effect, so that a takeover can skip them.
//!
//! etcd 3.4 does not advance its database's applied index for `auth enable` or for a rejected change. On an idle cluster,
//! these entries therefore look unapplied even after a clean shutdown.

use kv_client::command::ROOT;
use prost::Message;

use crate::backup::etcd::access::etcd_permission;
use crate::store::Access;

/// The fields of etcd's `InternalRaftRequest` that change users and roles.
#[derive(Message)]
struct Request {
    #[prost(oneof = "Change", tags = "1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204")]
    change: Option<Change>,
}

#[derive(prost::Oneof)]
enum Change {
    #[prost(message, tag = "1000")]
    Enable(()),
    #[prost(message, tag = "1011")]
    Disable(()),
    #[prost(message, tag = "1100")]
    AddUser(Named),
    #[prost(message, tag = "1101")]
    DeleteUser(Named),
    #[prost(message, tag = "1103")]
    SetPassword(Named),
    #[prost(message, tag = "1104")]
    GrantRole(Grant),
    #[prost(message, tag = "1105")]
    RevokeRole(Grant),
    #[prost(message, tag = "1200")]
    AddRole(Named),
    #[prost(message, tag = "1201")]
    DeleteRole(Named),
    #[prost(message, tag = "1203")]
    GrantPermission(Named),
    #[prost(message, tag = "1204")]
    RevokePermission(Revocation),
}

#[derive(Message)]
struct Named {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message)]
struct Grant {
    #[prost(string, tag = "1")]
    user: String,
    #[prost(string, tag = "2")]
    role: String,
}

#[derive(Message)]
struct Revocation {
    #[prost(string, tag = "1")]
    role: String,
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
}

/// Whether `entry` is a user or role change that etcd is certain to reject or ignore, given `access`.
pub(super) fn has_no_effect(entry: &[u8], caller: &str, access: &Access) -> bool {
    let Ok(Request { change: Some(change) }) = Request::decode(entry) else { return false };
    let has_user = |user: &str| access.roles_of(user).is_some();
    let has_role = |role: &str| access.permissions_of(role).is_some();
    let is_granted = |user: &str, role: &str| access.roles_of(user).is_some_and(|roles| roles.contains(role));
    let is_protected = |name: &str| access.is_enabled() && name == ROOT;
    if access.is_enabled() && !is_granted(caller, ROOT) {
        return true;
    }
    match change {
        Change::Enable(()) => access.is_enabled() || !is_granted(ROOT, ROOT),
        Change::Disable(()) => !access.is_enabled(),
        Change::AddUser(Named { name }) => has_user(&name),
        Change::DeleteUser(Named { name }) => !has_user(&name) || is_protected(&name),
        Change::SetPassword(Named { name }) => !has_user(&name),
        Change::GrantRole(Grant { user, role }) => {
            !has_user(&user) || is_granted(&user, &role) || (role != ROOT && !has_role(&role))
        }
        Change::RevokeRole(Grant { user, role }) => {
            !is_granted(&user, &role) || (is_protected(&user) && role == ROOT)
        }
        Change::AddRole(Named { name }) => has_role(&name),
        Change::DeleteRole(Named { name }) => !has_role(&name) || is_protected(&name),
        Change::GrantPermission(Named { name }) => !has_role(&name),
        Change::RevokePermission(Revocation { role, key }) => {
            let mut granted =
                access.permissions_of(&role).into_iter().flatten().cloned().map(etcd_permission);
            !key.is_empty() && granted.all(|permission| permission.key != key)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_or_refused_change_has_no_effect() {
        let mut access = Access::default();
        access.load_user(ROOT, None, vec![ROOT.to_owned()]);
        access.finish_loading(true, 3);
        let named = |name: &str| Named { name: name.to_owned() };
        let grant = |role: &str| Grant { user: ROOT.to_owned(), role: role.to_owned() };
        for (change, caller, expected) in [
            (Change::Enable(()), "", true),
            (Change::Disable(()), ROOT, false),
            (Change::Disable(()), "ann", true),
            (Change::AddUser(named(ROOT)), ROOT, true),
            (Change::AddUser(named("ann")), ROOT, false),
            (Change::SetPassword(named(ROOT)), ROOT, false),
            (Change::GrantRole(grant("missing")), ROOT, true),
            (Change::AddRole(named("new")), ROOT, false),
        ] {
            let request = Request { change: Some(change) };
            assert_eq!(has_no_effect(&request.encode_to_vec(), caller, &access), expected, "{request:?}");
        }
    }
}
