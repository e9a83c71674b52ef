//! The clients that own leases. An owner renews each of its leases for some time. Then the owner
//! revokes the lease, or lets it expire.

use std::time::Duration;

use kv_client::Error;
use kv_client::command::{Operation, Put, Transaction};
use raft_core::rng::Rng;
use tokio::time::sleep;

use super::Recorder;
use crate::record::{Lease, Protocol, Record};

const TTLS_MS: [u64; 3] = [1000, 2000, 4000];
/// An owner renews each lease a random number of times, which is less than this limit.
const MAX_RENEWALS: u64 = 8;
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) struct Owner {
    recorder: Recorder,
    rng: Rng,
}

impl Owner {
    pub(super) const fn new(recorder: Recorder, rng: Rng) -> Self {
        Self { recorder, rng }
    }

    /// Creates and renews one lease after the other until the run is stopped.
    pub(super) async fn run(mut self) -> Record {
        let mut leases = Vec::new();
        while !self.recorder.shared.is_stopped() {
            match self.hold_lease().await {
                Some(lease) => leases.push(lease),
                None => sleep(RETRY_DELAY).await,
            }
        }
        Record { calls: self.recorder.close().await, leases, ..Record::default() }
    }

    /// Creates a lease, renews it for some time, and returns its record. Returns `None` if the
    /// request for the lease has failed.
    async fn hold_lease(&mut self) -> Option<Lease> {
        let ttl = Duration::from_millis(TTLS_MS[self.rng.below(3) as usize]);
        let renewed = self.recorder.shared.now();
        let id = self.recorder.client.grant_lease(0, ttl).await.ok()?.value;
        let mut lease = Lease {
            owner: self.recorder.number,
            protocol: Protocol::Native,
            id,
            ttl,
            renewed_at: renewed,
            renewals: 0,
            abandoned_at: renewed,
            revoked_at: None,
            not_found_at: None,
        };
        self.set_keys(id).await;
        for _ in 0..self.rng.below(MAX_RENEWALS) {
            // The pause is 20% to 60% of the TTL. After half of the TTL without a renewal, the leader writes
            // the lease's deadline to the log. The longer pauses test renewals that arrive later.
            sleep(ttl * (2 + self.rng.below(5) as u32) / 10).await;
            self.renew(&mut lease).await;
            if lease.not_found_at.is_some() || self.recorder.shared.is_stopped() {
                break;
            }
            self.set_keys(id).await;
        }
        if self.rng.below(3) == 0 {
            lease.revoked_at = Some(self.recorder.shared.now());
            // Errors are ignored, because a lease that is not revoked expires by itself.
            _ = self.recorder.client.revoke_lease(id).await;
        }
        lease.abandoned_at = self.recorder.shared.now();
        Some(lease)
    }

    async fn renew(&self, lease: &mut Lease) {
        let began = self.recorder.shared.now();
        let client = self.recorder.client.clone().with_deadline(lease.ttl);
        match client.renew_lease(lease.id).await {
            Ok(_ttl) => (lease.renewed_at, lease.renewals) = (began, lease.renewals + 1),
            Err(Error::Rejected(_)) => lease.not_found_at = Some(self.recorder.shared.now()),
            // After any other error, the lease may still exist, so the next renewal may succeed.
            Err(_) => {}
        }
    }

    /// Sets one or two keys that belong to the lease.
    async fn set_keys(&mut self, lease: u64) {
        let value = self.recorder.shared.next_id().to_string();
        let keys = [0, 1].map(|number| format!("o/{lease:x}/{number}"));
        let count = 1 + self.rng.below(2) as usize;
        let puts = keys.iter().take(count).map(|key| {
            let (key, value) = (key.as_bytes(), Some(value.as_bytes()));
            Operation::Put(Put { key, value, lease: Some(lease), previous: false })
        });
        let then = puts.collect();
        self.recorder.transact(Transaction { then, ..Transaction::default() }).await;
    }
}
