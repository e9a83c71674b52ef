//! The expensive operations (*events*) that the `turns` benchmark triggers. Their cost grows with the number of keys,
//! leases or watches.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::{
    DeleteRangeRequest, LeaseRevokeRequest, MoveLeaderRequest, PutRequest, RangeRequest, RangeResponse,
    WatchCreateRequest,
};
use kv_client::{Client, Options};
use tokio::task::JoinSet;

use crate::cluster::{Roles, connect};
use crate::endpoint::Endpoint;
use crate::testkit::requests::{
    LONG_LEASE, RANGE, REVOKE, TXN, fill, grant, key, list, prefix_end, put, transaction,
};
use crate::watches::{self, Watches};

const PREFIX: &str = "/many/";
const VALUE: &[u8] = &[b'v'; 16];

/// The number of concurrent grants.
const GRANTERS: usize = 1000;

/// The number of puts in the watched transaction.
const PUTS: usize = 1000;

/// The maximum number of watches that match all puts. Each other watch has its own key.
const PREFIX_WATCHES: usize = 2000;
const WATCH_CONNECTIONS: usize = 16;

/// The memory budget for each watch. It is generous, because a connection gets only a part of the budget.
const WATCH_KIB: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Event {
    LeaderChange,
    Delete,
    Revoke,
    Watches,
}

/// An event whose keys, leases or watches exist.
pub(super) enum Prepared {
    LeaderChange,
    Delete,
    Revoke {
        lease: i64,
    },
    /// Each task returns its connection when its events have arrived.
    Watches {
        receivers: JoinSet<Result<Watches>>,
        done: Vec<Watches>,
    },
}

impl Event {
    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::LeaderChange => "leader change with N leases",
            Self::Delete => "delete of N keys",
            Self::Revoke => "revocation of a lease with N keys",
            Self::Watches => "transaction of 1,000 puts with N watches",
        }
    }

    pub(super) fn memory_flag(self, size: usize) -> Option<String> {
        (self == Self::Watches).then(|| format!("--request-memory={}MiB", 1024 + size * WATCH_KIB / 1024))
    }

    /// The address of the node that leads after the event.
    pub(super) fn next_leader(self, roles: &Roles) -> &str {
        if self == Self::LeaderChange { &roles.follower } else { &roles.leader }
    }

    pub(super) async fn prepare(self, leader: &str, size: usize) -> Result<Prepared> {
        let node = connect(leader).await?;
        let keys = |lease| fill(&node, size, move |number| PutRequest { lease, ..numbered_put(number) });
        match self {
            Self::LeaderChange => grant_leases(leader, size).await.map(|()| Prepared::LeaderChange),
            Self::Delete => keys(0).await.map(|()| Prepared::Delete),
            Self::Revoke => {
                let lease = grant(&node).await?;
                keys(lease).await.map(|()| Prepared::Revoke { lease })
            }
            Self::Watches => {
                let connections = (0..WATCH_CONNECTIONS).map(|first| create_watches(leader, first, size));
                let receivers = try_join_all(connections).await?.into_iter().map(receive).collect();
                Ok(Prepared::Watches { receivers, done: Vec::new() })
            }
        }
    }
}

impl Prepared {
    /// Causes the event, and waits for its effect.
    pub(super) async fn perform(&mut self, roles: &Roles) -> Result<()> {
        let leader = connect(&roles.leader).await?;
        match self {
            Self::LeaderChange => {
                let follower = Endpoint::plaintext(&roles.follower);
                let header = follower.status().await?.header.context("a status has no header")?;
                let request = MoveLeaderRequest { target_id: header.member_id };
                // A transfer can fail because the successor stalls. The new terms and the waits show that.
                if let Err(error) =
                    leader.call::<_, ()>("etcdserverpb.Maintenance/MoveLeader", &request).await
                {
                    ensure!(
                        follower.status().await?.raft_term > roles.term,
                        "cannot move the leader: {error}"
                    );
                    eprintln!("  the leadership transfer started a new term but failed: {error}");
                }
                return Ok(());
            }
            Self::Watches { receivers, done } => {
                let puts = transaction((0..PUTS).map(numbered_put).map(Request::RequestPut));
                leader.call::<_, ()>(TXN, &puts).await?;
                // The connections stay open, because the removal of the watches is not part of the event.
                while let Some(watches) = receivers.join_next().await {
                    done.push(watches??);
                }
                return Ok(());
            }
            Self::Delete => {
                let all =
                    DeleteRangeRequest { key: PREFIX.into(), range_end: prefix_end(PREFIX), prev_kv: false };
                leader.call::<_, ()>("etcdserverpb.KV/DeleteRange", &all).await?;
            }
            Self::Revoke { lease } => {
                leader.call::<_, ()>(REVOKE, &LeaseRevokeRequest { id: *lease }).await?
            }
        }
        let left: RangeResponse =
            leader.call(RANGE, &RangeRequest { count_only: true, ..list(PREFIX) }).await?;
        ensure!(left.count == 0, "{} keys are left in {PREFIX}, expected 0", left.count);
        Ok(())
    }
}

fn numbered_put(number: usize) -> PutRequest {
    put(key(PREFIX, number), VALUE)
}

/// Uses the native protocol, which is faster than gRPC.
async fn grant_leases(leader: &str, count: usize) -> Result<()> {
    let options = Options { deadline: Duration::from_mins(1), ..Options::default() };
    let client = Client::new([leader], options)?;
    let ttl = Duration::from_secs(LONG_LEASE.ttl.cast_unsigned());
    let mut granters = JoinSet::new();
    for first in 0..GRANTERS {
        let client = client.clone();
        granters.spawn(async move {
            for _ in (first..count).step_by(GRANTERS) {
                client.grant_lease(0, ttl).await.context("cannot grant a lease")?;
            }
            Ok(())
        });
    }
    granters.join_all().await.into_iter().collect()
}

/// Creates one connection's share of `size` watches. Also returns the number of events that they will get.
async fn create_watches(leader: &str, first: usize, size: usize) -> Result<(Watches, usize)> {
    let prefixes = PREFIX_WATCHES.min(size / 50);
    // Each item is the number of the watched key, or `None` for the prefix.
    let share = (first..size).step_by(WATCH_CONNECTIONS).map(|watch| watch.checked_sub(prefixes));
    let events = share.clone().map(|number| number.map_or(PUTS, |number| usize::from(number < PUTS))).sum();
    let requests = share.map(|number| match number {
        Some(number) => WatchCreateRequest { key: key(PREFIX, number), ..WatchCreateRequest::default() },
        None => watches::of_prefix(PREFIX),
    });
    Ok((Watches::create(&Endpoint::plaintext(leader), requests).await?, events))
}

async fn receive((mut watches, expected): (Watches, usize)) -> Result<Watches> {
    let mut received = 0;
    while received < expected {
        received += watches.next().await?.events.len();
    }
    ensure!(received == expected, "a connection received {received} events, expected {expected}");
    Ok(watches)
}
