//! A minimal HTTP client for a node's *pages*: HTTP endpoints such as health probes, reports and snapshots.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::body::{Body, Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, HOST, WWW_AUTHENTICATE};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use kv_client::command::AccessError;
use kv_client::internal::browsing::TOOL_HEADER;
use kv_client::internal::stall::StallRule;
use kv_client::protocol::{Credentials, Refusal};
use kv_client::{Cause, Connector, Error, NodeError, Problem};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};

use crate::clients::connector;
use crate::options::Global;

/// How long to wait for more data from a node that still responds to probes. The node may need to scan all keys before
/// it sends anything. A longer `--timeout` overrides this value.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
#[error("the node did not return {subject}: {reason}")]
pub(crate) struct Refused {
    subject: &'static str,
    pub(crate) status: StatusCode,
    reason: String,
}

/// The node that serves a page.
struct Server<'a> {
    connector: &'a dyn Connector,
    global: &'a Global,
    endpoint: &'a str,
}

impl Server<'_> {
    async fn connect(&self) -> Result<http1::SendRequest<String>> {
        let stream = self.connector.connect(self.endpoint).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // The connection's task ends when the response has been read or dropped.
        tokio::spawn(connection);
        Ok(sender)
    }

    /// Waits for the next bytes of a page. Gives up after `--timeout` if the node is hung, but waits longer while it
    /// responds to probes.
    async fn wait<T>(&self, bytes: impl Future<Output = T>) -> Result<T> {
        let idle_timeout = self.global.timeout;
        let deadline = Instant::now().checked_add(STALL_TIMEOUT.max(idle_timeout));
        Ok(StallRule::new(idle_timeout, deadline).wait(bytes, self.global.grace(), || self.probe()).await?)
    }

    /// Checks that the node is not hung. Any HTTP response counts, even an error status.
    async fn probe(&self) -> Result<()> {
        let request = Request::get("/version").header(HOST, self.endpoint).body(String::new())?;
        self.connect().await?.send_request(request).await?;
        Ok(())
    }
}

/// A response whose body is still to be read.
pub(crate) struct Download<'a> {
    server: Server<'a>,
    body: Incoming,
}

impl Download<'_> {
    /// The number of unread bytes, if the content length is known.
    pub(crate) fn remaining(&self) -> Option<u64> {
        self.body.size_hint().exact()
    }
}

/// Requests a page from a node. `subject` describes the page in error messages.
pub(crate) async fn request<'a>(
    connector: &'a dyn Connector,
    global: &'a Global,
    endpoint: &'a str,
    path: &str,
    subject: &'static str,
) -> Result<Download<'a>> {
    let server = Server { connector, global, endpoint };
    let mut sender = timeout(global.timeout, server.connect()).await.context("timed out connecting")??;
    let mut request = Request::get(path).header(HOST, endpoint).header(TOOL_HEADER, "kvctl");
    if let Some(Credentials::Password { user, password }) = &global.login.credentials {
        let login = BASE64_STANDARD.encode(format!("{user}:{}", password.0));
        request = request.header(AUTHORIZATION, format!("Basic {login}"));
    }
    let request = request.body(String::new())?;
    let response = server.wait(sender.send_request(request)).await;
    let response = response.context("the node is not responding")??;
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
    let status = response.status();
    let mut response = Download { server, body: response.into_body() };
    if !status.is_success() {
        let reason = next_chunk(&mut response).await?.unwrap_or_else(|| status.to_string().into());
        let reason = String::from_utf8_lossy(&reason).trim().to_owned();
        return Err(Refused { subject, status, reason }.into());
    }
    Ok(response)
}

/// Fetches and parses a JSON page.
pub(crate) async fn json<T: DeserializeOwned>(global: &Global, endpoint: &str, path: &str) -> Result<T> {
    let connector = connector(&global.tls)?;
    let response = request(&*connector, global, endpoint, path, "the page").await?;
    Ok(serde_json::from_slice(&read_body(response).await?)?)
}

pub(crate) async fn read_body(mut response: Download<'_>) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    while let Some(part) = next_chunk(&mut response).await? {
        body.extend(part);
    }
    Ok(body)
}

/// Returns the next bytes of the response, or `None` at its end.
pub(crate) async fn next_chunk(response: &mut Download<'_>) -> Result<Option<Bytes>> {
    loop {
        let frame = poll_fn(|context| Pin::new(&mut response.body).poll_frame(context));
        let frame = response.server.wait(frame).await.context("the node stopped sending data")?;
        match frame.transpose()?.map(|frame| frame.into_data()) {
            None => return Ok(None),
            Some(Ok(data)) => return Ok(Some(data)),
            Some(Err(_trailers)) => {}
        }
    }
}
