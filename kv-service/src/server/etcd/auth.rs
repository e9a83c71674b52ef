//! Calls for users, roles and tokens.

use std::sync::Arc;

use kv_client::command::{AccessChange, AccessList, Permission, ROOT, Secret};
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

use crate::limits::FAILED_STEP_BACKOFF;
use crate::server::rpc::call::{Call, unexpected};
use crate::server::rpc::status::{Code, Status};
use crate::server::rpc::{Api, errors};

pub(crate) async fn authenticate(
    mut call: Call,
    request: AuthenticateRequest,
) -> Result<AuthenticateResponse, Status> {
    let service = Arc::clone(&call.api.service);
    // A failed login ends the watches of etcd's Go client permanently, so the call waits for the first leader.
    let access = loop {
        match service.sure_access().await {
            Ok(access) => break access,
            Err(_) if Instant::now() + FAILED_STEP_BACKOFF < call.deadline => {
                sleep(FAILED_STEP_BACKOFF).await
            }
            Err(refusal) => return Err(errors::refused(&refusal)),
        }
    };
    if !access.is_enabled() {
        return Err(Status::new(Code::FailedPrecondition, "etcdserver: authentication is not enabled"));
    }
    let credentials = Credentials::Password { user: request.name, password: Secret(request.password) };
    let user = service
        .log_in(&credentials, call.api.client.source)
        .await
        .map_err(|refusal| errors::refused(&refusal))?;
    let Secret(token) = call.api.policy.tokens.issue(&service.access(), user).ok_or_else(unexpected)?;
    Ok(AuthenticateResponse { header: Some(call.header().await?), token })
}

pub(crate) async fn status(mut call: Call, _: AuthStatusRequest) -> Result<AuthStatusResponse, Status> {
    let (header, list) = list(&mut call).await?;
    // etcd counts the revisions of users and roles from 1, and the store counts them from 0.
    Ok(AuthStatusResponse { header, enabled: list.enabled, auth_revision: list.revision + 1 })
}

async fn list(call: &mut Call) -> Result<(Option<ResponseHeader>, AccessList), Status> {
    let served = call.ask(Body::Access).await?;
    Ok((Some(served.header), decode_head(&served.data).map_err(|_undecodable| unexpected())?))
}

async fn change(mut call: Call, change: AccessChange) -> Result<Option<ResponseHeader>, Status> {
    Ok(Some(call.ask(Body::ChangeAccess(change)).await?.header))
}

pub(crate) async fn enable(call: Call, _: AuthEnableRequest) -> Result<AuthEnableResponse, Status> {
    Ok(AuthEnableResponse { header: change(call, AccessChange::Enable).await? })
}

pub(crate) async fn disable(call: Call, _: AuthDisableRequest) -> Result<AuthDisableResponse, Status> {
    Ok(AuthDisableResponse { header: change(call, AccessChange::Disable).await? })
}

pub(crate) async fn add_user(call: Call, request: AuthUserAddRequest) -> Result<AuthUserAddResponse, Status> {
    let has_password = !request.options.is_some_and(|options| options.no_password);
    let password = match has_password {
        true => Some(password_of(&call.api, request.password, &request.hashed_password).await?),
        false => None,
    };
    let added = AccessChange::AddUser { name: user_name(request.name)?, password };
    Ok(AuthUserAddResponse { header: change(call, added).await? })
}

pub(crate) async fn change_password(
    call: Call,
    request: AuthUserChangePasswordRequest,
) -> Result<AuthUserChangePasswordResponse, Status> {
    let password = password_of(&call.api, request.password, &request.hashed_password).await?;
    let changed = AccessChange::SetPassword { name: request.name, password };
    Ok(AuthUserChangePasswordResponse { header: change(call, changed).await? })
}

async fn password_of(api: &Api, password: String, hashed: &str) -> Result<Secret, Status> {
    api.service.password_of(password, hashed).await.map_err(errors::invalid)
}

fn user_name(name: String) -> Result<String, Status> {
    if name.is_empty() { Err(errors::no_user()) } else { Ok(name) }
}

pub(crate) async fn user(mut call: Call, request: AuthUserGetRequest) -> Result<AuthUserGetResponse, Status> {
    let (header, list) = list(&mut call).await?;
    let found = list.users.into_iter().find(|(name, _)| *name == request.name);
    let (_, roles) = found.ok_or_else(|| errors::failed("etcdserver: user name not found"))?;
    Ok(AuthUserGetResponse { header, roles })
}

pub(crate) async fn users(mut call: Call, _: AuthUserListRequest) -> Result<AuthUserListResponse, Status> {
    let (header, list) = list(&mut call).await?;
    Ok(AuthUserListResponse { header, users: list.users.into_iter().map(|(name, _)| name).collect() })
}

pub(crate) async fn remove_user(
    call: Call,
    request: AuthUserDeleteRequest,
) -> Result<AuthUserDeleteResponse, Status> {
    Ok(AuthUserDeleteResponse {
        header: change(call, AccessChange::RemoveUser { name: request.name }).await?,
    })
}

