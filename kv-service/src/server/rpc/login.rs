//! Identifies the user of an HTTP request.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue, ORIGIN, WWW_AUTHENTICATE};
use hyper::{Method, Request, Response, StatusCode};
use kv_client::command::{Secret, UserId};
use kv_client::protocol::{Credentials, Refusal};

use super::body::Incoming;
use super::responses::{Outgoing, text};
use super::status::{Code, Status};
use super::{Api, errors};
use crate::service::Use;
use crate::store::Rights;
use crate::store::token::user_of;

/// The header with the token of a gRPC client. JSON clients send the token in `authorization`.
const TOKEN: &str = "token";

/// The prefix of HTTP Basic authentication, with which browsers and Prometheus send name and password.
const BASIC: &str = "Basic ";

/// Refuses requests from web pages, except for GET. Otherwise, any website could change the store
/// through the browser of an operator (cross-site request forgery). GET is allowed because the page
/// `/ui` needs it. GET is also safe, because browsers do not let other websites read the answers.
pub(crate) fn check_origin(request: &Request<Incoming>) -> Result<(), Status> {
    match request.method() != Method::GET && request.headers().contains_key(ORIGIN) {
        true => Err(Status::new(Code::PermissionDenied, "the node refuses calls from pages in browsers")),
        false => Ok(()),
    }
}

/// The error for all calls of a client without the required certificate.
pub(crate) fn no_certificate() -> Status {
    Status::new(Code::Unauthenticated, "the client needs a certificate of the cluster's authority")
}

fn token(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(TOKEN).or_else(|| headers.get(AUTHORIZATION))
}

impl Api {
    /// Whether a request contains a token that this node cannot check yet, because the node has just started.
    pub(crate) fn is_early(&self, headers: &HeaderMap) -> bool {
        !self.service.knows_access() && token(headers).is_some()
    }

    /// Returns the `Api` for the user whose token is in the headers of a call.
    ///
    /// # Errors
    /// The client must log in first.
    pub(crate) fn identified(
        self: Arc<Self>,
        needs_login: bool,
        headers: &HeaderMap,
    ) -> Result<Arc<Self>, Status> {
        let access = self.service.access();
        if !access.is_enabled() {
            return Ok(self);
        }
        if !needs_login {
            return Ok(Arc::new(Self { arriving: Use::Anonymous, ..Self::clone(&self) }));
        }
        let token = token(headers).ok_or_else(errors::no_user)?.to_str().unwrap_or_default();
        let user = user_of(&access, token).ok_or_else(errors::logged_out)?;
        Ok(self.for_user(user))
    }

    /// Like [`identified`](Self::identified), for a plain HTTP request with a name and a password.
    pub(crate) async fn signed_in(
        self: Arc<Self>,
        headers: &HeaderMap,
    ) -> Result<Arc<Self>, Response<Outgoing>> {
        let access = self.service.sure_access().await;
        if !access.unwrap_or_else(|_unsure| self.service.access()).is_enabled() {
            return Ok(self);
        }
        if let Some(credentials) = headers.get(AUTHORIZATION).and_then(basic) {
            match self.service.log_in(&credentials, self.client.source).await {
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
    pub(crate) async fn check_operator(&self) -> Result<(), Status> {
        let access = self.service.sure_access().await.map_err(|refusal| errors::refused(&refusal))?;
        access.rights(self.user).and_then(Rights::everything).map_err(errors::access)
    }

    /// Returns a copy of this `Api` for another user.
    pub(crate) fn for_user(&self, user: UserId) -> Arc<Self> {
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
