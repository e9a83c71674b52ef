//! Keeps the copied leases alive in the new cluster while their owners are still connected to etcd.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use kv_client::{Client, Error, Rejection};
use parking_lot::Mutex;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

/// How often to check for leases that are due for renewal.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum number of leases that are renewed or read at the same time.
pub(super) const MAX_CONCURRENCY: usize = 100;

type LeaseMap = Arc<Mutex<BTreeMap<i64, Lease>>>;

struct Lease {
    ttl: Duration,
    /// The time of the next renewal.
    due: Instant,
    /// Whether the lease has expired in the new cluster.
    is_expired: bool,
}

/// The copied leases. Renewal stops when this is dropped.
pub(super) struct Leases {
    client: Client,
    leases: LeaseMap,
    renewal_task: JoinHandle<()>,
}

impl Leases {
    /// Starts the background renewal task.
    pub(super) fn new(client: &Client) -> Self {
        let leases = LeaseMap::default();
        let renewal_task = tokio::spawn(renew_loop(client.clone(), Arc::clone(&leases)));
        Self { client: client.clone(), leases, renewal_task }
    }

    pub(super) fn contains(&self, id: i64) -> bool {
        self.leases.lock().contains_key(&id)
    }

    pub(super) fn add(&self, id: i64, ttl: Duration) {
        self.leases.lock().insert(id, Lease { ttl, due: Instant::now() + ttl / 3, is_expired: false });
    }

    /// Adds a lease for immediate renewal. Used for leases that predate the import and may be about to expire.
    pub(super) fn add_due(&self, id: i64, ttl: Duration) {
        self.leases.lock().insert(id, Lease { ttl, due: Instant::now(), is_expired: false });
    }

    /// Returns the id and the TTL of each lease.
    pub(super) fn all(&self) -> Vec<(i64, Duration)> {
        self.leases.lock().iter().map(|(id, lease)| (*id, lease.ttl)).collect()
    }

    pub(super) async fn renew_all(&self) -> Result<(), Error> {
        run_batched(self.all().into_iter().map(|(id, _)| self.client.renew_lease(id.cast_unsigned()))).await
    }

    /// Returns the leases that have expired in the new cluster.
    pub(super) fn expired(&self) -> Vec<i64> {
        self.leases.lock().iter().filter(|(_, lease)| lease.is_expired).map(|(id, _)| *id).collect()
    }

    pub(super) fn forget(&self, id: i64) {
        self.leases.lock().remove(&id);
    }

    /// Revokes each copied lease that is not in `existing`, the set of leases that etcd still has.
    pub(super) async fn revoke_all_except(&self, existing: &BTreeSet<i64>) {
        let ended: Vec<_> = self.leases.lock().keys().filter(|id| !existing.contains(id)).copied().collect();
        for id in ended {
            self.forget(id);
            // Errors are ignored, because the lease may already have expired.
            drop(self.client.revoke_lease(id.cast_unsigned()).await);
        }
    }
}

impl Drop for Leases {
    fn drop(&mut self) {
        self.renewal_task.abort();
    }
}

/// Runs the requests, [`MAX_CONCURRENCY`] at a time.
pub(super) async fn run_batched<T>(
    mut requests: impl Iterator<Item: Future<Output = Result<T, Error>>>,
) -> Result<(), Error> {
    while !try_join_all(requests.by_ref().take(MAX_CONCURRENCY)).await?.is_empty() {}
    Ok(())
}

async fn renew_loop(client: Client, leases: LeaseMap) {
    loop {
        let is_due = |(_, lease): &(&i64, &Lease)| !lease.is_expired && lease.due <= Instant::now();
        let due: Vec<_> =
            leases.lock().iter().filter(is_due).map(|(id, _)| *id).take(MAX_CONCURRENCY).collect();
        let is_idle = due.len() < MAX_CONCURRENCY;
        let renewals = due.into_iter().map(|id| {
            let client = client.clone();
            async move { (id, client.renew_lease(id.cast_unsigned()).await) }
        });
        let mut renewals: JoinSet<_> = renewals.collect();
        while let Some(Ok((id, renewed))) = renewals.join_next().await {
            match (renewed, leases.lock().get_mut(&id)) {
                (Ok(_), Some(lease)) => lease.due = Instant::now() + lease.ttl / 3,
                (Err(Error::Rejected(Rejection::LeaseUnknown { .. })), Some(lease)) => {
                    lease.is_expired = true
                }
                // After any other error, the lease is still due for renewal, so the outer loop retries.
                _ => {}
            }
        }
        if is_idle {
            sleep(POLL_INTERVAL).await;
        }
    }
}
