//! The kinds of abusive client traffic (*noise*) that the isolation test sends, and how much of each.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use futures_util::future::{join_all, try_join_all};
use kv_client::Client;
use kv_client::command::ROOT;
use kv_client::etcd::etcdserverpb::LeaseKeepAliveRequest;
use tokio::time::{sleep, timeout};

use crate::testkit::http2::Connection;
use crate::testkit::noise::Noise;
use crate::testkit::noise::Protocol::{Grpc, Json, Native};
use crate::testkit::noise::requests::watch;
use crate::testkit::requests::{KEEP_ALIVE, WATCH};

/// The prefix of the keys that the sorted ranges read, and that the large delete removes.
const KEYS: &str = "noise/keys/";
const WATCHED: &str = "noise/watched/";
const LEASED: &str = "noise/leased/";
/// The timeout of a step that must succeed.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// With 32 ranges of this many keys, a transaction stays just within the limit of visited keys.
const ADMITTED_KEYS: usize = 62_000;

/// The kinds run in this order. Those that add data or connections come late, because they raise the memory allowance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    Burst,
    UnreadAnswers,
    UnreadRenewals,
    IdleStreams,
    SlowReaders,
    IncompleteRequests,
    ManyWatches,
    UnreadRanges,
    SortedTransaction,
    LargeDelete,
    LargeRevocation,
    ManyConnections,
    ManyLeases,
    WrongPasswords,
}

impl Kind {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied()
    }

    pub(crate) fn name(self) -> String {
        self.to_possible_value().expect("no kind is hidden").get_name().to_owned()
    }

    /// Returns how often the kind moves leadership.
    pub(super) fn transfers(self) -> u64 {
        (self == Self::ManyLeases).into()
    }

    /// Returns the TTL of the quiet clients' leases. A node may need 3 s to close a connection that ties up memory.
    pub(super) const fn lease_ttl(self) -> Duration {
        Duration::from_secs(if self.holds_resources() { 4 } else { 2 })
    }

    const fn holds_resources(self) -> bool {
        self.only_holds_resources() || matches!(self, Self::ManyWatches | Self::UnreadRanges)
    }

    /// Whether this kind only ties up resources, and has no step that must succeed.
    const fn only_holds_resources(self) -> bool {
        matches!(
            self,
            Self::UnreadAnswers
                | Self::UnreadRenewals
                | Self::IdleStreams
                | Self::SlowReaders
                | Self::IncompleteRequests
        )
    }
}

#[derive(Clone, Copy)]
pub(super) struct Scale {
    pub(super) percent: usize,
    /// The limit of open files of this program and of the nodes.
    pub(super) descriptors: usize,
}

impl Scale {
    const fn scaled(self, full: usize) -> usize {
        (full * self.percent).div_ceil(100)
    }

    /// Scales `full`, but not below a quarter. With less noise, a node that buffers without bound would still fit in
    /// the slack of the memory allowance.
    fn scaled_with_floor(self, full: usize) -> usize {
        self.scaled(full).max(full / 4)
    }

    pub(super) fn budget_mib(self) -> usize {
        self.scaled_with_floor(256)
    }

    /// Returns the time for which the noisy client keeps its connections after it has sent everything.
    fn hold_time(self) -> Duration {
        Duration::from_millis(self.scaled(5000).max(500) as u64)
    }

    pub(super) fn timeout_for(self, kind: Kind) -> Duration {
        if kind.only_holds_resources() || kind == Kind::WrongPasswords {
            2 * self.hold_time()
        } else {
            STEP_TIMEOUT
        }
    }
}

/// The state that the kinds of one round share.
pub(super) struct NoiseGenerator {
    pub(super) scale: Scale,
    /// The number of keys with the prefix [`KEYS`].
    keys: usize,
}

impl NoiseGenerator {
    pub(super) const fn new(scale: Scale) -> Self {
        Self { scale, keys: 0 }
    }

