//! A noisy client, which sends batches of expensive requests on a fixed schedule.
//!
//! Each batch has its own connection, so the client continues after a refusal or a closed connection. At most
//! one batch of each kind is open, so a slow server gets less noise instead of a growing queue.

use std::iter::repeat_n;
use std::time::Duration;

use anyhow::{Context, Result};
use kv_client::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest};
use kv_client::grpc::Grpc;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::tally::{Tally, Window};
use crate::endpoint::Endpoint;
use crate::testkit::http2::encode;
use crate::testkit::requests::{
    GRANT, KEEP_ALIVE, LONG_LEASE, RANGE, TXN, fill, key, list, put, transaction,
};

const PREFIX: &str = "/noise/";
const KEYS: usize = 20_000;
const LEASE: i64 = 1 << 40;

/// The time between two batches of the same kind.
const PERIOD: Duration = Duration::from_secs(1);

const SORTED_RANGES: usize = 4;
const UNREAD_RANGES: usize = 16;

/// The number of keys in an unread answer, which then has about 1 MiB.
const UNREAD_KEYS: usize = 3600;
const BURST_MESSAGES: usize = 5000;

#[derive(Clone, Copy, Debug)]
enum Kind {
    UnreadAnswers,
    Burst,
    SortingTransaction,
    SortedRanges,
}

pub(super) struct Noise(JoinSet<Tally>);

pub(super) async fn prepare(node: &Grpc) -> Result<()> {
    let lease = LeaseGrantRequest { id: LEASE, ..LONG_LEASE };
    node.call::<_, ()>(GRANT, &lease).await.context("cannot grant the lease of the noisy client")?;
    // The factor is a prime, so the values are a permutation that needs sorting.
    fill(node, KEYS, |number| put(key(PREFIX, number), format!("{:<256}", number * 7919 % KEYS))).await
}

impl Noise {
    pub(super) fn start(runtime: &Handle, node: &Endpoint, window: Window) -> Self {
        let mut tasks = JoinSet::new();
        let kinds = [Kind::UnreadAnswers, Kind::Burst, Kind::SortingTransaction, Kind::SortedRanges];
        for (position, kind) in (0..).zip(kinds) {
            tasks.spawn_on(kind.repeat(node.clone(), window.from + PERIOD * position / 5, window), runtime);
        }
        Self(tasks)
    }

    /// Waits for the last batches. The tally counts batches, and a failure is a refused batch.
    pub(super) async fn finish(self) -> Tally {
        self.0.join_all().await.into_iter().sum()
    }
}

impl Kind {
    async fn repeat(self, node: Endpoint, mut due: Instant, window: Window) -> Tally {
        let mut tally = Tally::default();
        while due < window.end {
            sleep_until(due).await;
            due += PERIOD;
            // Closing the connection ends a batch, even if the node has not answered it.
            let end = if matches!(self, Self::UnreadAnswers) { due.min(window.end) } else { window.end };
            match timeout_at(end, self.send(&node)).await {
                Ok(Err(error)) => tally.fail(1, error.context(format!("{self:?}"))),
                Ok(Ok(())) | Err(_) => tally.successes += 1,
            }
            due = due.max(Instant::now());
        }
        tally
    }

    async fn send(self, node: &Endpoint) -> Result<()> {
        let mut connection = node.open().await?;
        let (sort_order, sort_target) = (SortOrder::Descend.into(), SortTarget::Value.into());
        let sorted =
            repeat_n(RangeRequest { limit: 1, sort_order, sort_target, ..list(PREFIX) }, SORTED_RANGES);
        let answers = match self {
            Self::UnreadAnswers => {
                let large = encode(&RangeRequest { range_end: key(PREFIX, UNREAD_KEYS), ..list(PREFIX) });
                repeat_n(large, UNREAD_RANGES).for_each(|range| connection.call((), RANGE, range));
                connection.flush().await?;
                std::future::pending().await
            }
            Self::Burst => {
                let renewal = encode(&LeaseKeepAliveRequest { id: LEASE });
                connection.stream((), KEEP_ALIVE, repeat_n(renewal, BURST_MESSAGES));
                BURST_MESSAGES
            }
            Self::SortingTransaction => {
                let write = Request::RequestPut(put("/noisy", "v"));
                connection.call(
                    (),
                    TXN,
                    encode(&transaction(sorted.map(Request::RequestRange).chain([write]))),
                );
                1
            }
            Self::SortedRanges => {
                sorted.for_each(|range| connection.call((), RANGE, encode(&range)));
                SORTED_RANGES
            }
        };
        for _ in 0..answers {
            connection.next().await?.1.context("the node returned an error")?;
        }
        Ok(())
    }
}
