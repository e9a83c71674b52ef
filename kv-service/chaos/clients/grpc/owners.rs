//! The gRPC clients that own leases. An owner renews a few leases on one stream for some time. Then the owner
//! revokes each lease, or lets it expire.

use std::time::Duration;

use kv_client::command::{Operation, Put, Transaction};
use raft_core::rng::Rng;
use tokio::time::{Instant, sleep, timeout};

use super::{Client, endpoints};
use crate::clients::Shared;
use crate::record::{Lease, Protocol, Record};
use crate::testkit::etcd_client::{Endpoint, Failure, Stream, calls::RENEW_EVERY, choose};

/// Must be less than the slack that `judge` allows for late expiry: a paused node can still apply an abandoned renewal,
/// which extends the lease by one TTL.
const TTL: Duration = Duration::from_secs(2);
const MAX_LEASES: u64 = 3;
const MAX_KEEP_ALIVE_MS: u64 = 6000;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Creates and renews leases until the run is stopped.
pub(super) async fn run(mut client: Client) -> Record {
    let (mut finished, renewal_endpoints) = (Vec::new(), endpoints(&client.shared));
    while !client.shared.is_stopped() {
        let mut leases = Vec::new();
        for _ in 0..=client.rng.below(MAX_LEASES) {
            leases.extend(client.grant(&mut finished).await);
        }
        let time = Duration::from_millis(client.rng.below(MAX_KEEP_ALIVE_MS));
        _ = timeout(time, keep_alive(&renewal_endpoints, client.rng.next_u64(), &mut leases, &client.shared))
            .await;
        for lease in leases {
            let should_revoke = client.rng.below(3) == 0;
            finished.push(client.release(lease, should_revoke).await);
        }
    }
    Record { calls: client.calls, leases: finished, ..Record::default() }
}

impl Client {
    /// Creates a lease with a key, whose deletion shows the judge when the lease has ended. If the lease may
    /// lack this key, adds the lease to `abandoned` and returns `None`.
    pub(super) async fn grant(&mut self, abandoned: &mut Vec<Lease>) -> Option<Lease> {
        let renewed = self.shared.now();
        let granting =
            async { self.attempt_at_any(TTL).await?.grant(TTL.as_secs().cast_signed()).await.ok() };
        let Some(id) = granting.await.map(|granted| granted.id) else {
            sleep(RETRY_DELAY).await;
            return None;
        };
        let lease = Lease {
            owner: self.number,
            protocol: Protocol::Grpc,
            id: id.cast_unsigned(),
            ttl: TTL,
            renewed_at: renewed,
            renewals: 0,
            revoked_at: None,
            not_found_at: None,
            abandoned_at: renewed,
        };
        let (key, value) = (format!("o/{id:x}/0"), self.shared.next_id().to_string());
        let put = Put {
            key: key.as_bytes(),
            value: Some(value.as_bytes()),
            lease: Some(lease.id),
            previous: false,
        };
        if self.transact(Transaction::of(Operation::Put(put))).await.is_some() {
            return Some(lease);
        }
        abandoned.push(self.release(lease, false).await);
        None
    }

    /// Stops using a lease, and returns its record.
    pub(super) async fn release(&mut self, mut lease: Lease, should_revoke: bool) -> Lease {
        if should_revoke {
            lease.revoked_at = Some(self.shared.now());
            if let Some(attempt) = self.attempt_at_any(TTL).await {
                // Errors are ignored, because a lease that is not revoked expires by itself.
                _ = attempt.revoke(lease.id.cast_signed()).await;
            }
        }
        Lease { abandoned_at: self.shared.now(), ..lease }
    }
}

/// Renews `leases` until all have ended. If a stream fails, continues at another node.
pub(super) async fn keep_alive(endpoints: &[Endpoint], seed: u64, leases: &mut [Lease], shared: &Shared) {
    let mut rng = Rng::new(seed);
    loop {
        let Some(node) = choose(endpoints, &mut rng).await else { continue };
        match renew_at(&endpoints[node], leases, shared).await {
            Ok(()) => return,
            // The Go client opens a new stream after any error.
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

async fn renew_at(endpoint: &Endpoint, leases: &mut [Lease], shared: &Shared) -> Result<(), Failure> {
    let mut stream = Stream::keep_alive(endpoint).await?;
    loop {
        let alive: Vec<_> = leases.iter_mut().filter(|lease| lease.not_found_at.is_none()).collect();
        if alive.is_empty() {
            return Ok(());
        }
        let began = shared.now();
        alive.iter().for_each(|lease| stream.renew(lease.id.cast_signed()));
        for lease in alive {
            let response = stream.next(Instant::now() + RENEW_EVERY).await?.ok_or(Failure::Timeout)?;
            match (response.id.cast_unsigned() == lease.id, response.ttl.cast_unsigned()) {
                (true, 0) => lease.not_found_at = Some(shared.now()),
                (true, ttl) if ttl == TTL.as_secs() => {
                    (lease.renewed_at, lease.renewals) = (began, lease.renewals + 1)
                }
                _ => shared
                    .record_violation(format!("wrong response to a lease renewal: {response:?}\n{lease}")),
            }
        }
        sleep(RENEW_EVERY).await;
    }
}
