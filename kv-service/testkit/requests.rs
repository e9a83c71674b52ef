//! Builds requests of the etcd API, and fills a store.

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::future::try_join_all;
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use kv_client::grpc::Grpc;

pub(crate) const PUT: &str = "etcdserverpb.KV/Put";
pub(crate) const RANGE: &str = "etcdserverpb.KV/Range";
pub(crate) const TXN: &str = "etcdserverpb.KV/Txn";
pub(crate) const WATCH: &str = "etcdserverpb.Watch/Watch";
pub(crate) const GRANT: &str = "etcdserverpb.Lease/LeaseGrant";
pub(crate) const KEEP_ALIVE: &str = "etcdserverpb.Lease/LeaseKeepAlive";
pub(crate) const REVOKE: &str = "etcdserverpb.Lease/LeaseRevoke";

/// A lease that does not expire during a benchmark.
pub(crate) const LONG_LEASE: LeaseGrantRequest = LeaseGrantRequest { id: 0, ttl: 24 * 3600 };

/// The number of puts in a transaction of [`fill`]. It is etcd's default limit.
const FILL_PUTS: usize = 128;

/// The number of concurrent transactions of [`fill`].
const FILLERS: usize = 16;

/// Returns a key. Keys with the same prefix are ordered by their numbers.
pub(crate) fn key(prefix: &str, number: usize) -> Bytes {
    format!("{prefix}{number:08}").into()
}

/// Returns the first key after all keys with the ASCII prefix `prefix`.
pub(crate) fn prefix_end(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().expect("no caller uses an empty prefix") += 1;
    end.into()
}

pub(crate) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

pub(crate) fn get(key: impl Into<Bytes>) -> RangeRequest {
    RangeRequest { key: key.into(), ..RangeRequest::default() }
}

pub(crate) fn list(prefix: &'static str) -> RangeRequest {
    RangeRequest { range_end: prefix_end(prefix), ..get(prefix) }
}

pub(crate) fn transaction(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

/// Grants a [`LONG_LEASE`], and returns its id.
pub(crate) async fn grant(node: &Grpc) -> Result<i64> {
    let granted: LeaseGrantResponse = node.call(GRANT, &LONG_LEASE).await.context("cannot grant a lease")?;
    Ok(granted.id)
}

/// Performs `put(number)` for each number below `count`.
pub(crate) async fn fill(node: &Grpc, count: usize, put: impl Fn(usize) -> PutRequest) -> Result<()> {
    let put = &put;
    let filler = |filler: usize| async move {
        for from in (filler * FILL_PUTS..count).step_by(FILLERS * FILL_PUTS) {
            let puts = transaction((from..count).take(FILL_PUTS).map(put).map(Request::RequestPut));
            node.call::<_, ()>(TXN, &puts).await.context("cannot fill the store")?;
        }
        Ok(())
    };
    try_join_all((0..FILLERS).map(filler)).await.map(drop)
}
