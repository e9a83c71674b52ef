//! The clients of leases and locks.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use kv_client::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, RangeRequest, RangeResponse,
};
use kv_client::etcd::v3electionpb::{CampaignRequest, CampaignResponse};
use kv_client::etcd::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tokio::time::{Instant, timeout_at};

use super::keys::{range, transaction};
use super::{Client, Code, UNAVAILABLE};
use crate::simulation::whole_node::ledger::require;

/// The Go client checks at this interval which leases it must renew.
const RENEW_EVERY: Duration = Duration::from_millis(500);

const LOCK: &[u8] = b"lock";

impl Client {
    async fn grant(&mut self, ttl: i64) -> Result<i64, Code> {
        let began = self.now();
        let granted: LeaseGrantResponse =
            self.call("etcdserverpb.Lease/LeaseGrant", &LeaseGrantRequest { ttl, id: 0 }).await?;
        self.ledger
            .borrow_mut()
            .promise(granted.id, began + Duration::from_secs(granted.ttl.cast_unsigned()));
        Ok(granted.id)
    }

    pub(super) async fn abandon_lease(&mut self) {
        let (ttl, node) = (self.dice.pick(&[2, 3, 4]), self.any_node());
        if let Ok(lease) = self.grant(ttl).await {
            let request = transaction([self.put(format!("k/lease{lease}").into(), lease)]);
            _ = self.transact(node, &request).await;
        }
        self.pause(3000).await;
    }

    pub(super) async fn renew_leases(&mut self) {
        let mut leases = Vec::new();
        for ttl in [8, 4, 2]
            .into_iter()
            .filter(|ttl| *ttl > 2 || !self.ledger.borrow().is_healthy)
            .collect::<Vec<_>>()
        {
            leases.extend(self.grant(ttl).await);
        }
        let until = self.now() + self.dice.between(Duration::from_secs(2), Duration::from_secs(10));
        while self.now() < until && self.has_time() && !leases.is_empty() {
            let node = self.any_node();
            if let Err(code) = self.keep_alive(node, &mut leases, until).await {
                require!(
                    self.ledger.borrow(),
                    code == UNAVAILABLE,
                    "LeaseLives",
                    "a stream of renewals ends with the code {code}"
                );
                self.pause(200).await;
            }
        }
    }

    pub(super) async fn overtake_long_command(&mut self) {
        let Ok(id) = self.grant(8).await else { return };
        self.pause(1500).await;
        let (node, before) = (self.any_node(), self.revision());
        let is_slow = self.write_long(node).await.is_err() && self.revision() > before;
        let (committed, read) = (self.revision(), RangeRequest { serializable: true, ..range("k/", 0) });
        let read = self.call_at::<_, RangeResponse>(node, "etcdserverpb.KV/Range", &read).await;
        let renewal = self.renew_once(id).await;
        for (name, header) in [
            ("reads beside a long command", read.ok().and_then(|read| read.header)),
            ("renewals beside a long command", renewal.and_then(|renewal| renewal.header)),
        ] {
            if is_slow && header.is_some_and(|header| header.revision < committed) {
                self.ledger.borrow_mut().count(name);
            }
        }
        self.ledger.borrow_mut().revoking(id);
        _ = self
            .call::<_, LeaseRevokeResponse>("etcdserverpb.Lease/LeaseRevoke", &LeaseRevokeRequest { id })
            .await;
        self.renew_once(id).await;
    }

    /// Returns the answer if the cluster has renewed the lease.
    async fn renew_once(&mut self, id: i64) -> Option<LeaseKeepAliveResponse> {
        let (was_alive, sent_at) = (self.ledger.borrow().is_alive(id), self.now());
        self.ledger.borrow_mut().renewing(id);
        let answer = self.call("etcdserverpb.Lease/LeaseKeepAlive", &LeaseKeepAliveRequest { id }).await;
        let answer = answer.ok().filter(|answer: &LeaseKeepAliveResponse| answer.ttl > 0)?;
        require!(self.ledger.borrow(), was_alive, "LeaseEnds", "lease {id} was renewed after its end");
        self.ledger.borrow_mut().promise(id, sent_at + Duration::from_secs(answer.ttl.cast_unsigned()));
        Some(answer)
    }

    /// Renews leases on one stream, and removes those that have ended.
    async fn keep_alive(&mut self, node: usize, leases: &mut Vec<i64>, until: Duration) -> Result<(), Code> {
        let mut call =
            self.open::<_, LeaseKeepAliveResponse>(node, "etcdserverpb.Lease/LeaseKeepAlive", true).await?;
        let mut waiting = VecDeque::new();
        while self.now() < until && self.has_time() {
            for &id in &*leases {
                self.ledger.borrow_mut().renewing(id);
                waiting.push_back((id, self.now()));
                call.send(&LeaseKeepAliveRequest { id });
            }
            let next_round = Instant::now() + RENEW_EVERY;
            while let Ok(answer) = timeout_at(next_round, call.next()).await {
                let LeaseKeepAliveResponse { id, ttl, .. } =
                    answer.map_err(|error| self.failed(node, &error))?.ok_or(UNAVAILABLE)?;
                let (mut ledger, (expected, sent_at)) =
                    (self.ledger.borrow_mut(), waiting.pop_front().unwrap_or_default());
                require!(
                    ledger,
                    id == expected,
                    "LeaseLives",
                    "the answer for lease {expected} is about lease {id}"
                );
                if ttl > 0 {
                    ledger.promise(id, sent_at + Duration::from_secs(ttl.cast_unsigned()));
                    ledger.count("renewals");
                } else {
                    require!(
                        ledger,
                        !ledger.is_alive(id) && !ledger.is_healthy,
                        "LeaseLives",
                        "the renewed lease {id} is gone"
                    );
                    leases.retain(|lease| *lease != id);
                }
            }
        }
        Ok(())
    }

    /// Takes the lock with a new lease, holds it for a while, and releases it.
    pub(super) async fn take_lock(&mut self) {
        let ttl = self.dice.pick(&[3, 10, 10]);
        let Ok(lease) = self.grant(ttl).await else { return };
        let mut result = Err(UNAVAILABLE);
        while result == Err(UNAVAILABLE) && self.has_time() {
            result = self.lock(lease).await;
            if result.is_err() {
                self.pause(20).await;
            }
        }
        if let Ok(key) = result {
            self.ledger.borrow_mut().locked(LOCK, key.clone(), lease);
            self.pause(1200).await;
            self.ledger.borrow_mut().releasing(lease);
            _ = self.call::<_, UnlockResponse>("v3lockpb.Lock/Unlock", &UnlockRequest { key }).await;
        }
        self.ledger.borrow_mut().revoking(lease);
        let revoke = LeaseRevokeRequest { id: lease };
        while self.has_time()
            && self.call::<_, LeaseRevokeResponse>("etcdserverpb.Lease/LeaseRevoke", &revoke).await
                == Err(UNAVAILABLE)
        {
            self.pause(200).await;
        }
    }

    async fn lock(&mut self, lease: i64) -> Result<Bytes, Code> {
        if self.dice.chance(500) {
            let locked: LockResponse =
                self.call("v3lockpb.Lock/Lock", &LockRequest { name: LOCK.into(), lease }).await?;
            return Ok(locked.key);
        }
        let request = CampaignRequest { name: LOCK.into(), lease, value: Bytes::new() };
        let elected: CampaignResponse = self.call("v3electionpb.Election/Campaign", &request).await?;
        Ok(elected.leader.unwrap_or_default().key)
    }
}
