//! The clients that read, write and compact keys.

use bytes::Bytes;
use kv_client::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_client::etcd::etcdserverpb::request_op::Request::{self, RequestPut, RequestRange};
use kv_client::etcd::etcdserverpb::*;
use kv_client::etcd::mvccpb::event::EventType;
use raft_core::state_machine::LONG_COST;

use super::Client;
use crate::simulation::testkit::etcd_client::requests::{
    self, delete, only_operation, prefix_range_end, transaction,
};
use crate::simulation::testkit::etcd_client::{Code, Failure, OUT_OF_RANGE};
use crate::simulation::whole_node::ledger::require;

/// The size of a bulk value. A revision with a few of these does not fit in one response.
const BULK_BYTES: usize = 24 << 10;

pub(super) fn read_all(revision: i64, serializable: bool) -> Request {
    requests::range("k/".into(), prefix_range_end("k/"), revision, serializable)
}

fn mod_revision_is(key: Bytes, revision: i64) -> Compare {
    requests::compare(key, CompareResult::Equal, CompareTarget::Mod, TargetUnion::ModRevision(revision))
}

impl Client {
    fn random_key(&mut self, group: &str) -> Bytes {
        format!("k/{group}{}", self.dice.below(3)).into()
    }

    pub(super) fn put(&mut self, key: Bytes, lease: i64) -> Request {
        requests::put(key, self.unique_value(), lease, true)
    }

    pub(super) async fn random_transaction(&mut self) {
        let (a, b, node) = (self.random_key("a"), self.random_key("b"), self.any_node());
        let past =
            (self.ledger.borrow().compacted() - 2 + self.dice.below(6) as i64).clamp(1, self.revision());
        let request = match self.dice.below(12) {
            0..3 => transaction([self.put(a, 0)]),
            3 => transaction([delete(a, Bytes::new(), true)]),
            4 => transaction([delete("k/".into(), "k/c".into(), true)]),
            5 => transaction([self.put(b, 0), delete(a, Bytes::new(), true), read_all(0, false)]),
            6 => {
                let written =
                    self.ledger.borrow().keys(self.revision(), &a).next().map_or(0, |pair| pair.mod_revision);
                let compare = vec![mod_revision_is(a.clone(), written)];
                let failure = transaction([read_all(0, false)]).success;
                TxnRequest { compare, failure, ..transaction([self.put(a, 0), self.put(b, 0)]) }
            }
            7 => transaction([self.put(a, 0), read_all(past, false)]),
            8 => transaction([read_all(0, true)]),
            _ => transaction([read_all(0, false)]),
        };
        _ = self.transact(node, &request).await;
    }

    pub(super) async fn write_bulk(&mut self) {
        for number in 0..4 {
            let (value, node) = (self.unique_value(), self.any_node());
            let (key, value) =
                (format!("k/long{number}").into(), value.repeat(BULK_BYTES / value.len()).into());
            _ = self.transact(node, &transaction([requests::put(key, value, 0, true)])).await;
        }
        let (key, node) = (self.random_key("a"), self.any_node());
        let request =
            transaction([self.put(key, 0), delete("k/long".into(), prefix_range_end("k/long"), true)]);
        _ = self.transact(node, &request).await;
        self.sleep_up_to(6000).await;
    }

    /// Sends a write transaction that has so many comparisons that the nodes treat it as slow, and apply it on another
    /// thread.
    pub(super) async fn send_slow_write(&mut self, node: usize) -> Result<(), Code> {
        let compare = vec![mod_revision_is("-".into(), 0); LONG_COST as usize];
        let key = self.random_key("a");
        let request = TxnRequest { compare, ..transaction([self.put(key, 0)]) };
        self.transact(node, &request).await
    }

    /// Runs a transaction and checks the response.
    pub(super) async fn transact(&mut self, node: usize, request: &TxnRequest) -> Result<(), Code> {
        let may_be_stale = matches!(only_operation(request), Some(RequestRange(range)) if range.serializable);
        let start_revision = if may_be_stale { 0 } else { self.revision() };
        let result = self.attempt_on(node).transact(request).await;
        let mut ledger = self.ledger.borrow_mut();
        for operation in request.success.iter().filter(|_| result.as_ref().is_err_and(Failure::is_repeatable))
        {
            if let Some(RequestPut(put)) = &operation.request {
                ledger.record_refusal(put.value.clone());
                ledger.count("repeatable puts");
            }
        }
        let result = result.map_err(|failure| failure.code());
        for operation in request.success.iter().filter(|_| result == Err(OUT_OF_RANGE)) {
            match &operation.request {
                Some(RequestPut(put)) => ledger.record_refusal(put.value.clone()),
                Some(RequestRange(RangeRequest { revision, .. })) => {
                    require!(
                        ledger,
                        (1..ledger.compacted()).contains(revision),
                        "Serializable",
                        "a read at uncompacted revision {revision} was rejected"
                    );
                }
                _ => {}
            }
        }
        result.map(|response| ledger.check_transaction(start_revision, request, response))
    }

    pub(super) async fn compact(&mut self) {
        self.sleep_up_to(1500).await;
        let newest = self.revision();
        let is_deletion = |revision: &i64| {
            self.ledger
                .borrow()
                .events(*revision, *revision, b"")
                .any(|event| event.r#type() == EventType::Delete)
        };
        let deletion = (1..=newest).rev().find(is_deletion).unwrap_or(newest);
        let revision = self.dice.pick(&[newest, deletion, (newest - 5).max(1)]);
        let request = CompactionRequest { revision, physical: self.dice.chance(500) };
        _ = self.attempt_on_any().call::<CompactionResponse>("etcdserverpb.KV/Compact", &request).await;
        if self.dice.chance(200) {
            let path = "etcdserverpb.Maintenance/Defragment";
            _ = self.attempt_on_any().call::<DefragmentResponse>(path, &DefragmentRequest {}).await;
        }
    }
}
