//! Shared by `ls` and `history`: fetches JSON pages from any node that will serve them, and formats table cells.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::FutureExt;
use futures_util::future::select_ok;
use hyper::StatusCode;
use kv_client::internal::browsing::{Page, Preview};
use kv_client::protocol::Consistency;
use kv_client::{Cause, Client, Connector, Error};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use crate::clients::connector;
use crate::format;
use crate::options::{ConsistencyArgs, Global};
use crate::pages::{self, Refused};

const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long to wait for the configured endpoints before also querying the other members.
const MEMBERS_DELAY: Duration = Duration::from_millis(300);

/// A node's address and the page that it served. The inner error means that access was denied. That counts as a final
/// response, because every other node would deny access too.
type NodeResponse = (String, Result<Vec<u8>>);

/// Sticks to the node that served the last page, and fails over to the first other node that responds.
pub(crate) struct Reader<'a> {
    client: &'a Client,
    global: &'a Global,
    connector: Arc<dyn Connector>,
    current_node: Option<String>,
    accepts_stale: bool,
    /// The last retryable error. An HTTP error response takes precedence over a connection failure.
    last_error: RefCell<Option<anyhow::Error>>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(client: &'a Client, global: &'a Global, args: &ConsistencyArgs) -> Result<Self> {
        let accepts_stale = args.consistency(global) == Consistency::Serializable;
        Ok(Self {
            client,
            global,
            connector: connector(&global.tls)?,
            current_node: None,
            accepts_stale,
            last_error: RefCell::default(),
        })
    }

    pub(crate) async fn page<T: DeserializeOwned>(&mut self, path: &str, query: &str) -> Result<Page<T>> {
        let path = &format!("{path}?{query}&stale={}", self.accepts_stale);
        let request_timeout = self.global.timeout;
        let mut served = None;
        if let Some(node) = &self.current_node {
            served = timeout(request_timeout, self.fetch(node, path)).await.ok().and_then(Result::ok);
        }
        let (node, page) = match served {
            Some(served) => served,
            None => match timeout(request_timeout, self.fetch_from_any(path)).await {
                Ok(Ok(served)) => served,
                Ok(Err(refused)) => {
                    // The error may come from an unrelated HTTP server. Send a request in kvd's native protocol to
                    // check that the endpoint is a kvd client port and accepts this client.
                    self.client.members().await?;
                    return Err(refused);
                }
                Err(_elapsed) => return Err(self.explain_timeout().await),
            },
        };
        self.current_node = Some(node);
        self.last_error.take();
        serde_json::from_slice(&page?).context("cannot parse the node's response")
    }

    /// Diagnoses a timeout. Returns the error that `kvctl get` would report, or else the last HTTP error.
    async fn explain_timeout(&self) -> anyhow::Error {
        let timed_out = |last| {
            anyhow::Error::from(Error::NotApplied(Cause::DeadlinePassed {
                deadline: self.global.timeout,
                last,
            }))
        };
        let last = self.last_error.take();
        if !last.as_ref().is_some_and(anyhow::Error::is::<Refused>) {
            // Over HTTP, a TLS mismatch just looks like an invalid response. A native request reports the cause.
            match self.client.clone().with_deadline(self.global.grace()).members().await {
                Err(Error::NotApplied(Cause::DeadlinePassed { last: Some(node), .. })) => {
                    return timed_out(Some(node));
                }
                Err(refused @ Error::NotApplied(Cause::Refused(_))) => return refused.into(),
                _ => {}
            }
        }
        match last {
            Some(last) => timed_out(None).context(format!("{last:#}")),
            None => timed_out(None),
        }
    }

    fn record_error(&self, node: &str, error: anyhow::Error) {
        let mut last = self.last_error.borrow_mut();
        if error.is::<Refused>() || !last.as_ref().is_some_and(anyhow::Error::is::<Refused>) {
            *last = Some(error.context(node.to_owned()));
        }
    }

    /// Queries the endpoints immediately, and the other members after a short delay.
    async fn fetch_from_any(&self, path: &str) -> Result<NodeResponse> {
        let race = async |nodes: &[String]| {
            let requests = nodes.iter().map(|node| self.fetch_with_retry(node, path).boxed_local());
            select_ok(requests).await.map(|(served, _others)| served)
        };
        let from_members = async {
            sleep(MEMBERS_DELAY).await;
            let members = self.client.members().await.ok()?;
            let mut nodes: Vec<_> = members.into_iter().map(|member| member.client_address).collect();
            nodes.retain(|node| !self.client.withholds_password_from(node));
            if nodes.is_empty() {
                return None;
            }
            race(&nodes).await.ok()
        };
        tokio::select! {
            served = race(&self.global.endpoints) => served,
            Some(served) = from_members, if !self.global.endpoints_only => Ok(served),
        }
    }

    /// Retries until the node serves the page or returns a permanent error.
    async fn fetch_with_retry(&self, node: &str, path: &str) -> Result<NodeResponse> {
        loop {
            let error = match self.fetch(node, path).await {
                Ok(served) => return Ok(served),
                Err(error) => error,
            };
            match error.downcast_ref().map(|refused: &Refused| refused.status) {
                Some(status) if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS => {
                    return Err(error);
                }
                _ => self.record_error(node, error),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn fetch(&self, node: &str, path: &str) -> Result<NodeResponse> {
        match pages::request(&*self.connector, self.global, node, path, "the keys").await {
            Ok(response) => Ok((node.to_owned(), Ok(pages::read_body(response).await?))),
            Err(error) if error.is::<Error>() => Ok((node.to_owned(), Err(error))),
            Err(error) => Err(error),
        }
    }
}

pub(crate) fn encode_key(key: &[u8]) -> String {
    percent_encode(key, NON_ALPHANUMERIC).to_string()
}

/// Truncates a long key from the left, because the end distinguishes it from its neighbours.
pub(crate) fn key_cell(key: &[u8], width: usize) -> String {
    let text = format::text(key);
    match text.chars().count().checked_sub(width + 1) {
        Some(excess) => format!("…{}", text.chars().skip(excess + 2).collect::<String>()),
        None => text,
    }
}

pub(crate) fn value_cell(value: &Preview, width: usize) -> String {
    let mut start = &value.start.0[..];
    let is_truncated = value.bytes > start.len() as u64;
    // The preview may be cut off in the middle of a UTF-8 character.
    if let Err(error) = str::from_utf8(start)
        && is_truncated
        && error.error_len().is_none()
    {
        start = &start[..error.valid_up_to()];
    }
    let text = format::text(start);
    if !is_truncated && text.chars().count() <= width {
        return text;
    }
    format!("{}…", text.chars().take(width - 1).collect::<String>())
}
