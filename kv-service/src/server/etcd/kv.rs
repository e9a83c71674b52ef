//! Handles the etcd calls `Range`, `Put`, `DeleteRange`, `Txn` and `Compact`.

mod operation;
mod parts;
mod range;

use bytes::Bytes;
use hyper::Response;
use kv_client::command::{Command, KeyRange, Keys, OperationResult, Outcome, Transaction};
use kv_client::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    TxnRequest, TxnResponse,
};
use kv_client::etcd::mvccpb;
use kv_client::{Record, command::KeyMeta};

pub(crate) use range::range;

use crate::server::rpc::call::{Call, unexpected};
use crate::server::rpc::errors;
use crate::server::rpc::exchange::Exchange;
use crate::server::rpc::responses::Outgoing;
use crate::server::rpc::status::Status;

pub(crate) async fn put(mut call: Call, request: PutRequest) -> Result<PutResponse, Status> {
    let put = operation::put(&request)?;
    let mut served = call.run(Transaction::of(put)).await?;
    match served.only()? {
        OperationResult::Put { previous } => {
            Ok(PutResponse { header: Some(served.header), prev_kv: previous.map(pair) })
        }
        _ => Err(unexpected()),
    }
}

pub(crate) async fn delete(
    mut call: Call,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Status> {
    let delete = operation::delete(&request)?;
    let mut served = call.run(Transaction::of(delete)).await?;
    match served.only()? {
        OperationResult::Deleted { count, previous } => Ok(DeleteRangeResponse {
            header: Some(served.header),
            deleted: count.cast_signed(),
            prev_kvs: previous.into_iter().map(pair).collect(),
        }),
        _ => Err(unexpected()),
    }
}

/// Answers a `Txn` call.
pub(crate) async fn transact(mut exchange: Exchange) -> Response<Outgoing> {
    exchange.is_refused = parts::too_many;
    exchange.unary(transaction).await
}

async fn transaction(mut call: Call, request: TxnRequest) -> Result<TxnResponse, Status> {
    let served = call.run(operation::transaction(&request)?).await?;
    let header = served.header;
    let response = operation::response(&request, served.answer, header.revision)?;
    Ok(TxnResponse { header: Some(header), ..response })
}

pub(crate) async fn compact(
    mut call: Call,
    request: CompactionRequest,
) -> Result<CompactionResponse, Status> {
    let revision = u64::try_from(request.revision).unwrap_or(0);
    let served = call.apply(&Command::Compact { revision }).await?;
    match served.answer {
        Outcome::Done => Ok(CompactionResponse { header: Some(served.header) }),
        other => Err(errors::outcome(other)),
    }
}

/// Converts the key and the range end of a request. The range end `\0` means no upper bound.
pub(crate) fn keys<'a>(key: &'a Bytes, end: &'a Bytes) -> Result<Keys<'a>, Status> {
    match &end[..] {
        _ if key.is_empty() => Err(errors::no_key()),
        [] => Ok(Keys::One(key)),
        end => Ok(Keys::Range(KeyRange { start: key, end: bound(end) })),
    }
}

/// Converts a range end of etcd. "No upper bound" is `\0` in etcd, and an empty slice in the store.
pub(crate) const fn bound(end: &[u8]) -> &[u8] {
    if let [0] = end { &[] } else { end }
}

/// Converts a record of the store to a key-value pair of etcd.
pub(crate) fn pair(record: Record) -> mvccpb::KeyValue {
    key_value(record.key, record.value, record.meta)
}

/// Creates a key-value pair of etcd.
pub(crate) fn key_value(key: Bytes, value: Bytes, meta: KeyMeta) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key,
        value,
        create_revision: meta.create_revision.cast_signed(),
        mod_revision: meta.mod_revision.cast_signed(),
        version: meta.version.cast_signed(),
        lease: meta.lease.cast_signed(),
    }
}
