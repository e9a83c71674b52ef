//! The well-behaved (*quiet*) clients of the isolation test. While another client misbehaves, they write, read the
//! status and renew short leases on every node.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use kv_client::etcd::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use kv_client::grpc::{Grpc, GrpcError};
use kv_client::protocol::Credentials;
use kv_client::{Client, Error, Options, Rejection, TcpConnector};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::nodes::name;
use crate::phase::Phase;
use crate::testkit::requests::KEEP_ALIVE;

pub(super) const KEY: &str = "quiet";
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);

/// The highest values that the writer at one node has seen.
#[derive(Default)]
pub(super) struct WriterStats {
    pub(super) term: u64,
    pub(super) data: u64,
    longest_put: Duration,
    failure: Option<anyhow::Error>,
}

pub(super) struct QuietClients {
    /// A client of the first node.
    pub(super) client: Client,
    running: watch::Sender<()>,
    writers: Vec<JoinHandle<WriterStats>>,
    /// Each lease owner's name and task. The task returns whether the lease survived.
    owners: Vec<(String, JoinHandle<Result<bool>>)>,
}

/// Paces a client's requests. It ticks once more after the noise has ended, to catch delayed effects.
struct Pacer(Option<watch::Receiver<()>>);

impl Pacer {
    async fn tick(&mut self) -> bool {
        let Some(running) = &mut self.0 else { return false };
        if timeout(REQUEST_INTERVAL, running.changed()).await.is_ok() {
            self.0 = None;
        }
        true
    }
}

/// Creates a client that uses only one node.
pub(super) fn client(address: &str, credentials: Option<&Credentials>) -> Result<Client> {
    let options = Options {
        deadline: REQUEST_TIMEOUT,
        endpoints_only: true,
        credentials: credentials.cloned(),
        ..Options::default()
    };
    Ok(Client::new([address], options)?)
}

impl QuietClients {
    pub(super) async fn start(
        addresses: &[String],
        credentials: Option<&Credentials>,
        ttl: Duration,
    ) -> Result<Self> {
        let clients =
            addresses.iter().map(|address| client(address, credentials)).collect::<Result<Vec<_>>>()?;
        try_join_all(clients.iter().map(|client| client.put(KEY, ""))).await?;
        let (running, mut writers, mut owners) = (watch::Sender::new(()), Vec::new(), Vec::new());
        let pacer = || Pacer(Some(running.subscribe()));
        for (node, (address, client)) in addresses.iter().zip(&clients).enumerate() {
            writers.push(tokio::spawn(write(client.clone(), address.clone(), pacer())));
            let lease = client.grant_lease(0, ttl).await?.value;
            let owner = tokio::spawn(renew(client.clone(), lease, pacer()));
            owners.push((format!("the native client of {}", name(node)), owner));
            if credentials.is_none() {
                let grpc = Grpc::connect(&TcpConnector, address).await?;
                let lease = client.grant_lease(0, ttl).await?.value;
                let owner = tokio::spawn(keep_alive(grpc, lease, pacer()));
                owners.push((format!("the gRPC client of {}", name(node)), owner));
            }
        }
        Ok(Self { client: clients[0].clone(), running, writers, owners })
    }

    /// Stops the clients, and adds their observations to `phase`. Returns what the writers have seen.
    pub(super) async fn stop(self, phase: &mut Phase) -> Result<Vec<WriterStats>> {
        drop(self.running);
        for (owner, task) in self.owners {
            match task.await? {
                Ok(true) => {}
                Ok(false) => phase.lost_leases.push(owner),
                Err(error) => phase.failures.push(format!("{owner} cannot renew its lease: {error:#}")),
            }
        }
        let all = try_join_all(self.writers).await?;
        for (node, stats) in all.iter().enumerate() {
            phase.longest_put = phase.longest_put.max(stats.longest_put);
            if let Some(error) = &stats.failure {
                phase
                    .failures
                    .push(format!("{} failed to serve a well-behaved client: {error:#}", name(node)));
            }
        }
        Ok(all)
    }
}

async fn write(client: Client, address: String, mut pacer: Pacer) -> WriterStats {
    let mut stats = WriterStats::default();
    while stats.failure.is_none() && pacer.tick().await {
        let began = Instant::now();
        match client.put(KEY, "").await {
            Ok(response) => stats.term = stats.term.max(response.term),
            Err(error) => stats.failure = Some(error.into()),
        }
        stats.longest_put = stats.longest_put.max(began.elapsed());
        // The client does not retry this request, so a busy node can refuse it.
        if let Ok(status) = client.status(&address).await {
            stats.term = stats.term.max(status.term);
            stats.data = stats.data.max(status.store.quota_used + status.store.history_bytes);
        }
    }
    stats
}

async fn renew(client: Client, lease: u64, mut pacer: Pacer) -> Result<bool> {
    while pacer.tick().await {
        match client.renew_lease(lease).await {
            Err(Error::Rejected(Rejection::LeaseUnknown { .. })) => return Ok(false),
            result => _ = result?,
        }
    }
    Ok(true)
}

/// Renews a lease on a stream. Opens a new stream after a refusal, as etcd's clients do.
async fn keep_alive(grpc: Grpc, lease: u64, mut pacer: Pacer) -> Result<bool> {
    let mut stream = grpc.open::<_, LeaseKeepAliveResponse>(KEEP_ALIVE)?;
    while pacer.tick().await {
        let renewing = async {
            loop {
                stream.send(&LeaseKeepAliveRequest { id: lease.cast_signed() });
                match stream.next().await {
                    Ok(Some(response)) => return Ok(response.ttl),
                    Ok(None) | Err(GrpcError::Status { .. }) => stream = grpc.open(KEEP_ALIVE)?,
                    Err(error) => return Err(error),
                }
                sleep(REQUEST_INTERVAL).await;
            }
        };
        if timeout(REQUEST_TIMEOUT, renewing).await.context("no answer")?? <= 0 {
            return Ok(false);
        }
    }
    Ok(true)
}
