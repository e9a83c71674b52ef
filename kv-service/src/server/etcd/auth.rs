//! etcd's `Auth` service: users, roles and tokens.
//!
//! etcd validates the caller, the arguments and the names in that order, and ignores some duplicate changes. The
//! store's rules differ, and cannot change because existing log entries depend on them. Each handler therefore applies
//! etcd's rules before proposing. The store validates again, because a concurrent change may commit first.

use std::collections::BTreeSet;
use std::sync::Arc;

use kv_client::command::{AccessChange, AccessError, AccessList, Permission, ROOT, Secret};
use kv_client::etcd::authpb;
use kv_client::etcd::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest,
    AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest,
    AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse,
    AuthRoleListRequest, AuthRoleListResponse, AuthRoleRevokePermissionRequest,
    AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse, AuthUserAddRequest,
    AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
    AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse,
    AuthUserGrantRoleRequest, AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse,
    AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse,
    ResponseHeader,
};
use kv_client::protocol::{Body, Credentials, decode_head};

use super::kv;
use tokio::time::{Instant, sleep};

use crate::backup::etcd::access::etcd_permission;
use crate::limits::FAILED_STEP_BACKOFF;
use crate::server::rpc::call::{Call, unexpected};
use crate::server::rpc::status::{Code, Status};
use crate::server::rpc::{Api, errors};
use crate::store::Access;

pub(crate) async fn authenticate(
    mut call: Call,
    request: AuthenticateRequest,
) -> Result<AuthenticateResponse, Status> {
    let service = Arc::clone(&call.api.service);
    service.wait_for_secret(call.deadline).await.map_err(|refusal| errors::refused(&refusal))?;
    let access = service.access();
    if !access.is_enabled() {
        // Catch up in case authentication was just enabled. Without a leader, fall back to the local state.
        drop(call.catch_up().await);
    }
    if !service.access().is_enabled() {
        return Err(Status::new(Code::FailedPrecondition, "etcdserver: authentication is not enabled"));
    }
    let credentials = Credentials::Password { user: request.name, password: Secret(request.password) };
    let user = service.log_in(&credentials, call.api.client.source).await;
    let user = user.map_err(|refusal| errors::refused(&refusal))?;
    let Secret(token) = call.api.policy.tokens.issue(&service.access(), user).ok_or_else(unexpected)?;
    // The wait for a password check can outlast the deadline.
    let header = Call::with_default_timeout(&call.api).header().await?;
    Ok(AuthenticateResponse { header: Some(header), token })
}

/// Reads the users and roles linearizably. Fails unless the caller has the `root` role.
async fn read_access_as_root(call: &mut Call) -> Result<Arc<Access>, Status> {
    // Retry until there is a leader, as writes do, because etcd clients do not retry these calls.
    while let Err(status) = call.catch_up().await {
        if !errors::is_temporary(&status) || Instant::now() + FAILED_STEP_BACKOFF >= call.deadline {
            return Err(status);
        }
        sleep(FAILED_STEP_BACKOFF).await;
    }
    let access = call.api.service.access();
    call.api.require_root(&access)?;
    Ok(access)
}

fn require(holds: bool, otherwise: AccessError) -> Result<(), Status> {
    if holds { Ok(()) } else { Err(errors::access(otherwise)) }
}

fn roles_of<'a>(access: &'a Access, user: &str) -> Result<&'a BTreeSet<String>, Status> {
    access.roles_of(user).ok_or_else(|| errors::access(AccessError::UserUnknown))
}

fn permissions_of<'a>(access: &'a Access, role: &str) -> Result<&'a [Permission], Status> {
    access.permissions_of(role).ok_or_else(|| errors::access(AccessError::RoleUnknown))
}

/// Returns the users and roles that the caller may see. An ordinary user sees only itself and its roles.
async fn list(call: &mut Call) -> Result<(Option<ResponseHeader>, AccessList), Status> {
    let data = call.request(Body::Access).await?.data;
    let list = decode_head(&data).map_err(|_undecodable| unexpected())?;
    Ok((Some(call.header().await?), list))
}

async fn change(call: Call, change: AccessChange) -> Result<Option<ResponseHeader>, Status> {
    change_unless(false, call, change).await
}

async fn change_unless(
    is_noop: bool,
    mut call: Call,
    change: AccessChange,
) -> Result<Option<ResponseHeader>, Status> {
    Ok(Some(if is_noop {
        call.header().await?
    } else {
        call.request(Body::ChangeAccess(change)).await?.header
    }))
}

pub(crate) async fn status(mut call: Call, _: AuthStatusRequest) -> Result<AuthStatusResponse, Status> {
    let access = read_access_as_root(&mut call).await?;
    let (enabled, auth_revision) = (access.is_enabled(), access.etcd_revision());
    Ok(AuthStatusResponse { header: Some(call.header().await?), enabled, auth_revision })
}

