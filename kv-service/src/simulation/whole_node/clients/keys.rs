//! The clients that read, write and compact keys.

use bytes::Bytes;
use kv_client::etcd::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kv_client::etcd::etcdserverpb::request_op::Request::{
    self, RequestDeleteRange, RequestPut, RequestRange,
};
use kv_client::etcd::etcdserverpb::response_op::Response;
use kv_client::etcd::etcdserverpb::*;
use kv_client::etcd::mvccpb::event::EventType;
use raft_core::state_machine::LONG_COST;

use super::{Client, Code, OUT_OF_RANGE, end_of};
use crate::simulation::whole_node::ledger::require;

/// A few values of this length make a revision too long for one response.
const BULK_BYTES: usize = 24 << 10;

pub(super) fn range(prefix: &'static str, revision: i64) -> RangeRequest {
    RangeRequest {
        key: prefix.into(),
        range_end: end_of(prefix.as_bytes()),
        revision,
        ..RangeRequest::default()
    }
}

pub(super) fn transaction(operations: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = operations.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

fn delete(key: Bytes, range_end: Bytes) -> Request {
    RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: true })
}

fn answer(header: Option<ResponseHeader>, response: Response) -> TxnResponse {
    TxnResponse { header, succeeded: true, responses: vec![ResponseOp { response: Some(response) }] }
}

impl Client {
    fn key(&mut self, group: &str) -> Bytes {
        format!("k/{group}{}", self.dice.below(3)).into()
    }

    pub(super) fn put(&mut self, key: Bytes, lease: i64) -> Request {
        RequestPut(PutRequest { key, value: self.value(), lease, prev_kv: true, ..PutRequest::default() })
    }

    pub(super) async fn use_keys(&mut self) {
        let (a, b, node) = (self.key("a"), self.key("b"), self.any_node());
        let past =
            (self.ledger.borrow().compacted() - 2 + self.dice.below(6) as i64).clamp(1, self.revision());
        let request = match self.dice.below(12) {
            0..3 => transaction([self.put(a, 0)]),
            3 => transaction([delete(a, Bytes::new())]),
            4 => transaction([delete("k/".into(), "k/c".into())]),
            5 => transaction([self.put(b, 0), delete(a, Bytes::new()), RequestRange(range("k/", 0))]),
            6 => {
                let written =
                    self.ledger.borrow().keys(self.revision(), &a).next().map_or(0, |pair| pair.mod_revision);
                let (target, target_union) =
                    (CompareTarget::Mod.into(), Some(TargetUnion::ModRevision(written)));
                let compare = vec![Compare { key: a.clone(), target, target_union, ..Compare::default() }];
                let failure = transaction([RequestRange(range("k/", 0))]).success;
                TxnRequest { compare, failure, ..transaction([self.put(a, 0), self.put(b, 0)]) }
            }
            7 => transaction([self.put(a, 0), RequestRange(range("k/", past))]),
            8 => transaction([RequestRange(RangeRequest { serializable: true, ..range("k/", 0) })]),
            _ => transaction([RequestRange(range("k/", 0))]),
        };
        _ = self.transact(node, &request).await;
    }

    pub(super) async fn write_bulk(&mut self) {
        for number in 0..4 {
            let (value, node) = (self.value(), self.any_node());
            let (key, value) =
                (format!("k/long{number}").into(), value.repeat(BULK_BYTES / value.len()).into());
            _ = self
                .transact(
                    node,
                    &transaction([RequestPut(PutRequest {
                        key,
                        value,
                        prev_kv: true,
                        ..PutRequest::default()
                    })]),
                )
                .await;
        }
        let (key, node) = (self.key("a"), self.any_node());
        let request = transaction([self.put(key, 0), delete("k/long".into(), end_of(b"k/long"))]);
        _ = self.transact(node, &request).await;
        self.pause(6000).await;
    }

    /// Writes a key with so many comparisons that the nodes apply the command on another thread.
    pub(super) async fn write_long(&mut self, node: usize) -> Result<(), Code> {
        let (target, target_union) = (CompareTarget::Mod.into(), Some(TargetUnion::ModRevision(0)));
        let compare =
            vec![Compare { key: "-".into(), target, target_union, ..Compare::default() }; LONG_COST as usize];
        let key = self.key("a");
        let request = TxnRequest { compare, ..transaction([self.put(key, 0)]) };
        self.transact(node, &request).await
    }

    /// Runs a transaction, and checks the answer. A single operation uses its own call.
    pub(super) async fn transact(&mut self, node: usize, request: &TxnRequest) -> Result<(), Code> {
        let mut began = self.revision();
        let only = match &request.success[..] {
            [only] if request.compare.is_empty() => only.request.as_ref(),
            _ => None,
        };
        let result = match only {
            Some(RequestPut(put)) => {
                let result = self.call_at(node, "etcdserverpb.KV/Put", put).await;
                result.map(|put: PutResponse| answer(put.header, Response::ResponsePut(put)))
            }
            Some(RequestRange(range)) => {
                began = if range.serializable { 0 } else { began };
                let result = self.call_at(node, "etcdserverpb.KV/Range", range).await;
                result.map(|range: RangeResponse| answer(range.header, Response::ResponseRange(range)))
            }
            Some(RequestDeleteRange(delete)) => {
                let result = self.call_at(node, "etcdserverpb.KV/DeleteRange", delete).await;
                result.map(|delete: DeleteRangeResponse| {
                    answer(delete.header, Response::ResponseDeleteRange(delete))
                })
            }
            _ => self.call_at(node, "etcdserverpb.KV/Txn", request).await,
        };
        let mut ledger = self.ledger.borrow_mut();
        for operation in request.success.iter().filter(|_| result == Err(OUT_OF_RANGE)) {
            match &operation.request {
                Some(RequestPut(put)) => ledger.refuse(put.value.clone()),
                Some(RequestRange(RangeRequest { revision, .. })) => {
                    require!(
                        ledger,
                        (1..ledger.compacted()).contains(revision),
                        "Serializable",
                        "revision {revision} is refused"
                    );
                }
                _ => {}
            }
        }
        result.map(|response| ledger.check_transaction(began, request, response))
    }

    pub(super) async fn compact(&mut self) {
        self.pause(1500).await;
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
        _ = self.call::<_, CompactionResponse>("etcdserverpb.KV/Compact", &request).await;
        if self.dice.chance(200) {
            _ = self
                .call::<_, DefragmentResponse>("etcdserverpb.Maintenance/Defragment", &DefragmentRequest {})
                .await;
        }
    }
}