    /// Sends one kind of noise. The client `operator` moves leadership.
    pub(super) async fn generate(&mut self, kind: Kind, noise: &Noise, operator: &Client) -> Result<()> {
        let scale = self.scale;
        match kind {
            Kind::Burst => {
                noise.burst(WATCH, &watch("k"), 5000).await?;
                noise.burst(KEEP_ALIVE, &LeaseKeepAliveRequest { id: noise.grant().await? }, 5000).await?;
            }
            Kind::UnreadAnswers => {
                join_all(
                    [Grpc, Native, Json]
                        .map(|via| noise.unread_responses(via, scale.scaled_with_floor(1500))),
                )
                .await;
            }
            Kind::UnreadRenewals => noise.unread_renewals(scale.scaled_with_floor(8000)).await,
            Kind::IdleStreams => noise.idle_streams(scale.scaled_with_floor(128_000)).await,
            Kind::SlowReaders => {
                let readers = [(Grpc, 300), (Native, 60), (Json, 20)];
                join_all(readers.map(|(via, count)| noise.slow_readers(via, scale.scaled_with_floor(count))))
                    .await;
            }
            Kind::IncompleteRequests => {
                let requests = [(Grpc, 128_000), (Native, 200), (Json, 200)];
                join_all(
                    requests
                        .map(|(via, count)| noise.incomplete_requests(via, scale.scaled_with_floor(count))),
                )
                .await;
            }
            Kind::ManyWatches => {
                for (via, count) in [(Json, 100), (Native, 4000), (Grpc, 20_000)] {
                    noise.many_watches(via, WATCHED, scale.scaled(count)).await;
                }
                noise.fill(WATCHED, 0..1000, 8, 0).await?;
            }
            Kind::UnreadRanges => noise.unread_ranges(KEYS, self.grow(noise, 500_000).await?, 30).await,
            Kind::SortedTransaction => {
                noise.sorted_transaction(KEYS, self.grow(noise, 500_000).await?).await?;
                let is_applied = noise.sorted_transaction(KEYS, scale.scaled(ADMITTED_KEYS)).await?;
                ensure!(
                    is_applied,
                    "the node rejected a transaction that is within the limit on visited keys"
                );
            }
            Kind::LargeDelete => {
                let keys = self.grow(noise, 1_000_000).await?;
                self.keys = 0;
                let deleted = noise.large_delete(KEYS).await?;
                ensure!(deleted == keys, "the node deleted {deleted} keys, expected {keys}");
            }
            Kind::LargeRevocation => noise.large_revocation(LEASED, scale.scaled(400_000)).await?,
            Kind::ManyConnections => {
                noise.idle_connections(b"", scale.scaled_with_floor(200)).await;
                connect(noise, scale.scaled_with_floor(10_000).min(scale.descriptors / 2)).await?;
            }
            Kind::ManyLeases => {
                noise.many_leases(scale.scaled(1_500_000)).await?;
                operator.move_leader(None).await.context("cannot move leadership")?;
            }
            Kind::WrongPasswords => noise.wrong_passwords(ROOT, scale.scaled_with_floor(40)).await,
        }
        if kind.holds_resources() || kind.transfers() > 0 {
            sleep(scale.hold_time()).await;
        }
        Ok(())
    }

    /// Adds keys up to the scaled value of `full`. Returns their number.
    async fn grow(&mut self, noise: &Noise, full: usize) -> Result<usize> {
        let keys = self.scale.scaled(full).max(self.keys);
        noise.fill(KEYS, self.keys..keys, 8, 0).await?;
        self.keys = keys;
        Ok(keys)
    }
}

/// Opens connections with a watch each. All of them must get an event.
async fn connect(noise: &Noise, count: usize) -> Result<()> {
    let mut watchers = noise.many_connections(WATCHED, count).await;
    ensure!(watchers.len() == count, "the node serves {} connections, expected {count}", watchers.len());
    noise.fill(WATCHED, 0..1, 8, 0).await?;
    let events = try_join_all(watchers.iter_mut().map(Connection::next_response));
    timeout(STEP_TIMEOUT, events).await.context("timed out waiting for a watch event")??;
    Ok(())
}