/// Does nothing if authentication is already enabled, because enabling it again would log out all users.
pub(crate) async fn enable(mut call: Call, _: AuthEnableRequest) -> Result<AuthEnableResponse, Status> {
    let is_noop = read_access_as_root(&mut call).await?.is_enabled();
    Ok(AuthEnableResponse { header: change_unless(is_noop, call, AccessChange::Enable).await? })
}

pub(crate) async fn disable(mut call: Call, _: AuthDisableRequest) -> Result<AuthDisableResponse, Status> {
    let is_noop = !read_access_as_root(&mut call).await?.is_enabled();
    match change_unless(is_noop, call, AccessChange::Disable).await {
        Ok(header) => Ok(AuthDisableResponse { header }),
        Err(status) if status == errors::access(AccessError::RootNeeded) => {
            Err(Status::new(Code::FailedPrecondition, AccessError::RequiredByConfig.to_string()))
        }
        Err(status) => Err(status),
    }
}

pub(crate) async fn add_user(
    mut call: Call,
    request: AuthUserAddRequest,
) -> Result<AuthUserAddResponse, Status> {
    let AuthUserAddRequest { name, password, hashed_password, options } = request;
    let is_new = read_access_as_root(&mut call).await?.roles_of(&name).is_none();
    require(!name.is_empty(), AccessError::NoUser)?;
    require(is_new, AccessError::UserExists)?;
    let password = match options.is_some_and(|options| options.no_password) {
        true => None,
        false => Some(resolve_password(&call.api, &name, password, &hashed_password).await?),
    };
    Ok(AuthUserAddResponse { header: change(call, AccessChange::AddUser { name, password }).await? })
}

pub(crate) async fn change_password(
    mut call: Call,
    request: AuthUserChangePasswordRequest,
) -> Result<AuthUserChangePasswordResponse, Status> {
    let AuthUserChangePasswordRequest { name, password, hashed_password } = request;
    roles_of(&*read_access_as_root(&mut call).await?, &name)?;
    let password = resolve_password(&call.api, &name, password, &hashed_password).await?;
    Ok(AuthUserChangePasswordResponse {
        header: change(call, AccessChange::SetPassword { name, password }).await?,
    })
}

/// A plaintext password takes precedence over a hashed one. If neither is given, the user gets a random password and
/// cannot log in. The exception is `root`, which must not be locked out: its password stays empty, so the service
/// rejects the change.
async fn resolve_password(api: &Api, user: &str, plain: String, hashed: &str) -> Result<Secret, Status> {
    match (plain.is_empty(), hashed.is_empty()) {
        (true, false) => api.service.hashed_password(hashed).await.map_err(errors::invalid),
        (true, true) if user != ROOT => Ok(Secret(format!("{:x}", rand::random::<u128>()))),
        _ => Ok(Secret(plain)),
    }
}

pub(crate) async fn user(mut call: Call, request: AuthUserGetRequest) -> Result<AuthUserGetResponse, Status> {
    let (header, list) = list(&mut call).await?;
    let Some((_, roles)) = list.users.into_iter().find(|(name, _)| *name == request.name) else {
        call.api.check_operator().await?;
        return Err(errors::access(AccessError::UserUnknown));
    };
    Ok(AuthUserGetResponse { header, roles })
}

pub(crate) async fn users(mut call: Call, _: AuthUserListRequest) -> Result<AuthUserListResponse, Status> {
    let (header, list) = list(&mut call).await?;
    call.api.check_operator().await?;
    Ok(AuthUserListResponse { header, users: list.users.into_iter().map(|(name, _)| name).collect() })
}

pub(crate) async fn remove_user(
    mut call: Call,
    AuthUserDeleteRequest { name }: AuthUserDeleteRequest,
) -> Result<AuthUserDeleteResponse, Status> {
    roles_of(&*read_access_as_root(&mut call).await?, &name)?;
    Ok(AuthUserDeleteResponse { header: change(call, AccessChange::RemoveUser { name }).await? })
}

pub(crate) async fn grant_role(
    mut call: Call,
    AuthUserGrantRoleRequest { user, role }: AuthUserGrantRoleRequest,
) -> Result<AuthUserGrantRoleResponse, Status> {
    let access = read_access_as_root(&mut call).await?;
    let is_noop = roles_of(&access, &user)?.contains(&role);
    if role != ROOT {
        permissions_of(&access, &role)?;
    }
    Ok(AuthUserGrantRoleResponse {
        header: change_unless(is_noop, call, AccessChange::GrantRole { user, role }).await?,
    })
}

