//! Calls for users and roles, and the logins of HTTP clients.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue, ORIGIN, WWW_AUTHENTICATE};
use hyper::{Method, Request, Response, StatusCode};
use kv_client::command::{AccessChange, AccessList, Permission, ROOT, Secret, UserId};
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
use kv_client::protocol::{Body, Credentials, Refusal, decode_head};

use super::answers::Outgoing;
use super::call::{Call, unexpected};
use super::routes::text;
use super::status::{Code, Status};
use super::{Api, errors, kv};
use crate::service;
use crate::store::Rights;

/// The header with the token of a gRPC client. JSON clients send the token in `authorization`.
const TOKEN: &str = "token";

/// The prefix of HTTP Basic authentication, with which browsers and Prometheus send name and password.
const BASIC: &str = "Basic ";

/// The calls with which a client logs in.
const LOGINS: [&str; 3] =
    ["/etcdserverpb.Auth/Authenticate", "/v3/auth/authenticate", "/v3beta/auth/authenticate"];

/// Refuses requests from web pages, except for GET. Otherwise, any website could change the store
/// through the browser of an operator (cross-site request forgery). GET is allowed because the page
/// `/ui` needs it. GET is also safe, because browsers do not let other websites read the answers.
pub(super) fn check_origin(request: &Request<Incoming>) -> Result<(), Status> {
    match request.method() != Method::GET && request.headers().contains_key(ORIGIN) {
        true => Err(Status::new(Code::PermissionDenied, "the node refuses calls from pages in browsers")),
        false => Ok(()),
    }
}

/// The error for all calls of a client without the required certificate.
pub(super) fn no_certificate() -> Status {
    Status::new(Code::Unauthenticated, "the client needs a certificate of the cluster's authority")
}

fn token(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(TOKEN).or_else(|| headers.get(AUTHORIZATION))
}

impl Api {
    /// Whether a request contains a token that this node cannot check yet, because the node has just started.
    pub(super) fn is_early(&self, headers: &HeaderMap) -> bool {
        !self.service.knows_access() && token(headers).is_some()
    }

    /// Returns the `Api` for the user whose token is in the headers of a call.
    ///
    /// # Errors
    /// The client must log in first.
    pub(super) fn identified(self: Arc<Self>, path: &str, headers: &HeaderMap) -> Result<Arc<Self>, Status> {
        let access = self.service.access();
        if !access.is_enabled() {
            return Ok(self);
        }
        if LOGINS.contains(&path) {
            return Ok(Arc::new(Self { budget: self.budget.before_login(), ..Self::clone(&self) }));
        }
        let token = token(headers).ok_or_else(errors::no_user)?.to_str().unwrap_or_default();
        let user = service::user_of(&access, token).ok_or_else(errors::logged_out)?;
        Ok(self.for_user(user))
    }

    /// Like [`identified`](Self::identified), for a plain HTTP request with a name and a password.
    pub(super) async fn signed_in(
        self: Arc<Self>,
        headers: &HeaderMap,
    ) -> Result<Arc<Self>, Response<Outgoing>> {
        let access = self.service.sure_access().await;
        if !access.unwrap_or_else(|_unsure| self.service.access()).is_enabled() {
            return Ok(self);
        }
        if let Some(credentials) = headers.get(AUTHORIZATION).and_then(basic) {
            match self.service.log_in(&credentials).await {
                Ok(user) => return Ok(self.for_user(user)),
                Err(Refusal::Access(_)) => {}
                Err(_busy_or_no_leader) => {
                    let reason = "the node cannot check the password now: retry\n";
                    return Err(text(StatusCode::SERVICE_UNAVAILABLE, reason));
                }
            }
        }
        let mut response = text(StatusCode::UNAUTHORIZED, "the cluster requires a user and a password\n");
        let scheme = HeaderValue::from_static("Basic realm=\"kvd\", charset=\"UTF-8\"");
        response.headers_mut().insert(WWW_AUTHENTICATE, scheme);
        Err(response)
    }

    /// Checks that the user has all permissions, according to the entries that this node has applied. Fails if
    /// the node cannot tell whether access control is enabled.
    pub(super) async fn check_operator(&self) -> Result<(), Status> {
        let access = self.service.sure_access().await.map_err(|refusal| errors::refused(&refusal))?;
        access.rights(self.user).and_then(Rights::everything).map_err(errors::access)
    }

    /// Returns a copy of this `Api` for another user.
    pub(super) fn for_user(&self, user: UserId) -> Arc<Self> {
        Arc::new(Self { user, ..self.clone() })
    }
}

/// Decodes a name and a password, which are separated by a colon and encoded as Base64.
fn basic(value: &HeaderValue) -> Option<Credentials> {
    let encoded = value.to_str().ok()?.strip_prefix(BASIC)?;
    let decoded = String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?;
    let (user, password) = decoded.split_once(':')?;
    Some(Credentials::Password { user: user.to_owned(), password: Secret(password.to_owned()) })
}

pub(super) async fn authenticate(
    mut call: Call,
    request: AuthenticateRequest,
) -> Result<AuthenticateResponse, Status> {
    let service = Arc::clone(&call.api.service);
    let access = service.sure_access().await.map_err(|refusal| errors::refused(&refusal))?;
    if !access.is_enabled() {
        return Err(Status::new(Code::FailedPrecondition, "etcdserver: authentication is not enabled"));
    }
    let credentials = Credentials::Password { user: request.name, password: Secret(request.password) };
    let user = service.log_in(&credentials).await.map_err(|refusal| errors::refused(&refusal))?;
    let Secret(token) = service::token(&service.access(), user).ok_or_else(unexpected)?;
    Ok(AuthenticateResponse { header: Some(call.header().await?), token })
}

