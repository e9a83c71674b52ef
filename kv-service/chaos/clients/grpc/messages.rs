//! Converts between etcd messages and the native client's types, which the checker (`judge`) uses. It shares no code
//! with the server's conversion, so that it cannot repeat a server bug.

use bytes::Bytes;
use kv_client::command::{
    Comparison, Delete, KeyMeta, Keys, Operation, OperationResult, Put, Query, Relation, Target, Transaction,
    TransactionResult,
};
use kv_client::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::response_op::Response;
use kv_client::etcd::etcdserverpb::{Compare, TxnRequest, TxnResponse};
use kv_client::etcd::mvccpb::event::EventType;
use kv_client::etcd::mvccpb::{Event, KeyValue};
use kv_client::{Change, Page, Record, Update, Versioned};

use crate::testkit::etcd_client::requests::{self, bound};

pub(super) fn request(transaction: &Transaction<'_>, serializable: bool) -> TxnRequest {
    let [success, failure] = [&transaction.then, &transaction.or_else]
        .map(|branch| requests::transaction(branch.iter().map(|op| operation(op, serializable))).success);
    TxnRequest { compare: transaction.compare.iter().map(compare).collect(), success, failure }
}

fn compare(comparison: &Comparison<'_>) -> Compare {
    let Keys::One(key) = comparison.keys else { unreachable!("the clients compare single keys") };
    let result = match comparison.relation {
        Relation::Equal => CompareResult::Equal,
        Relation::NotEqual => CompareResult::NotEqual,
        Relation::Less => CompareResult::Less,
        Relation::Greater => CompareResult::Greater,
    };
    let (target, constant) = match comparison.target {
        Target::Version(version) => (CompareTarget::Version, TargetUnion::Version(version.cast_signed())),
        Target::CreateRevision(at) => (CompareTarget::Create, TargetUnion::CreateRevision(at.cast_signed())),
        Target::ModRevision(at) => (CompareTarget::Mod, TargetUnion::ModRevision(at.cast_signed())),
        Target::Lease(lease) => (CompareTarget::Lease, TargetUnion::Lease(lease.cast_signed())),
        Target::SignedLease(lease) => (CompareTarget::Lease, TargetUnion::Lease(lease)),
        Target::Value(value) => (CompareTarget::Value, TargetUnion::Value(Bytes::copy_from_slice(value))),
    };
    requests::compare(Bytes::copy_from_slice(key), result, target, constant)
}

fn operation(operation: &Operation<'_>, serializable: bool) -> Request {
    let copy = Bytes::copy_from_slice;
    match operation {
        Operation::Put(Put { key, value: Some(value), lease: Some(lease), previous }) => {
            requests::put(copy(key), copy(value), lease.cast_signed(), *previous)
        }
        Operation::Delete(Delete { keys: Keys::One(key), previous }) => {
            requests::delete(copy(key), Bytes::new(), *previous)
        }
        Operation::Read(query) => {
            let (key, range_end) = match query {
                Query::Get { key, .. } => (copy(key), Bytes::new()),
                Query::Range(range) => (bound(&range.start), bound(&range.end)),
            };
            requests::range(key, range_end, query.revision().cast_signed(), serializable)
        }
        other => unreachable!("the gRPC clients do not use {other:?}"),
    }
}

/// Converts the response to `transaction`. A malformed response becomes a result that the judge rejects.
pub(super) fn result(transaction: &Transaction<'_>, response: TxnResponse) -> TransactionResult {
    let TxnResponse { succeeded, responses, .. } = response;
    let is_get =
        |at| matches!(transaction.branch(succeeded).get(at), Some(Operation::Read(Query::Get { .. })));
    let results = responses.into_iter().enumerate().map(|(at, response)| match response.response {
        Some(Response::ResponsePut(put)) => OperationResult::Put { previous: put.prev_kv.map(record) },
        Some(Response::ResponseDeleteRange(delete)) => OperationResult::Deleted {
            count: delete.deleted.cast_unsigned(),
            previous: delete.prev_kvs.into_iter().map(record).collect(),
        },
        Some(Response::ResponseRange(mut range)) if is_get(at) && range.kvs.len() <= 1 => {
            OperationResult::Found(range.kvs.pop().map(record))
        }
        Some(Response::ResponseRange(range)) => OperationResult::Page(Page {
            records: range.kvs.into_iter().map(record).collect(),
            more: range.more,
            total: range.count.cast_unsigned(),
        }),
        _ => OperationResult::Transaction(TransactionResult::default()),
    });
    TransactionResult { succeeded, results: results.collect() }
}

/// Groups the events of one response by their revisions.
pub(super) fn updates(events: Vec<Event>) -> Vec<Update> {
    let mut updates: Vec<Update> = Vec::new();
    for event in events {
        let is_put = event.r#type() == EventType::Put;
        let Record { key, value, meta } = record(event.kv.unwrap_or_default());
        let change = Change { key, new: is_put.then_some(Versioned { bytes: value, meta }), previous: None };
        match updates.last_mut().filter(|update| update.revision == meta.mod_revision) {
            Some(update) => update.changes.push(change),
            None => updates.push(Update { revision: meta.mod_revision, changes: vec![change] }),
        }
    }
    updates
}

fn record(pair: KeyValue) -> Record {
    let meta = KeyMeta {
        create_revision: pair.create_revision.cast_unsigned(),
        mod_revision: pair.mod_revision.cast_unsigned(),
        version: pair.version.cast_unsigned(),
        lease: pair.lease.cast_unsigned(),
    };
    Record { key: pair.key, value: pair.value, meta }
}
