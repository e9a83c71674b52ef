//! Background load for a benchmark: watches, leases and sessions that stay open during the measurement.

use std::time::Duration;

use anyhow::{Result, anyhow};
use clap::Args;
use kv_client::Client;
use tokio::task::JoinSet;

use crate::cli::Global;
use crate::clients;

const TTL: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(super) struct BackgroundArgs {
    /// Number of watches during the measurement, each for one of the keys
    #[arg(long, value_name = "N", default_value_t = 0)]
    watches: u64,
    /// Number of watches for all keys
    #[arg(long, value_name = "N", default_value_t = 0)]
    range_watches: u64,
    /// Number of leases that are renewed during the measurement
    #[arg(long, value_name = "N", default_value_t = 0)]
    leases: u64,
    /// Number of additional sessions, which stay open for an hour. They can replace the sessions of other
    /// clients, so use this only on a cluster for tests
    #[arg(long, value_name = "N", default_value_t = 0)]
    sessions: u64,
}

impl BackgroundArgs {
    /// Starts the background load, and returns a task for each watch and each lease. The tasks run until they
    /// fail. `key(n)` must return the benchmark's `n`th key in sort order.
    pub(super) async fn start(
        &self,
        client: &Client,
        global: &Global,
        key: fn(u64) -> Vec<u8>,
    ) -> Result<JoinSet<anyhow::Error>> {
        for _ in 0..self.sessions {
            clients::connect(global, true)?.delete(key(u64::MAX)).await?;
        }
        let mut tasks = JoinSet::new();
        for _ in 0..self.leases {
            let lease = client.lease(TTL).await?;
            tasks.spawn(async move {
                lease.lost().await;
                anyhow!("lease {} is lost", lease.id())
            });
        }
        let single = (0..self.watches).map(|number| client.watch(key(number)));
        let ranges = (0..self.range_watches).map(|_| client.watch_range(key(0), key(u64::MAX)));
        for watch in single.chain(ranges) {
            let mut watch = watch.start().await?;
            tasks.spawn(async move {
                loop {
                    if let Err(error) = watch.next().await {
                        return error.into();
                    }
                }
            });
        }
        Ok(tasks)
    }
}
