//! Renews many leases through a follower, kills the leader, and counts the leases that are left.
//!
//! The streams follow the rules of etcd's Go client. Twice a second, a stream renews each lease whose last
//! answer is older than a third of the TTL. So it repeats unanswered renewals. A stream requires a
//! leader, and opens again half a second after an error.

use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::builder::RangedU64ValueParser;
use kv_client::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse,
};
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};

use crate::cluster::{Cluster, Network, Program, connect};
use crate::testkit::requests::{GRANT, KEEP_ALIVE};

const TTL: Duration = Duration::from_secs(10);

/// The time between two batches of renewals, and the pause after an error.
const TICK: Duration = Duration::from_millis(500);

/// The number of concurrent grants for each stream.
const GRANTERS: usize = 50;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of leases, each with a TTL of 10 s
    #[arg(long, default_value_t = 100_000, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    leases: usize,
    /// Number of keep-alive streams, each on its own connection
    #[arg(long, default_value_t = 10, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    streams: usize,
    /// Time that a message needs from one node to another, in milliseconds
    #[arg(long, default_value_t = 5)]
    delay_ms: u64,
    /// Time from the last grant to the count; the leader is killed after half of it
    #[arg(long, default_value_t = 60)]
    seconds: u64,
}

/// What the clients know.
#[derive(Default)]
struct Clients {
    /// The address that the streams call.
    follower: String,
    /// The time of the last answer for each lease, or `None` if the lease does not exist. See [`id`].
    confirmed: Vec<Option<Instant>>,
    /// The longest time between two answers for the same lease.
    longest_gap: Duration,
    renewals: u64,
    stream_errors: u64,
}

#[derive(Clone)]
struct Shared(Arc<Mutex<Clients>>);

pub(crate) async fn run(args: &Args, kvd: &Program, directory: &Path) -> Result<()> {
    let network = Network::Delayed(Duration::from_millis(args.delay_ms));
    let mut cluster = Cluster::start(kvd, directory, network, &[]).await?;
    let first = cluster.roles().await?;
    let (follower, confirmed) = (first.follower, vec![None; args.leases]);
    let clients = Shared(Arc::new(Mutex::new(Clients { follower, confirmed, ..Clients::default() })));
    let share = |stream| args.leases * stream / args.streams..args.leases * (stream + 1) / args.streams;
    // The streams start first, because the grants can take longer than the TTL.
    let _streams: JoinSet<_> = (0..args.streams).map(|at| keep_alive(clients.clone(), share(at))).collect();
    let began = Instant::now();
    grant(&clients, &first.leader, (0..args.streams).map(share)).await?;
    println!("granted {} leases in {:.1?}", args.leases, began.elapsed());

    let (began, duration) = (Instant::now(), Duration::from_secs(args.seconds));
    clients.lock().renewals = 0;
    sleep(duration / 2).await;
    let (old, killed) = (cluster.roles().await?, Instant::now());
    cluster.kill(&old.leader);
    // The follower may win the election. The streams then move to the other node.
    clients.lock().follower = cluster.roles().await?.follower;
    println!(
        "killed the leader after {:.1?}; a new one leads {:.1?} later",
        killed - began,
        killed.elapsed()
    );
    sleep_until(began + duration).await;

    let rate = clients.lock().renewals as f64 / began.elapsed().as_secs_f64();
    let last = cluster.roles().await?;
    let node = connect(&last.follower).await?;
    let list = node.call::<_, LeaseLeasesResponse>("etcdserverpb.Lease/LeaseLeases", &LeaseLeasesRequest {});
    let alive = list.await.context("cannot list the leases")?.leases.len();
    let clients = clients.lock();
    let open_gaps = clients.confirmed.iter().flatten().map(Instant::elapsed);
    let gap = open_gaps.fold(clients.longest_gap, Duration::max);
    println!("renewals per second: {rate:.0}");
    println!("longest time without an answer for a lease: {gap:.1?}");
    println!("stream errors: {}; terms begun: {}", clients.stream_errors, last.term - first.term);
    println!("alive after {} s: {alive} of {}", args.seconds, args.leases);
    ensure!(alive == args.leases, "{alive} leases are alive, expected {}", args.leases);
    ensure!(
        gap < TTL,
        "a lease renewal got no response for {gap:.1?}; etcd clients abandon the lease after {TTL:?}"
    );
    Ok(())
}