pub(crate) async fn grant_role(
    call: Call,
    request: AuthUserGrantRoleRequest,
) -> Result<AuthUserGrantRoleResponse, Status> {
    let granted = AccessChange::GrantRole { user: request.user, role: request.role };
    Ok(AuthUserGrantRoleResponse { header: change(call, granted).await? })
}

pub(crate) async fn revoke_role(
    call: Call,
    request: AuthUserRevokeRoleRequest,
) -> Result<AuthUserRevokeRoleResponse, Status> {
    let revoked = AccessChange::RevokeRole { user: request.name, role: request.role };
    Ok(AuthUserRevokeRoleResponse { header: change(call, revoked).await? })
}

pub(crate) async fn add_role(call: Call, request: AuthRoleAddRequest) -> Result<AuthRoleAddResponse, Status> {
    if request.name.is_empty() {
        return Err(errors::invalid("etcdserver: role name is empty"));
    }
    Ok(AuthRoleAddResponse { header: change(call, AccessChange::AddRole { name: request.name }).await? })
}

pub(crate) async fn remove_role(
    call: Call,
    request: AuthRoleDeleteRequest,
) -> Result<AuthRoleDeleteResponse, Status> {
    Ok(AuthRoleDeleteResponse {
        header: change(call, AccessChange::RemoveRole { name: request.role }).await?,
    })
}

pub(crate) async fn roles(mut call: Call, _: AuthRoleListRequest) -> Result<AuthRoleListResponse, Status> {
    let (header, list) = list(&mut call).await?;
    Ok(AuthRoleListResponse { header, roles: list.roles.into_iter().map(|(name, _)| name).collect() })
}

pub(crate) async fn role(mut call: Call, request: AuthRoleGetRequest) -> Result<AuthRoleGetResponse, Status> {
    let (header, list) = list(&mut call).await?;
    let permissions = match list.roles.into_iter().find(|(name, _)| *name == request.role) {
        _ if request.role == ROOT => vec![Permission { read: true, write: true, ..Permission::default() }],
        Some((_, permissions)) => permissions,
        None => return Err(errors::failed("etcdserver: role name not found")),
    };
    Ok(AuthRoleGetResponse { header, perm: permissions.into_iter().map(theirs).collect() })
}

pub(crate) async fn permit(
    call: Call,
    request: AuthRoleGrantPermissionRequest,
) -> Result<AuthRoleGrantPermissionResponse, Status> {
    let theirs = request.perm.ok_or_else(|| errors::invalid("etcdserver: permission not given"))?;
    let (start, end) = range(&theirs.key, &theirs.range_end);
    let kind = theirs.perm_type();
    let (read, write) = (kind != authpb::permission::Type::Write, kind != authpb::permission::Type::Read);
    let permitted =
        AccessChange::Permit { role: request.name, permission: Permission { start, end, read, write } };
    Ok(AuthRoleGrantPermissionResponse { header: change(call, permitted).await? })
}

pub(crate) async fn forbid(
    call: Call,
    request: AuthRoleRevokePermissionRequest,
) -> Result<AuthRoleRevokePermissionResponse, Status> {
    let (start, end) = range(&request.key, &request.range_end);
    let forbidden = AccessChange::Forbid { role: request.role, start, end };
    Ok(AuthRoleRevokePermissionResponse { header: change(call, forbidden).await? })
}

/// Converts the key range of an etcd permission to a start and an exclusive end. In etcd, an empty
/// end means that the range is one key. A single zero byte as the start or the end means that the
/// range is unbounded on that side.
fn range(key: &[u8], end: &[u8]) -> (Vec<u8>, Vec<u8>) {
    match end {
        [] => (key.to_vec(), [key, &[0]].concat()),
        _ => (if key == [0] { Vec::new() } else { key.to_vec() }, kv::bound(end).to_vec()),
    }
}

/// Converts a permission of the store to one of etcd. For the key range, this is the inverse of [`range`].
fn theirs(permission: Permission) -> authpb::Permission {
    let Permission { start, end, read, write } = permission;
    let kind = match (read, write) {
        (true, true) => authpb::permission::Type::Readwrite,
        (false, true) => authpb::permission::Type::Write,
        _ => authpb::permission::Type::Read,
    };
    let is_one_key = end.strip_suffix(&[0]).is_some_and(|key| key == start);
    let bound = |key: Vec<u8>| if key.is_empty() { vec![0] } else { key };
    authpb::Permission {
        perm_type: kind.into(),
        key: bound(start).into(),
        range_end: if is_one_key { Vec::new() } else { bound(end) }.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_are_shown_as_clients_of_etcd_have_granted_them() {
        for (key, end) in [(&b"a"[..], &b""[..]), (b"a", b"b"), (b"a", b"\0"), (b"\0", b"\0")] {
            let (start, bound) = range(key, end);
            let shown = theirs(Permission { start, end: bound, read: true, write: false });
            assert_eq!((&shown.key[..], &shown.range_end[..]), (key, end));
        }
    }
}
