//! Builds transactions, like the Go client's `Op` and `Cmp`. An empty `range_end` selects one key.

use bytes::Bytes;
use kv_client::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_client::etcd::etcdserverpb::{request_op::Request, *};

/// Converts a bound of a range. "No bound" is an empty slice in the store, and `\0` in etcd.
pub(crate) fn bound(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(if key.is_empty() { &[0] } else { key })
}

pub(crate) fn prefix_range_end(prefix: &str) -> Bytes {
    bound(&kv_client::command::prefix_end(prefix.as_bytes()))
}

pub(crate) fn put(key: Bytes, value: Bytes, lease: i64, prev_kv: bool) -> Request {
    Request::RequestPut(PutRequest { key, value, lease, prev_kv, ..PutRequest::default() })
}

pub(crate) fn delete(key: Bytes, range_end: Bytes, prev_kv: bool) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv })
}

pub(crate) fn range(key: Bytes, range_end: Bytes, revision: i64, serializable: bool) -> Request {
    Request::RequestRange(RangeRequest { key, range_end, revision, serializable, ..RangeRequest::default() })
}

pub(crate) fn compare(key: Bytes, result: CompareResult, target: CompareTarget, to: TargetUnion) -> Compare {
    let (result, target) = (result.into(), target.into());
    Compare { key, result, target, target_union: Some(to), ..Compare::default() }
}

pub(crate) fn transaction(operations: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = operations.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

/// Returns the operation of an unconditional, single-operation transaction.
pub(crate) fn only_operation(request: &TxnRequest) -> Option<&Request> {
    let ([], [only]) = (&request.compare[..], &request.success[..]) else { return None };
    only.request.as_ref()
}
