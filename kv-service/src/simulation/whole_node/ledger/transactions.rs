//! Checks strict serializability.
//!
//! The revision in a response gives the transaction's position in the serial order. That position must not precede any
//! revision that was committed before the request was sent. The transaction is then replayed at that position on a
//! small model of etcd, which must produce the same response and the same keys.

use bytes::Bytes;
use kv_client::etcd::etcdserverpb::compare::TargetUnion;
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::response_op::Response;
use kv_client::etcd::etcdserverpb::{TxnRequest, TxnResponse};
use kv_client::etcd::mvccpb::KeyValue;

use super::{Keys, Ledger, require};

/// Whether the comparisons succeeded, and the key-value pairs returned by each operation.
type Results = (bool, Vec<Vec<KeyValue>>);

impl Ledger {
    /// Checks the response to a transaction. `start_revision` is the latest revision that was committed when the
    /// request was sent.
    pub(in crate::simulation::whole_node) fn check_transaction(
        &mut self,
        start_revision: i64,
        request: &TxnRequest,
        response: TxnResponse,
    ) {
        let revision = response.header.unwrap_or_default().revision;
        if !(start_revision.max(1)..=self.revision()).contains(&revision) {
            return self.violate(
                "RealTimeOrder",
                format!(
                    "a request that started at revision {start_revision} returned revision {revision}: {request:?}"
                ),
            );
        }
        let pairs = |response| match response {
            Some(Response::ResponseRange(range)) => range.kvs,
            Some(Response::ResponsePut(put)) => Vec::from_iter(put.prev_kv),
            Some(Response::ResponseDeleteRange(delete)) => delete.prev_kvs,
            other => panic!("unexpected {other:?}"),
        };
        let actual =
            (response.succeeded, response.responses.into_iter().map(|one| pairs(one.response)).collect());
        let [before, after] = [revision - 1, revision].map(|revision| &self.revisions[revision as usize].0);
        let matches_model = |keys: &Keys, next| {
            let mut keys = keys.clone();
            self.evaluate(&mut keys, request, next) == actual && keys == *after
        };
        // If the transaction only read, replaying it on `after` changes nothing. If it wrote, replaying it on `before`
        // must produce `after`.
        if matches_model(after, revision + 1) {
            return self.count("reads");
        }
        let is_write = matches_model(before, revision);
        require!(
            self,
            is_write,
            "Serializable",
            "the state at revision {revision} is inconsistent with {request:?} returning {actual:?}"
        );
        self.claim_revision(start_revision, revision);
        self.count("writes");
    }

    /// Attributes `revision` to a write that was sent when the cluster was at `start_revision`. Checks that `revision`
    /// is newer than that, and that no other write has claimed it.
    pub(in crate::simulation::whole_node) fn claim_revision(&mut self, start_revision: i64, revision: i64) {
        let is_new = revision > start_revision && self.claimed.insert(revision);
        require!(
            self,
            is_new,
            "RealTimeOrder",
            "a write that started at revision {start_revision} returned revision {revision}, which was already used"
        );
    }

    /// Records that the cluster has refused to write `value`.
    pub(in crate::simulation::whole_node) fn record_refusal(&mut self, value: Bytes) {
        require!(
            self,
            self.used_values.insert(value.clone()),
            "AtMostOnce",
            "the refused value {value:?} was written"
        );
    }

    /// Runs a transaction on `keys`, assigning revision `next` to its changes.
    fn evaluate(&self, keys: &mut Keys, request: &TxnRequest, next: i64) -> Results {
        let succeeded = request.compare.iter().all(|compare| {
            compare.target_union
                == Some(TargetUnion::ModRevision(keys.get(&compare.key).map_or(0, |pair| pair.mod_revision)))
        });
        let select = |keys: &Keys, key: &Bytes, end: &Bytes| -> Vec<KeyValue> {
            keys.values()
                .filter(|pair| pair.key == key || (pair.key > key && pair.key < end))
                .cloned()
                .collect()
        };
        let operations = if succeeded { &request.success } else { &request.failure };
        let results = operations.iter().map(|operation| match operation.request.as_ref().unwrap() {
            Request::RequestRange(range) if range.revision > 0 => {
                select(&self.revisions[range.revision as usize].0, &range.key, &range.range_end)
            }
            Request::RequestRange(range) => select(keys, &range.key, &range.range_end),
            Request::RequestPut(put) => {
                let (create_revision, version) =
                    keys.get(&put.key).map_or((next, 0), |old| (old.create_revision, old.version));
                let (key, value, lease) = (put.key.clone(), put.value.clone(), put.lease);
                let pair =
                    KeyValue { key, create_revision, mod_revision: next, version: version + 1, value, lease };
                Vec::from_iter(keys.insert(put.key.clone(), pair))
            }
            Request::RequestDeleteRange(delete) => {
                let deleted = select(keys, &delete.key, &delete.range_end);
                deleted.iter().for_each(|pair| drop(keys.remove(&pair.key)));
                deleted
            }
            Request::RequestTxn(_) => unreachable!("the clients send no nested transactions"),
        });
        (succeeded, results.collect())
    }
}
