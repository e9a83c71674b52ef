//! `kvctl health`: sends a liveness or readiness probe to each endpoint.

use anyhow::{Context, Result};
use clap::Args;
use kv_client::internal::escape::printable;
use serde_json::json;
use tokio::time::timeout;

use crate::clients::connector;
use crate::exit::Kind;
use crate::format::Format;
use crate::options::Global;
use crate::output;
use crate::pages;

#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// Check readiness: also require that there is a leader and writes complete (/readyz instead of /livez)
    #[arg(long)]
    ready: bool,
}

pub(crate) async fn health(global: &Global, args: &HealthArgs) -> Result<u8> {
    let connector = connector(&global.tls)?;
    let path = if args.ready { "/readyz" } else { "/livez" };
    let state = if args.ready { "ready" } else { "alive" };
    let mut code = 0;
    for endpoint in &global.endpoints {
        let probe =
            timeout(global.timeout, pages::request(&*connector, global, endpoint, path, "a healthy status"));
        let error =
            probe.await.context("the request timed out").flatten().err().map(|error| format!("{error:#}"));
        match &error {
            _ if global.output == Some(Format::Json) => {
                output::json_message(
                    &json!({ "endpoint": endpoint, "healthy": error.is_none(), "error": error }),
                )?;
            }
            None => output::message(format_args!("{} is {state}", printable(endpoint)))?,
            Some(error) => say!("error: {}", printable(&format!("{endpoint}{path}: {error}"))),
        }
        if error.is_some() {
            code = Kind::Unavailable.into();
        }
    }
    Ok(code)
}
