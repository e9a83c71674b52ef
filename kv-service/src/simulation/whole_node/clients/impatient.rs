//! Clients that cancel their calls or let them time out at random points, and repeat some on other members.

use std::time::Duration;

use bytes::Bytes;
use kv_client::etcd::v3electionpb::{LeaderKey, ProclaimRequest, ProclaimResponse};
use tokio::time::sleep;

use super::Client;
use super::keys::read_all;
use super::leases::LOCK;
use crate::simulation::testkit::etcd_client::Failure;
use crate::simulation::testkit::etcd_client::calls::Attempt;
use crate::simulation::testkit::etcd_client::requests::{put, transaction};
use crate::simulation::whole_node::ledger::{CallNumber, require};

/// The time within which a healthy cluster removes the key of a failed lock call.
const REMOVAL_TIME: Duration = Duration::from_millis(1500);

impl Client {
    /// Makes a recorded call to any node. `call` gets the value that it may write.
    async fn call_impatiently<T>(
        &mut self,
        call: impl AsyncFnOnce(Attempt<'_>, Bytes) -> Result<T, Failure>,
    ) -> (CallNumber, Result<T, Failure>) {
        let node = self.any_node();
        let max_ms = self.dice.pick(&[80, 400, 2500]);
        let patience = Duration::from_millis(1 + self.dice.below(max_ms));
        let needs_leader = self.dice.chance(200);
        let has_deadline = self.dice.chance(500);
        let endpoint = self.endpoints[node].clone();
        let attempt = match has_deadline {
            true => {
                Attempt { endpoint: &endpoint.with_deadline(patience), needs_leader, timeout: 2 * patience }
            }
            false => Attempt { endpoint: &endpoint, needs_leader, timeout: patience },
        };
        let (number, value) = self.ledger.borrow_mut().begin_call(node);
        let result = call(attempt, value).await;
        let mut ledger = self.ledger.borrow_mut();
        ledger.end_call(number);
        match &result {
            Err(Failure::Timeout) => ledger.count("cancelled calls"),
            Err(failure) if has_deadline && is_timeout(failure) => ledger.count("timed-out calls"),
            _ => {}
        }
        (number, result)
    }

    /// Sends a plain put, or a transaction that needs permits.
    pub(super) async fn write_impatiently(&mut self) {
        let reads_range = self.dice.chance(600);
        let write = async |attempt: Attempt<'_>, value| {
            let operations = [put("k/impatient".into(), value, 0, false)];
            let read = reads_range.then(|| read_all(0, false));
            attempt.transact(&transaction(operations.into_iter().chain(read))).await
        };
        _ = self.call_impatiently(write).await;
        self.sleep_up_to(300).await;
    }

    /// Competes for the lock with a new lease, in up to four calls.
    pub(super) async fn lock_impatiently(&mut self) {
        let (_, Ok(granted)) = self.call_impatiently(async |attempt, _| attempt.grant(6).await).await else {
            return;
        };
        let lease = granted.id;
        let mut failed = Vec::new();
        for _ in 0..=self.dice.below(4) {
            // The documented race: a member still works on an earlier call, because it has not noticed its end.
            let may_race = !failed.iter().all(|call| self.ledger.borrow().is_over(*call));
            let is_campaign = self.dice.chance(700);
            let lock = async |attempt: Attempt<'_>, value| {
                attempt.lock(LOCK.into(), lease, is_campaign.then_some(value)).await
            };
            match self.call_impatiently(lock).await {
                (_, Ok(locked)) => {
                    if !failed.is_empty() {
                        self.ledger.borrow_mut().count("locks after a retry");
                    }
                    failed.clear();
                    self.hold_lock(locked.key, lease, may_race).await;
                    break;
                }
                (number, Err(failure)) => {
                    let ledger = self.ledger.borrow();
                    let has_lost_key =
                        failure.to_string().contains("session is expired") && ledger.is_alive(lease);
                    require!(ledger, !has_lost_key || may_race, "WaiterKeepsKey", "lease {lease}: {failure}");
                    failed.push(number);
                }
            }
            self.sleep_up_to(300).await;
        }
        if failed.len() == 1 && self.ledger.borrow().is_healthy {
            self.check_key_removal(lease).await;
        }
        self.ledger.borrow_mut().record_unlock(lease);
        self.ledger.borrow_mut().record_revoke(lease);
        _ = self.call_impatiently(async |attempt, _| attempt.revoke(lease).await).await;
    }

    /// Proclaims a value, and requires that it stays.
    async fn hold_lock(&mut self, key: Bytes, lease: i64, may_race: bool) {
        self.ledger.borrow_mut().record_lock(LOCK, key.clone(), lease);
        let current = |client: &Self| client.ledger.borrow().keys(client.revision(), &key).next().cloned();
        let Some(pair) = current(self) else { return };
        let leader = LeaderKey { name: LOCK.into(), key: key.clone(), rev: pair.create_revision, lease };
        let proclaim = async |attempt: Attempt<'_>, value: Bytes| {
            let request = ProclaimRequest { leader: Some(leader), value: value.clone() };
            attempt.call::<ProclaimResponse>("v3electionpb.Election/Proclaim", &request).await.map(|_| value)
        };
        let (_, proclaimed) = self.call_impatiently(proclaim).await;
        self.sleep_up_to(2000).await;
        if let (Ok(value), Some(pair)) = (proclaimed, current(self)) {
            let mut ledger = self.ledger.borrow_mut();
            require!(ledger, pair.value == value || may_race, "ValueStays", "{value:?} became {pair:?}");
            ledger.count("proclamations");
        }
    }

    /// Requires the key of a failed call to be gone, unless it is the oldest: the call may have won as it was cancelled.
    async fn check_key_removal(&mut self, lease: i64) {
        sleep(REMOVAL_TIME).await;
        let mut ledger = self.ledger.borrow_mut();
        let mut keys: Vec<_> = ledger.keys(ledger.revision(), LOCK).cloned().collect();
        keys.sort_by_key(|pair| pair.create_revision);
        let waiting = keys.iter().skip(1).find(|pair| pair.lease == lease);
        require!(ledger, waiting.is_none(), "KeyRemoved", "a failed call has left {waiting:?}");
        ledger.count("failed lock calls");
    }
}

fn is_timeout(failure: &Failure) -> bool {
    let text = failure.to_string();
    text.contains("timed out") || text.contains("deadline exceeded")
}
