//! Simulated clients that use leases and locks.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use kv_client::etcd::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tokio::time::Instant;

use super::{Client, keys::read_all};
use crate::simulation::testkit::etcd_client::calls::{KEEP_ALIVE, RENEW_EVERY};
use crate::simulation::testkit::etcd_client::{Failure, Stream, UNAVAILABLE, requests::transaction};
use crate::simulation::whole_node::ledger::require;

pub(super) const LOCK: &[u8] = b"lock";

impl Client {
    async fn grant(&mut self, ttl: i64) -> Result<i64, Failure> {
        let began = self.now();
        let granted = self.attempt_on_any().grant(ttl).await?;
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
        self.sleep_up_to(3000).await;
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
        while self.now() < until && self.in_fault_phase() && !leases.is_empty() {
            let node = self.any_node();
            if let Err(failure) = self.keep_alive(node, &mut leases, until).await {
                require!(
                    self.ledger.borrow(),
                    failure.is_unavailable(),
                    "LeaseLives",
                    "the keep-alive stream failed: {failure}"
                );
                self.sleep_up_to(200).await;
            }
        }
    }

    /// Sends a slow command, and counts the reads and renewals that complete before it is applied.
    pub(super) async fn overtake_long_command(&mut self) {
        let Ok(id) = self.grant(8).await else { return };
        self.sleep_up_to(1500).await;
        let (node, before) = (self.any_node(), self.revision());
        let is_slow = self.send_slow_write(node).await.is_err() && self.revision() > before;
        let committed = self.revision();
        let read = self.attempt_on(node).transact(&transaction([read_all(0, true)])).await;
        let renewal = self.renew_once(id).await;
        for (name, header) in [
            ("reads beside a long command", read.ok().and_then(|read| read.header)),
            ("renewals beside a long command", renewal.and_then(|renewal| renewal.header)),
        ] {
            if is_slow && header.is_some_and(|header| header.revision < committed) {
                self.ledger.borrow_mut().count(name);
            }
        }
        self.ledger.borrow_mut().record_revoke(id);
        _ = self.attempt_on_any().revoke(id).await;
        self.renew_once(id).await;
    }

    /// Renews the lease once, and returns the response on success.
    async fn renew_once(&mut self, id: i64) -> Option<LeaseKeepAliveResponse> {
        let (was_alive, sent_at) = (self.ledger.borrow().is_alive(id), self.now());
        self.ledger.borrow_mut().record_renewal(id);
        let response = self.attempt_on_any().call(KEEP_ALIVE, &LeaseKeepAliveRequest { id }).await;
        let response = response.ok().filter(|response: &LeaseKeepAliveResponse| response.ttl > 0)?;
        require!(self.ledger.borrow(), was_alive, "LeaseEnds", "lease {id} was renewed after it ended");
        self.ledger.borrow_mut().promise(id, sent_at + Duration::from_secs(response.ttl.cast_unsigned()));
        Some(response)
    }

    /// Renews `leases` on one stream, dropping any that no longer exist.
    async fn keep_alive(&self, node: usize, leases: &mut Vec<i64>, until: Duration) -> Result<(), Failure> {
        let mut stream = Stream::keep_alive(&self.endpoints[node]).await?;
        let mut waiting = VecDeque::new();
        while self.now() < until && self.in_fault_phase() {
            for &id in &*leases {
                self.ledger.borrow_mut().record_renewal(id);
                waiting.push_back((id, self.now()));
                stream.renew(id);
            }
            let next_round = Instant::now() + RENEW_EVERY;
            while let Some(LeaseKeepAliveResponse { id, ttl, .. }) = stream.next(next_round).await? {
                let (mut ledger, (expected, sent_at)) =
                    (self.ledger.borrow_mut(), waiting.pop_front().unwrap_or_default());
                require!(
                    ledger,
                    id == expected,
                    "LeaseLives",
                    "expected a response for lease {expected}, got one for lease {id}"
                );
                if ttl > 0 {
                    ledger.promise(id, sent_at + Duration::from_secs(ttl.cast_unsigned()));
                    ledger.count("renewals");
                } else {
                    require!(
                        ledger,
                        !ledger.is_alive(id) && !ledger.is_healthy,
                        "LeaseLives",
                        "lease {id} is gone despite being renewed"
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
        while result == Err(UNAVAILABLE) && self.in_fault_phase() {
            let value = if self.dice.chance(500) { None } else { Some(Bytes::new()) };
            let locked = self.attempt_on_any().lock(LOCK.into(), lease, value).await;
            result = locked.map(|locked| locked.key).map_err(|failure| failure.code());
            if result.is_err() {
                self.sleep_up_to(20).await;
            }
        }
        if let Ok(key) = result {
            self.ledger.borrow_mut().record_lock(LOCK, key.clone(), lease);
            self.sleep_up_to(1200).await;
            self.ledger.borrow_mut().record_unlock(lease);
            _ = self.attempt_on_any().unlock(key).await;
        }
        self.ledger.borrow_mut().record_revoke(lease);
        while self.in_fault_phase()
            && self.attempt_on_any().revoke(lease).await.is_err_and(|error| error.is_unavailable())
        {
            self.sleep_up_to(200).await;
        }
    }
}