pub(crate) async fn revoke_role(
    mut call: Call,
    AuthUserRevokeRoleRequest { name: user, role }: AuthUserRevokeRoleRequest,
) -> Result<AuthUserRevokeRoleResponse, Status> {
    require(
        roles_of(&*read_access_as_root(&mut call).await?, &user)?.contains(&role),
        AccessError::RoleNotGranted,
    )?;
    Ok(AuthUserRevokeRoleResponse { header: change(call, AccessChange::RevokeRole { user, role }).await? })
}

pub(crate) async fn add_role(
    mut call: Call,
    request: AuthRoleAddRequest,
) -> Result<AuthRoleAddResponse, Status> {
    read_access_as_root(&mut call).await?;
    if request.name.is_empty() {
        return Err(errors::invalid("etcdserver: role name is empty"));
    }
    Ok(AuthRoleAddResponse { header: change(call, AccessChange::AddRole { name: request.name }).await? })
}

pub(crate) async fn remove_role(
    mut call: Call,
    AuthRoleDeleteRequest { role: name }: AuthRoleDeleteRequest,
) -> Result<AuthRoleDeleteResponse, Status> {
    let access = read_access_as_root(&mut call).await?;
    if name != ROOT {
        permissions_of(&access, &name)?;
    }
    Ok(AuthRoleDeleteResponse { header: change(call, AccessChange::RemoveRole { name }).await? })
}

pub(crate) async fn roles(mut call: Call, _: AuthRoleListRequest) -> Result<AuthRoleListResponse, Status> {
    let (header, list) = list(&mut call).await?;
    call.api.check_operator().await?;
    Ok(AuthRoleListResponse { header, roles: list.roles.into_iter().map(|(name, _)| name).collect() })
}

pub(crate) async fn role(mut call: Call, request: AuthRoleGetRequest) -> Result<AuthRoleGetResponse, Status> {
    let (header, list) = list(&mut call).await?;
    if request.role == ROOT {
        call.api.check_operator().await?;
        let everything = Permission { read: true, write: true, ..Permission::default() };
        return Ok(AuthRoleGetResponse { header, perm: vec![etcd_permission(everything)] });
    }
    let Some((_, permissions)) = list.roles.into_iter().find(|(name, _)| *name == request.role) else {
        call.api.check_operator().await?;
        return Err(errors::access(AccessError::RoleUnknown));
    };
    Ok(AuthRoleGetResponse { header, perm: permissions.into_iter().map(etcd_permission).collect() })
}

pub(crate) async fn grant_permission(
    mut call: Call,
    request: AuthRoleGrantPermissionRequest,
) -> Result<AuthRoleGrantPermissionResponse, Status> {
    let access = read_access_as_root(&mut call).await?;
    let permission = request.perm.ok_or_else(|| errors::invalid("etcdserver: permission not given"))?;
    let (start, end) = range(&permission.key, &permission.range_end);
    let has_keys = !permission.key.is_empty() && (end.is_empty() || permission.key < end);
    let kind = authpb::permission::Type::try_from(permission.perm_type).ok().filter(|_| has_keys);
    let kind = kind.ok_or_else(errors::invalid_management)?;
    permissions_of(&access, &request.name)?;
    let (read, write) = (kind != authpb::permission::Type::Write, kind != authpb::permission::Type::Read);
    let grant =
        AccessChange::Permit { role: request.name, permission: Permission { start, end, read, write } };
    Ok(AuthRoleGrantPermissionResponse { header: change(call, grant).await? })
}

pub(crate) async fn revoke_permission(
    mut call: Call,
    request: AuthRoleRevokePermissionRequest,
) -> Result<AuthRoleRevokePermissionResponse, Status> {
    permissions_of(&*read_access_as_root(&mut call).await?, &request.role)?;
    require(!request.key.is_empty() || !request.range_end.is_empty(), AccessError::PermissionUnknown)?;
    let (start, end) = range(&request.key, &request.range_end);
    let revocation = AccessChange::Forbid { role: request.role, start, end };
    Ok(AuthRoleRevokePermissionResponse { header: change(call, revocation).await? })
}

/// Converts the key range of an etcd permission to a start and an exclusive end. In etcd, an empty
/// end means that the range is one key. A single zero byte as the start or the end means that the
/// range is unbounded on that side.
fn range(key: &[u8], end: &[u8]) -> (Vec<u8>, Vec<u8>) {
    match end {
        [] => (key.to_vec(), [key, &[0]].concat()),
        _ => (if key == [0] { Vec::new() } else { key.to_vec() }, kv::range_end_bound(end).to_vec()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_permission_ranges_round_trip() {
        for (key, end) in [(&b"a"[..], &b""[..]), (b"a", b"b"), (b"a", b"\0"), (b"\0", b"\0")] {
            let (start, bound) = range(key, end);
            let converted = etcd_permission(Permission { start, end: bound, read: true, write: false });
            assert_eq!((&converted.key[..], &converted.range_end[..]), (key, end));
        }
    }
}
