//! Background load for a benchmark: watches, leases and sessions that stay open during the measurement.
//!
//! The background load simulates other programs that use the cluster. It has its own client and thread, so
//! that its tasks do not delay the measured requests.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use clap::Args;
use kv_client::Client;
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};

use super::run_all;
use crate::clients;
use crate::options::Global;

const LEASE_TTL: Duration = Duration::from_secs(60);

/// How many sessions, leases or watches are opened concurrently.
const MAX_CONCURRENCY: usize = 64;

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct BackgroundArgs {
    /// Number of single-key watches to keep open during the benchmark
    #[arg(long, value_name = "N", default_value_t = 0)]
    watches: u64,
    /// Number of watches that each cover all keys
    #[arg(long, value_name = "N", default_value_t = 0)]
    range_watches: u64,
    /// Number of leases to keep alive during the benchmark
    #[arg(long, value_name = "N", default_value_t = 0)]
    leases: u64,
    /// Number of extra sessions to open. They last an hour and can evict other clients' sessions, so use this
    /// only on a test cluster
    #[arg(long, value_name = "N", default_value_t = 0)]
    sessions: u64,
}

/// The running background load.
pub(super) struct Background {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<Result<()>>,
}

impl BackgroundArgs {
    /// Starts the background load, and waits until its sessions, leases and watches are open. `key(n)` must
    /// return the benchmark's `n`th key in sort order.
    pub(super) async fn start(self, global: &Global, key: fn(u64) -> Vec<u8>) -> Result<Background> {
        let global = global.clone();
        let ((ready_tx, ready_rx), (stop, stop_rx)) = (oneshot::channel(), oneshot::channel());
        let run = async move {
            let client = clients::connect(&global, true)?;
            let mut tasks = self.open(&client, &global, key).await?;
            _ = ready_tx.send(());
            _ = stop_rx.await;
            let failed = tasks.try_join_next();
            tasks.shutdown().await;
            clients::close(&global, [client]).await;
            let Some(failed) = failed else { return Ok(()) };
            Err(failed?).context("a background watch or lease ended during the benchmark")
        };
        let thread = spawn_blocking(|| Builder::new_current_thread().enable_all().build()?.block_on(run));
        let background = Background { stop, thread };
        match ready_rx.await {
            Ok(()) => Ok(background),
            Err(closed) => background.stop().await.and(Err(closed.into())),
        }
    }

    /// Opens the sessions, leases and watches, and returns a task for each watch and each lease. The tasks
    /// run until they fail.
    async fn open(
        self,
        client: &Client,
        global: &Global,
        key: fn(u64) -> Vec<u8>,
    ) -> Result<JoinSet<anyhow::Error>> {
        let sessions = (0..self.sessions).map(|_| {
            let client = clients::connect(global, true);
            // A client's first write opens its session.
            async move { Ok(client?.delete(key(u64::MAX)).await?) }
        });
        run_all(sessions, MAX_CONCURRENCY).await?;
        let leases = (0..self.leases).map(|_| {
            let client = client.clone();
            async move { Ok(client.lease(LEASE_TTL).await?) }
        });
        let mut tasks = JoinSet::new();
        for lease in run_all(leases, MAX_CONCURRENCY).await? {
            tasks.spawn(async move {
                lease.lost().await;
                anyhow!("lease {} is lost", lease.id())
            });
        }
        let single = (0..self.watches).map(|number| client.watch(key(number)));
        let ranges = (0..self.range_watches).map(|_| client.watch_range(key(0), key(u64::MAX)));
        let watches = single.chain(ranges).map(|watch| async { Ok(watch.start().await?) });
        for mut watch in run_all(watches, MAX_CONCURRENCY).await? {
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

impl Background {
    /// Stops the load. Returns an error if it failed during the measurement.
    pub(super) async fn stop(self) -> Result<()> {
        drop(self.stop);
        self.thread.await?
    }
}
