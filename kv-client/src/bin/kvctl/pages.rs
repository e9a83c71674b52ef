//! Requests the HTTP pages of a node.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::body::{Body, Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, HOST, WWW_AUTHENTICATE};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use kv_client::command::AccessError;
use kv_client::protocol::{Credentials, Refusal};
use kv_client::{Cause, Connector, Error, NodeError, Problem};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::clients::connector;
use crate::options::Global;

/// The maximum wait for the next bytes of a page. The limit is long, because the node may read all keys before it
/// sends the first bytes.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
#[error("the node refuses to send {subject}: {reason}")]
pub(crate) struct Refused {
    subject: &'static str,
    pub(crate) status: StatusCode,
    reason: String,
}

/// Requests a page from a node. `subject` names its contents in an error.
pub(crate) async fn request(
    connector: &dyn Connector,
    global: &Global,
    endpoint: &str,
    path: &str,
    subject: &'static str,
) -> Result<Response<Incoming>> {
    let stream =
        timeout(global.timeout, connector.connect(endpoint)).await.context("cannot connect in time")??;
    let (mut requests, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The connection's task ends when the response has been read or dropped.
    tokio::spawn(connection);
    let mut request = Request::get(path).header(HOST, endpoint);
    if let Some(Credentials::Password { user, password }) = &global.login.credentials {
        let login = BASE64_STANDARD.encode(format!("{user}:{}", password.0));
        request = request.header(AUTHORIZATION, format!("Basic {login}"));
    }
    let request = request.body(String::new())?;
    let response = timeout(STALL_TIMEOUT, requests.send_request(request)).await;
    let mut response = response.context("the node does not answer")??;
    let needs_login = response.headers().contains_key(WWW_AUTHENTICATE);
    let problem = match response.status() {
        StatusCode::UNAUTHORIZED if needs_login => match global.login.credentials {
            None => Some(AccessError::NoUser),
            Some(_) => Some(AccessError::WrongPassword),
        },
        StatusCode::FORBIDDEN => Some(AccessError::Denied),
        _ => None,
    };
    if let Some(problem) = problem {
        let node =
            NodeError { address: endpoint.to_owned(), problem: Problem::Refused(Refusal::Access(problem)) };
        return Err(Error::NotApplied(Cause::Refused(Box::new(node))).into());
    }
    if !response.status().is_success() {
        let reason = next(&mut response).await?.unwrap_or_default();
        let reason = String::from_utf8_lossy(&reason).trim().to_owned();
        return Err(Refused { subject, status: response.status(), reason }.into());
    }
    Ok(response)
}

/// Returns a page in JSON, or `None` if the node does not send it.
pub(crate) async fn json<T: DeserializeOwned>(global: &Global, endpoint: &str, path: &str) -> Option<T> {
    let connector = connector(&global.tls).ok()?;
    let response = request(&*connector, global, endpoint, path, "the page").await.ok()?;
    serde_json::from_slice(&whole(response).await.ok()?).ok()
}

/// Returns the whole body of a response.
pub(crate) async fn whole(mut response: Response<Incoming>) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    while let Some(part) = next(&mut response).await? {
        body.extend(part);
    }
    Ok(body)
}

/// Returns the next bytes of the response, or `None` at its end.
pub(crate) async fn next(response: &mut Response<Incoming>) -> Result<Option<Bytes>> {
    loop {
        let frame = poll_fn(|context| Pin::new(response.body_mut()).poll_frame(context));
        let frame = timeout(STALL_TIMEOUT, frame).await.context("the node has stopped sending")?;
        match frame.transpose()?.map(|frame| frame.into_data()) {
            None => return Ok(None),
            Some(Ok(data)) => return Ok(Some(data)),
            Some(Err(_trailers)) => {}
        }
    }
}