pub(super) async fn status(mut call: Call, _: AuthStatusRequest) -> Result<AuthStatusResponse, Status> {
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

pub(super) async fn enable(call: Call, _: AuthEnableRequest) -> Result<AuthEnableResponse, Status> {
    Ok(AuthEnableResponse { header: change(call, AccessChange::Enable).await? })
}

pub(super) async fn disable(call: Call, _: AuthDisableRequest) -> Result<AuthDisableResponse, Status> {
    Ok(AuthDisableResponse { header: change(call, AccessChange::Disable).await? })
}

pub(super) async fn add_user(call: Call, request: AuthUserAddRequest) -> Result<AuthUserAddResponse, Status> {
    let has_password = !request.options.is_some_and(|options| options.no_password);
    let password = has_password.then(|| plain(request.password, &request.hashed_password)).transpose()?;
    let added = AccessChange::AddUser { name: user_name(request.name)?, password };
    Ok(AuthUserAddResponse { header: change(call, added).await? })
}

pub(super) async fn change_password(
    call: Call,
    request: AuthUserChangePasswordRequest,
) -> Result<AuthUserChangePasswordResponse, Status> {
    let password = plain(request.password, &request.hashed_password)?;
    let changed = AccessChange::SetPassword { name: request.name, password };
    Ok(AuthUserChangePasswordResponse { header: change(call, changed).await? })
}

/// Returns the password of a request. Refuses a hashed password, because etcd uses a different hash
/// format than `kvd`.
fn plain(password: String, hashed: &str) -> Result<Secret, Status> {
    match hashed {
        "" => Ok(Secret(password)),
        _ => Err(errors::invalid("the node needs the password itself, and not its hash")),
    }
}

fn user_name(name: String) -> Result<String, Status> {
    if name.is_empty() { Err(errors::no_user()) } else { Ok(name) }
}

pub(super) async fn user(mut call: Call, request: AuthUserGetRequest) -> Result<AuthUserGetResponse, Status> {
    let (header, list) = list(&mut call).await?;
    let found = list.users.into_iter().find(|(name, _)| *name == request.name);
    let (_, roles) = found.ok_or_else(|| errors::failed("etcdserver: user name not found"))?;
    Ok(AuthUserGetResponse { header, roles })
}

pub(super) async fn users(mut call: Call, _: AuthUserListRequest) -> Result<AuthUserListResponse, Status> {
    let (header, list) = list(&mut call).await?;
    Ok(AuthUserListResponse { header, users: list.users.into_iter().map(|(name, _)| name).collect() })
}

pub(super) async fn remove_user(
    call: Call,
    request: AuthUserDeleteRequest,
) -> Result<AuthUserDeleteResponse, Status> {
    Ok(AuthUserDeleteResponse {
        header: change(call, AccessChange::RemoveUser { name: request.name }).await?,
    })
}

pub(super) async fn grant_role(
    call: Call,
    request: AuthUserGrantRoleRequest,
) -> Result<AuthUserGrantRoleResponse, Status> {
    let granted = AccessChange::GrantRole { user: request.user, role: request.role };
    Ok(AuthUserGrantRoleResponse { header: change(call, granted).await? })
}

pub(super) async fn revoke_role(
    call: Call,
    request: AuthUserRevokeRoleRequest,
) -> Result<AuthUserRevokeRoleResponse, Status> {
    let revoked = AccessChange::RevokeRole { user: request.name, role: request.role };
    Ok(AuthUserRevokeRoleResponse { header: change(call, revoked).await? })
}

pub(super) async fn add_role(call: Call, request: AuthRoleAddRequest) -> Result<AuthRoleAddResponse, Status> {
    if request.name.is_empty() {
        return Err(errors::invalid("etcdserver: role name is empty"));
    }
    Ok(AuthRoleAddResponse { header: change(call, AccessChange::AddRole { name: request.name }).await? })
}

pub(super) async fn remove_role(
    call: Call,
    request: AuthRoleDeleteRequest,
) -> Result<AuthRoleDeleteResponse, Status> {
    Ok(AuthRoleDeleteResponse {
        header: change(call, AccessChange::RemoveRole { name: request.role }).await?,
    })
}

pub(super) async fn roles(mut call: Call, _: AuthRoleListRequest) -> Result<AuthRoleListResponse, Status> {
    let (header, list) = list(&mut call).await?;
    Ok(AuthRoleListResponse { header, roles: list.roles.into_iter().map(|(name, _)| name).collect() })
}

pub(super) async fn role(mut call: Call, request: AuthRoleGetRequest) -> Result<AuthRoleGetResponse, Status> {
    let (header, list) = list(&mut call).await?;
    let permissions = match list.roles.into_iter().find(|(name, _)| *name == request.role) {
        _ if request.role == ROOT => vec![Permission { read: true, write: true, ..Permission::default() }],
        Some((_, permissions)) => permissions,
        None => return Err(errors::failed("etcdserver: role name not found")),
    };
    Ok(AuthRoleGetResponse { header, perm: permissions.into_iter().map(theirs).collect() })
}

pub(super) async fn permit(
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

pub(super) async fn forbid(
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
