//! Upgrades a request for the JSON gateway to a WebSocket. `[RFC 6455]`
//!
//! A WebSocket carries one call, which is routed like a `POST` to the same path. The call therefore has the gateway's
//! authentication and limits. It runs in the task of its connection, which stays counted and can be evicted.

mod socket;

use std::sync::Arc;

use hyper::header::{
    AUTHORIZATION, COOKIE, HeaderMap, HeaderName, HeaderValue, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION,
};
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;

use super::calls::Endpoint;
use crate::server::error::ConnectionError;
use crate::server::rpc::body::Incoming;
use crate::server::rpc::responses::{Outgoing, text};
use crate::server::rpc::{Api, login};
use socket::Socket;

/// The subprotocol that announces a token. A browser can set no other header than `Sec-WebSocket-Protocol`.
const BEARER: &str = "Bearer";

/// An accepted upgrade. The extensions of the response carry it to the connection.
#[derive(Clone)]
pub(super) struct Upgrade {
    api: Arc<Api>,
    endpoint: &'static Endpoint,
    request: Request<()>,
    connection: OnUpgrade,
}

/// Answers the handshake. As in etcd, the token is checked afterwards, because browsers hide why a handshake failed.
pub(super) fn accept(
    api: Arc<Api>,
    endpoint: &'static Endpoint,
    request: Request<Incoming>,
) -> Response<Outgoing> {
    let mut request = request.map(drop);
    let connection = hyper::upgrade::on(&mut request);
    let Ok(mut response) = create_response_with_body(&request, || Outgoing::Text("".into())) else {
        let reason = "the request is not a valid handshake for WebSocket version 13\n";
        let mut response = text(StatusCode::BAD_REQUEST, reason);
        // `[RFC 6455 §4.4]`
        response.headers_mut().insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
        return response;
    };
    if announces_token(request.headers()) {
        response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
    }
    if login::token(request.headers()).is_none()
        && let Some(token) = browser_token(request.headers())
    {
        request.headers_mut().insert(AUTHORIZATION, token);
    }
    *request.method_mut() = Method::POST;
    response.extensions_mut().insert(Box::new(Upgrade { api, endpoint, request, connection }));
    response
}

fn announces_token(headers: &HeaderMap) -> bool {
    list(headers, &SEC_WEBSOCKET_PROTOCOL, ',').next() == Some(BEARER)
}

/// Finds the token among the subprotocols or in the cookie `token`. An announced token comes first, because the cookie may
/// belong to another site on the same host. etcd 3.4.9 clients omit [`BEARER`].
fn browser_token(headers: &HeaderMap) -> Option<HeaderValue> {
    let cookie = list(headers, &COOKIE, ';').find_map(|cookie| cookie.strip_prefix("token="));
    let protocol = list(headers, &SEC_WEBSOCKET_PROTOCOL, ',').find(|protocol| *protocol != BEARER);
    let token = if announces_token(headers) { protocol.or(cookie) } else { cookie.or(protocol) };
    token?.parse().ok()
}

/// The items of a header that holds a list.
fn list<'a>(headers: &'a HeaderMap, name: &HeaderName, separator: char) -> impl Iterator<Item = &'a str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(move |value| value.split(separator)).map(str::trim)
}

impl Upgrade {
    /// Serves the call, and closes the socket. Must be called after the response to the handshake was sent.
    pub(super) async fn serve<F: Future<Output = Response<Outgoing>>>(
        self,
        handler: impl FnOnce(Request<Incoming>) -> F,
    ) -> Result<(), ConnectionError> {
        let mut socket = Socket::new(self.connection.await?, self.api, self.endpoint).await;
        let (requests, body) = mpsc::channel(1);
        let call = handler(self.request.map(|()| Incoming::WebSocket(body)));
        let result = socket.relay(requests, call).await;
        socket.close(result).await;
        Ok(())
    }
}
