//! Identifies the user of an HTTP request.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue, ORIGIN, WWW_AUTHENTICATE};
use hyper::{Method, Request, Response, StatusCode};
use kv_client::command::{AccessError, Keys, Secret, UserId};
use kv_client::protocol::{Credentials, Refusal};

use super::body::Incoming;
use super::framing::is_websocket;
use super::policy::Claim;
use super::responses::{Outgoing, text};
use super::status::{Code, Status};
use super::{Api, Scope, errors};
use crate::service::Use;
use crate::store::Access;
use crate::store::token::user_of;

/// The headers that can contain a token. gRPC clients use the first, and JSON clients the others.
static TOKEN_HEADERS: [HeaderName; 4] = [
    HeaderName::from_static("token"),
    AUTHORIZATION,
    HeaderName::from_static("grpc-metadata-token"),
    HeaderName::from_static("grpc-metadata-authorization"),
];

/// Calls that etcd allows even for a *guest*, a client whose certificate matches no user. `etcdctl endpoint health` needs
/// them. Invariant (guests only read): their handlers call [`Api::check_operator`] before any change.
const GUEST_CALLS: [&str; 2] = ["/etcdserverpb.Cluster/MemberList", "/etcdserverpb.Maintenance/Alarm"];

/// A guest may also renew leases that have no keys, as in etcd. `etcd grpc-proxy` renews its clients' leases as a guest.
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// The header prefix for HTTP Basic authentication, which browsers and Prometheus use.
const BASIC: &str = "Basic ";

/// Refuses requests from web pages, except for GET and HEAD. Otherwise, any website could change the store through the
/// browser of an operator (cross-site request forgery). GET is allowed because the `/ui` page needs it. GET is also safe,
/// because browsers do not let other websites read the responses. A WebSocket has no such protection, and can write.
pub(crate) fn check_origin(request: &Request<Incoming>) -> Result<(), Status> {
    let only_reads = matches!(*request.method(), Method::GET | Method::HEAD) && !is_websocket(request);
    if only_reads || !request.headers().contains_key(ORIGIN) {
        return Ok(());
    }
    Err(Status::new(Code::PermissionDenied, "the node rejects requests from web pages in browsers"))
}

/// The error for a client that did not present the required certificate.
pub(crate) fn no_certificate() -> Status {
    Status::new(Code::Unauthenticated, "the client needs a certificate signed by the cluster's CA")
}

pub(crate) fn token(headers: &HeaderMap) -> Option<&HeaderValue> {
    TOKEN_HEADERS.iter().find_map(|name| headers.get(name))
}

fn token_text(token: &HeaderValue) -> &str {
    let token = token.to_str().unwrap_or_default();
    token.strip_prefix("Bearer ").unwrap_or(token)
}

impl Api {
    /// Whether the request's token has a valid signature, even if it has expired.
    pub(crate) fn can_verify_token(&self, headers: &HeaderMap) -> bool {
        token(headers).is_some_and(|token| user_of(&self.service.access(), token_text(token)).is_some())
    }