/// Grants the leases, with one connection for each share.
async fn grant(clients: &Shared, address: &str, shares: impl Iterator<Item = Range<usize>>) -> Result<()> {
    let mut granters = JoinSet::new();
    for share in shares {
        let node = connect(address).await?;
        for granter in 0..GRANTERS {
            let (clients, node, share) = (clients.clone(), node.clone(), share.clone());
            granters.spawn(async move {
                for lease in share.skip(granter).step_by(GRANTERS) {
                    let request = LeaseGrantRequest { id: id(lease), ttl: TTL.as_secs().cast_signed() };
                    let granted = node.call::<_, LeaseGrantResponse>(GRANT, &request);
                    granted.await.with_context(|| format!("cannot grant the lease {}", request.id))?;
                    clients.lock().confirmed[lease] = Some(Instant::now());
                }
                Ok(())
            });
        }
    }
    granters.join_all().await.into_iter().collect()
}

/// Renews `leases` until the task is dropped.
async fn keep_alive(clients: Shared, leases: Range<usize>) {
    loop {
        if let Err(error) = run_stream(&clients, &leases).await {
            eprintln!("a keep-alive stream failed: {error:#}");
            clients.lock().stream_errors += 1;
            sleep(TICK).await;
        }
    }
}

/// Renews `leases` on one stream. Returns `Ok` when the streams must move to another node.
async fn run_stream(clients: &Shared, leases: &Range<usize>) -> Result<()> {
    let address = clients.lock().follower.clone();
    let node = connect(&address).await?.with_header("hasleader", "true".to_owned());
    let mut stream = node.open::<LeaseKeepAliveRequest, LeaseKeepAliveResponse>(KEEP_ALIVE)?;
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            _ = ticks.tick() => {
                let clients = clients.lock();
                if clients.follower != address {
                    return Ok(());
                }
                if let Some(batch) = clients.due_renewals(leases.clone()) {
                    stream.send_bytes(batch);
                }
            }
            answer = stream.next() => {
                let answer = answer?.context("the node closed the stream")?;
                clients.lock().note(&answer)?;
            }
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Clients> {
        self.0.lock().expect("no task panics while it holds the lock")
    }
}

impl Clients {
    /// Encodes the due renewals as gRPC messages in one buffer, which needs only one write.
    fn due_renewals(&self, leases: Range<usize>) -> Option<Bytes> {
        let (now, mut batch) = (Instant::now(), Vec::new());
        for lease in leases.filter(|&lease| self.confirmed[lease].is_some_and(|at| now - at >= TTL / 3)) {
            let request = LeaseKeepAliveRequest { id: id(lease) };
            batch.push(0);
            batch.extend_from_slice(&(request.encoded_len() as u32).to_be_bytes());
            request.encode_raw(&mut batch);
        }
        (!batch.is_empty()).then(|| batch.into())
    }

    fn note(&mut self, answer: &LeaseKeepAliveResponse) -> Result<()> {
        let confirmed = usize::try_from(answer.id - 1).ok().and_then(|lease| self.confirmed.get_mut(lease));
        let confirmed =
            confirmed.with_context(|| format!("a response refers to the unknown lease {}", answer.id))?;
        let now = Instant::now();
        self.longest_gap = self.longest_gap.max(now - confirmed.unwrap_or(now));
        *confirmed = (answer.ttl > 0).then_some(now);
        self.renewals += u64::from(answer.ttl > 0);
        Ok(())
    }
}

/// The id of the lease at a position. The id 0 would let the node choose one.
const fn id(position: usize) -> i64 {
    position as i64 + 1
}
