//! Handles the etcd calls `Range`, `Put`, `DeleteRange`, `Txn` and `Compact`.

mod operation;
mod overlap;
mod range;
mod txn_decode;

use bytes::Bytes;
use hyper::Response;
use kv_client::command::{Command, KeyRange, Keys, Operation, OperationResult, Outcome, Transaction};
use kv_client::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use kv_client::etcd::mvccpb;
use kv_client::{Record, command::KeyMeta};
use prost::Message;

pub(crate) use range::{range, stream as range_stream};

use crate::config::RequestLimits;
use crate::server::rpc::call::{Call, TxnOptions, unexpected};
use crate::server::rpc::errors;
use crate::server::rpc::exchange::Exchange;
use crate::server::rpc::responses::Outgoing;
use crate::server::rpc::status::{Code, Status};
use crate::store::VERSION_3;

pub(crate) async fn put(mut call: Call, request: PutRequest) -> Result<PutResponse, Status> {
    let put = operation::put(&request)?;
    check_length(&call, &request, true)?;
    let mut served = call.run(Transaction::of(put)).await?;
    match served.single_result()? {
        OperationResult::Put { previous } => {
            Ok(PutResponse { header: Some(served.header), prev_kv: previous.map(record_to_key_value) })
        }
        _ => Err(unexpected()),
    }
}

pub(crate) async fn delete(
    mut call: Call,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Status> {
    let delete = operation::delete(&request)?;
    check_length(&call, &request, true)?;
    let mut served = call.run(Transaction::of(delete)).await?;
    match served.single_result()? {
        OperationResult::Deleted { count, previous } => Ok(DeleteRangeResponse {
            header: Some(served.header),
            deleted: count.cast_signed(),
            prev_kvs: previous.into_iter().map(record_to_key_value).collect(),
        }),
        _ => Err(unexpected()),
    }
}

/// Handles a `Txn` call.
pub(crate) async fn transact(exchange: Exchange) -> Response<Outgoing> {
    exchange.unary(transaction).await
}

/// Converts a transaction that etcd has already accepted, without enforcing the operation limit.
pub(crate) fn admitted_transaction(request: &TxnRequest) -> Option<Transaction<'_>> {
    operation::transaction(request, usize::MAX).ok()
}

/// Enforces `--max-request-bytes`, returning the same errors as etcd.
fn check_length(call: &Call, request: &impl Message, writes: bool) -> Result<(), Status> {
    let Some(limit) = call.api.service.parts().request_limits.max_request_bytes else { return Ok(()) };
    let (length, grpc_limit) = (request.encoded_len(), limit + RequestLimits::SLACK_BYTES);
    if length > grpc_limit {
        let text = format!("grpc: received message larger than max ({length} vs. {grpc_limit})");
        return Err(Status::new(Code::ResourceExhausted, text));
    }
    if writes && length > limit { Err(errors::too_large()) } else { Ok(()) }
}

/// Reads a range in a single transaction, without paging.
async fn range_in_transaction(mut call: Call, request: RangeRequest) -> Result<RangeResponse, Status> {
    let read = Transaction::of(Operation::Read(operation::query_in_transaction(&request)?));
    let mut served =
        call.run_with(read, TxnOptions { is_serializable: request.serializable, is_wide: false }).await?;
    let response = operation::range_response(&request, served.single_result()?, served.header.revision)?;
    Ok(RangeResponse { header: Some(served.header), ..response })
}

async fn transaction(mut call: Call, request: txn_decode::Received) -> Result<TxnResponse, Status> {
    let (mut request, _memory): (TxnRequest, _) = request.unpack(&call.api.client.memory).await?;
    let service = &call.api.service;
    if !service.parts().profile.follows_etcd_rules {
        operation::sort_before_truncating(&mut request);
    }
    let mut transaction = operation::transaction(&request, service.parts().request_limits.txn_ops())?;
    if service.cluster_version() < Some(crate::store::VERSION_7) {
        operation::compare_leases_unsigned(&mut transaction);
    }
    overlap::check(&transaction)?;
    check_length(&call, &request, !transaction.is_read_only())?;
    let options = TxnOptions {
        is_wide: operation::has_competing_errors(&transaction)
            && service.cluster_version() >= Some(VERSION_3),
        is_serializable: operation::is_serializable(&request),
    };
    let served = call.run_with(transaction, options).await?;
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
    let was_full = call.api.service.take_was_full();
    match served.answer {
        Outcome::Done => Ok(CompactionResponse { header: Some(served.header) }),
        // The leader compacts a full store automatically, and may already have compacted the revision that the operator
        // requests. Report success in that case.
        Outcome::Compacted { .. } if was_full => Ok(CompactionResponse { header: Some(served.header) }),
        // A store that was never compacted has nothing to remove before its first revision.
        Outcome::Compacted { oldest: 1 } if request.revision >= 0 => {
            Ok(CompactionResponse { header: Some(served.header) })
        }
        other => Err(errors::outcome(other)),
    }
}

/// Converts the key and the range end of a request. The range end `\0` means no upper bound.
pub(crate) fn keys<'a>(key: &'a Bytes, end: &'a Bytes) -> Result<Keys<'a>, Status> {
    match &end[..] {
        _ if key.is_empty() => Err(errors::no_key()),
        [] => Ok(Keys::One(key)),
        end => Ok(Keys::Range(KeyRange { start: key, end: range_end_bound(end) })),
    }
}

/// Converts an etcd range end. "No upper bound" is `\0` in etcd, and an empty slice in the store.
pub(crate) const fn range_end_bound(end: &[u8]) -> &[u8] {
    if let [0] = end { &[] } else { end }
}

pub(crate) fn record_to_key_value(record: Record) -> mvccpb::KeyValue {
    key_value(record.key, record.value, record.meta)
}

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