    /// What the client certificate says, for requests without a token.
    pub(crate) fn certificate(&self) -> Option<Claim<'_>> {
        self.policy.certificate(&self.connection)
    }

    pub(crate) fn certificate_user(&self, access: &Access) -> Option<UserId> {
        let Claim { name, login_id } = self.certificate()?;
        access.certificate_user(name, login_id)
    }

    /// Like [`certificate_user`](Self::certificate_user), but also knows a certificate that was issued a moment ago.
    ///
    /// # Errors
    /// The node cannot tell now.
    pub(crate) async fn confirmed_certificate_user(&self) -> Result<Option<UserId>, Refusal> {
        match self.certificate() {
            Some(Claim { name, login_id: Some(id) }) => self.service.log_in_by_certificate(name, id).await,
            _ => Ok(self.certificate_user(&self.service.access())),
        }
    }

    /// Returns a copy of this `Api` for a page that needs no login.
    pub(crate) fn for_monitoring(&self) -> Arc<Self> {
        Arc::new(Self { scope: Scope::Monitoring, ..self.clone() })
    }

    /// Authenticates a call by its token, or else by its client certificate, and returns the `Api` for that user.
    ///
    /// # Errors
    /// Fails if the call requires a login, but has neither a valid token nor a certificate that permits the call.
    pub(crate) fn authenticate(
        self: Arc<Self>,
        needs_login: bool,
        grpc_path: Option<&str>,
        headers: &HeaderMap,
    ) -> Result<Arc<Self>, Status> {
        let access = self.service.access();
        if !access.is_enabled() {
            return Ok(self);
        }
        if !needs_login {
            return Ok(Arc::new(Self { partial_request_use: Use::Anonymous, ..Self::clone(&self) }));
        }
        let Some(token) = token(headers) else {
            return self.authenticate_certificate(&access, grpc_path);
        };
        let (user, in_use) =
            self.policy.tokens.accept(&access, token_text(token)).ok_or_else(errors::invalid_token)?;
        Ok(Arc::new(Self { user, secret: access.secret().copied(), _token: in_use, ..Self::clone(&self) }))
    }

    /// As in etcd, a certificate from elsewhere counts only for gRPC.
    fn authenticate_certificate(
        &self,
        access: &Access,
        grpc_path: Option<&str>,
    ) -> Result<Arc<Self>, Status> {
        if self.certificate().is_some_and(|claim| claim.login_id.is_some()) {
            let user = self.certificate_user(access).ok_or_else(errors::revoked_certificate)?;
            return Ok(self.for_user(user));
        }
        let has_certificate = self.policy.config.has_certificate_users && self.connection.has_certificate();
        let path = grpc_path.filter(|_| has_certificate).ok_or_else(errors::no_user)?;
        match self.certificate_user(access) {
            Some(user) => Ok(self.for_user(user)),
            // The node may not have its users yet, and clients treat a denial as final.
            None if access.awaits_secret() => Err(errors::login_ended()),
            None if GUEST_CALLS.contains(&path) => {
                Ok(Arc::new(Self { user: UserId::CLUSTER, is_guest: true, ..self.clone() }))
            }
            None if path == KEEP_ALIVE => Ok(Arc::new(Self { is_guest: true, ..self.clone() })),
            None => {
                self.client.log_denial(UserId::NONE, "certificate without a user", None);
                Err(errors::access(AccessError::Denied))
            }
        }
    }

    /// Like [`authenticate`](Self::authenticate), for a plain HTTP request with Basic authentication.
    pub(crate) async fn authenticate_basic(
        self: Arc<Self>,
        headers: &HeaderMap,
    ) -> Result<Arc<Self>, Response<Outgoing>> {
        if self.scope == Scope::Monitoring {
            return Ok(self);
        }
        let access =
            self.service.confirmed_access().await.unwrap_or_else(|_unconfirmed| self.service.access());
        if !access.is_enabled() {
            return Ok(self);
        }
        if let Some(login) = headers.get(AUTHORIZATION).and_then(decode_basic_auth) {
            for credentials in readings(&login, &access) {
                match self.service.log_in(&credentials, self.client.source).await {
                    Ok(user) => return Ok(self.for_user(user)),
                    Err(Refusal::Access(_)) => {}
                    Err(_busy_or_no_leader) => {
                        let reason = "the node cannot check the password now: retry\n";
                        return Err(text(StatusCode::SERVICE_UNAVAILABLE, reason));
                    }
                }
            }
        } else if let Ok(Some(user)) = self.confirmed_certificate_user().await {
            return Ok(self.for_user(user));
        }
        let mut response = text(
            StatusCode::UNAUTHORIZED,
            "the cluster requires authentication with a user name and password\n",
        );
        let scheme = HeaderValue::from_static("Basic realm=\"kvd\", charset=\"UTF-8\"");
        response.headers_mut().insert(WWW_AUTHENTICATE, scheme);
        Err(response)
    }

    /// Checks that the user has all permissions, according to this node's local state. Fails if the node cannot tell
    /// whether authentication is enabled.
    pub(crate) async fn check_operator(&self) -> Result<(), Status> {
        if self.is_guest {
            self.client.log_denial(UserId::NONE, "administration", None);
            return Err(errors::access(AccessError::Denied));
        }
        let access = self.service.confirmed_access().await.map_err(|refusal| errors::refused(&refusal))?;
        self.require_root(&access)
    }

    /// For a call that the service has not executed, and so has not logged.
    pub(crate) fn log_if_denied(&self, status: &Status, kind: &str, keys: Option<Keys<'_>>) {
        if status.code == Code::PermissionDenied {
            self.client.log_denial(self.user, kind, keys);
        }
    }

    pub(crate) fn require_root(&self, access: &Access) -> Result<(), Status> {
        let rights = access.rights(self.user).map_err(errors::access)?;
        rights.everything().map_err(|denied| {
            self.client.log_denial(self.user, "administration", None);
            errors::access(denied)
        })
    }

    /// Returns a copy of this `Api` for another user.
    pub(crate) fn for_user(&self, user: UserId) -> Arc<Self> {
        Arc::new(Self { user, secret: self.service.access().secret().copied(), ..self.clone() })
    }

    /// Whether this call's client certificate was ignored because the node did not yet know that authentication is
    /// enabled. The call must then fail with a retryable error, since clients treat a denial as final.
    fn was_certificate_ignored(&self) -> bool {
        self.user == UserId::NONE
            && !self.is_guest
            && self.partial_request_use != Use::Anonymous
            && self.certificate().is_some()
    }

    /// Converts a refusal to the etcd error for this call.
    pub(crate) fn refused(&self, refusal: &Refusal) -> Status {
        match refusal {
            Refusal::Access(AccessError::NoUser) if self.was_certificate_ignored() => errors::login_ended(),
            Refusal::Access(AccessError::NoUser) if self.is_guest => errors::access(AccessError::Denied),
            _ => errors::refused(refusal),
        }
    }

    /// Whether this call's login is no longer valid, because all clients were logged out or the user was deleted.
    pub(crate) fn is_logged_out(&self, access: &Access) -> bool {
        if self.was_certificate_ignored() {
            return access.is_enabled();
        }
        let has_login = self.user != UserId::NONE && !self.is_guest && access.is_enabled();
        has_login && (access.secret() != self.secret.as_ref() || access.rights(self.user).is_err())
    }

    /// Runs a long-lived call. Returns `None` if the user is logged out before it completes.
    pub(crate) async fn while_logged_in<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.service.parts().shared.access.wait_until(|access| self.is_logged_out(access)) => None,
            result = call => Some(result),
        }
    }
}

/// Decodes Basic credentials: `user:password` in Base64.
fn decode_basic_auth(value: &HeaderValue) -> Option<String> {
    let encoded = value.to_str().ok()?.strip_prefix(BASIC)?;
    String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok().filter(|login| login.contains(':'))
}

/// Both a name and a password may contain colons, so `user:password` is split after each name that exists. Without one,
/// it is split at the first colon, because this node may not have applied the user yet.
fn readings(login: &str, access: &Access) -> Vec<Credentials> {
    let splits = login.rmatch_indices(':').map(|(at, _)| (&login[..at], &login[at + 1..]));
    let mut splits = Vec::from_iter(splits.filter(|(user, _)| access.find(user).is_some()));
    if splits.is_empty() {
        splits.extend(login.split_once(':'));
    }
    let credentials = |(user, password): (&str, &str)| Credentials::Password {
        user: user.to_owned(),
        password: Secret(password.to_owned()),
    };
    splits.into_iter().map(credentials).collect()
}
