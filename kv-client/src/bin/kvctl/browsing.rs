//! Requests the pages of `ls` and `history`, and shortens their cells.

use anyhow::{Context, Result, anyhow};
use futures_util::FutureExt;
use futures_util::future::select_ok;
use hyper::StatusCode;
use kv_client::browsing::{Page, Preview};
use kv_client::protocol::Consistency;
use kv_client::{Client, ReadOptions};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::de::DeserializeOwned;

use crate::clients::connector;
use crate::exit::NoLeader;
use crate::format;
use crate::options::{ConsistencyArgs, Global};
use crate::pages::{self, Refused};

/// Reads from the endpoint that has served the first page.
pub(crate) struct Reader<'a> {
    global: &'a Global,
    endpoints: Vec<&'a String>,
    accepts_stale: bool,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(global: &'a Global, args: &ConsistencyArgs) -> Self {
        let accepts_stale = args.consistency(global) == Consistency::Serializable;
        Self { global, endpoints: global.endpoints.iter().collect(), accepts_stale }
    }

    /// Waits for a leader, as other reads do. Also reports a failed login in the usual words.
    pub(crate) async fn connect(self, client: &Client) -> Result<Self> {
        if !self.accepts_stale {
            let read = client.clone().with_reads(ReadOptions::default()).get("?").await;
            if let Err(error) = read.map_err(anyhow::Error::from)
                && crate::exit::is_unserved(&error)
            {
                return Err(error);
            }
        }
        Ok(self)
    }

    pub(crate) async fn page<T: DeserializeOwned>(&mut self, path: &str, query: &str) -> Result<Page<T>> {
        let connector = &*connector(&self.global.tls)?;
        let path = &format!("{path}?{query}&stale={}", self.accepts_stale);
        let global = self.global;
        let ask = |endpoint: &'a String| async move {
            let response = pages::request(connector, global, endpoint, path, "the keys").await;
            let page =
                pages::whole(response.map_err(|error| explain(error, global).context(endpoint.clone()))?)
                    .await?;
            anyhow::Ok((endpoint, page))
        };
        let ((endpoint, page), _) =
            select_ok(self.endpoints.iter().map(|endpoint| ask(endpoint).boxed_local())).await?;
        self.endpoints = vec![endpoint];
        serde_json::from_slice(&page).context("the node's page is invalid")
    }
}

fn explain(error: anyhow::Error, global: &Global) -> anyhow::Error {
    match error.downcast_ref().map(|refused: &Refused| refused.status) {
        Some(StatusCode::NOT_FOUND) => {
            anyhow!(
                "the node runs a release of kvd before 0.1.5: upgrade it, or use kvctl get --prefix and watch --rev"
            )
        }
        Some(StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT) => {
            anyhow!(NoLeader { within: global.timeout }).context(error.to_string())
        }
        _ => error,
    }
}

/// A key as the value of a parameter.
pub(crate) fn encoded(key: &[u8]) -> String {
    percent_encode(key, NON_ALPHANUMERIC).to_string()
}

/// Keeps the end of a long key, which tells it from its neighbours.
pub(crate) fn key_cell(key: &[u8], width: usize) -> String {
    let text = format::text(key);
    match text.chars().count().checked_sub(width + 1) {
        Some(excess) => format!("…{}", text.chars().skip(excess + 2).collect::<String>()),
        None => text,
    }
}

pub(crate) fn value_cell(value: &Preview, width: usize) -> String {
    let mut start = &value.start.0[..];
    let is_cut = value.bytes > start.len() as u64;
    // The preview can end within a character.
    if let Err(error) = str::from_utf8(start)
        && is_cut
        && error.error_len().is_none()
    {
        start = &start[..error.valid_up_to()];
    }
    let text = format::text(start);
    if !is_cut && text.chars().count() <= width {
        return text;
    }
    format!("{}…", text.chars().take(width - 1).collect::<String>())
}
