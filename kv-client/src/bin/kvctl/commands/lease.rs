//! `kvctl lease`: grants, renews, revokes and lists leases.

use std::io::{self, Write};
use std::time::Duration;

use anyhow::Result;
use clap::Subcommand;
use kv_client::internal::escape::printable;
use kv_client::internal::input::arguments::trim;
use kv_client::{Client, Error};
use serde_json::json;

use crate::format::{self, Format};
use crate::jsonl::Pair;
use crate::output;

const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// Create a lease and print its ID
    Grant {
        /// How long the lease lasts without renewal (10s, 1m, or a number of seconds)
        #[arg(value_parser = parse_ttl)]
        ttl: Duration,
        /// Lease ID, in hexadecimal [default: chosen by the store]
        #[arg(long, value_parser = parse_lease_id, default_value = "0", hide_default_value = true)]
        id: u64,
    },
    /// Renew a lease once, or until interrupted
    Renew {
        /// Lease ID, in hexadecimal
        #[arg(value_parser = parse_lease_id)]
        lease: u64,
        /// Keep the lease alive until interrupted, retrying while the cluster is unavailable
        #[arg(long)]
        keep: bool,
    },
    /// Revoke a lease and delete its keys
    Revoke {
        /// Lease ID, in hexadecimal
        #[arg(value_parser = parse_lease_id)]
        lease: u64,
    },
    /// List the keys attached to a lease
    Keys {
        /// Lease ID, in hexadecimal
        #[arg(value_parser = parse_lease_id)]
        lease: u64,
    },
    /// List all leases with their remaining TTLs, and the users who granted them
    List,
}

/// Parses a duration. A number without a unit means seconds, as in `etcdctl`.
pub(crate) fn parse_ttl(text: &str) -> Result<Duration, humantime::DurationError> {
    let text = trim(text);
    text.parse().map(Duration::from_secs).or_else(|_has_unit| humantime::parse_duration(text))
}

/// Parses a hexadecimal lease ID.
pub(crate) fn parse_lease_id(text: &str) -> Result<u64, String> {
    u64::from_str_radix(trim(text), 16).map_err(|error| format!("expected a hexadecimal lease ID: {error}"))
}

pub(crate) async fn lease(client: &Client, output: Option<Format>, command: LeaseCommand) -> Result<()> {
    let format = Format::or_default(output);
    let mut out = io::stdout();
    match command {
        LeaseCommand::Grant { ttl, id } => {
            let lease = client.grant_lease(id, ttl).await?.value;
            match format {
                Format::Json => output::json(&mut out, &json!({ "lease": format!("{lease:x}") }))?,
                _ => writeln!(out, "{lease:x}")?,
            }
        }
        LeaseCommand::Renew { lease, keep: false } => _ = client.renew_lease(lease).await?,
        LeaseCommand::Renew { lease, keep: true } => keep_alive(client, lease).await?,
        LeaseCommand::Revoke { lease } => drop(client.revoke_lease(lease).await?),
        LeaseCommand::Keys { lease } => {
            for key in client.show_lease(lease).await?.1 {
                match format {
                    Format::Json => output::json(&mut out, &Pair::new(&key, None))?,
                    Format::Table => writeln!(out, "{}", format::cell(&key))?,
                    Format::Raw => {
                        out.write_all(&output::key(&key))?;
                        out.write_all(b"\n")?;
                    }
                }
            }
        }
        LeaseCommand::List => list(client, format, &mut out).await?,
    }
    Ok(())
}

/// Keeps renewing a lease for as long as it exists. Retries while the cluster is unavailable, because the
/// lease may still exist when the cluster recovers.
async fn keep_alive(client: &Client, lease: u64) -> Result<()> {
    loop {
        let delay = match client.renew_lease(lease).await {
            Ok(ttl) => ttl / 3,
            Err(error) if error.is_retryable() || matches!(error, Error::Unknown(_)) => {
                say!("warning: cannot renew the lease, retrying: {}", printable(&error.to_string()));
                RETRY_DELAY
            }
            Err(error) => return Err(error.into()),
        };
        tokio::time::sleep(delay).await;
    }
}

async fn list(client: &Client, format: Format, out: &mut impl Write) -> Result<()> {
    let leases = client.leases().await?;
    let owners = client.lease_owners(&Vec::from_iter(leases.iter().map(|lease| lease.lease))).await?;
    if format == Format::Json {
        for lease in &leases {
            let id = format!("{:x}", lease.lease);
            let mut line =
                json!({ "lease": id, "ttl_ms": lease.ttl_ms, "left_ms": lease.left_ms, "keys": lease.keys });
            if let Some(owner) = owners.get(&lease.lease) {
                line["owner"] = json!(owner);
            }
            output::json(out, &line)?;
        }
        return Ok(());
    }
    let seconds = |millis: u64| format!("{:.1} s", Duration::from_millis(millis).as_secs_f64());
    let row = |lease: &kv_client::protocol::LeaseStatus| {
        let owner = match owners.get(&lease.lease) {
            Some(Some(name)) => name.clone(),
            Some(None) => "(deleted user)".to_owned(),
            None => "-".to_owned(),
        };
        [
            format!("{:x}", lease.lease),
            seconds(lease.ttl_ms),
            seconds(lease.left_ms),
            lease.keys.to_string(),
            owner,
        ]
    };
    Ok(writeln!(out, "{}", format::table(["LEASE", "TTL", "LEFT", "KEYS", "OWNER"], leases.iter().map(row)))?)
}
