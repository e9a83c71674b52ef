//! Converts etcd transactions and operations to the store's types, and their results to etcd responses.

use bytes::Bytes;
use kv_client::command::{
    Comparison, Delete, Keys, Operation, OperationResult, Order, Put, Query, RangeQuery, Relation,
    RevisionBounds, SortBy, Target, Transaction, TransactionResult,
};
use kv_client::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_client::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::response_op::Response;
use kv_client::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use kv_client::{Page, Record};

use super::{keys, range_end_bound, record_to_key_value};
use crate::server::rpc::call::{results_too_long, unexpected};
use crate::server::rpc::errors::{self, invalid};
use crate::server::rpc::status::Status;

pub(super) fn put(request: &PutRequest) -> Result<Operation<'_>, Status> {
    let PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = request;
    if key.is_empty() {
        return Err(errors::no_key());
    }
    if *ignore_value && !value.is_empty() {
        return Err(invalid("etcdserver: value is provided"));
    }
    if *ignore_lease && *lease != 0 {
        return Err(invalid("etcdserver: lease is provided"));
    }
    Ok(Operation::Put(Put {
        key,
        value: (!ignore_value).then_some(value),
        lease: (!ignore_lease).then_some(lease.cast_unsigned()),
        previous: *prev_kv,
    }))
}

pub(super) fn delete(request: &DeleteRangeRequest) -> Result<Operation<'_>, Status> {
    let keys = keys(&request.key, &request.range_end)?;
    Ok(Operation::Delete(Delete { keys, previous: request.prev_kv }))
}

/// Converts a transaction whose `compare`, `success` and `failure` lists have at most `max_ops` items each. As in etcd,
/// the limit for nested transactions is `max_ops` minus the length of the longest list.
pub(super) fn transaction(request: &TxnRequest, max_ops: usize) -> Result<Transaction<'_>, Status> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let nested_max_ops = max_ops.checked_sub(longest).ok_or_else(errors::too_many_operations)?;
    let operation = |request| operation(request, nested_max_ops);
    Ok(Transaction {
        compare: request.compare.iter().map(comparison).collect::<Result<_, _>>()?,
        then: request.success.iter().map(operation).collect::<Result<_, _>>()?,
        or_else: request.failure.iter().map(operation).collect::<Result<_, _>>()?,
    })
}

/// Whether all operations are serializable reads. Unlike in etcd, a comparison-only transaction is linearizable.
pub(super) fn is_serializable(request: &TxnRequest) -> bool {
    let is_serializable_read = |operation: &RequestOp| match &operation.request {
        Some(Request::RequestRange(range)) => range.serializable,
        _ => false,
    };
    let mut operations = request.success.iter().chain(&request.failure).peekable();
    operations.peek().is_some() && operations.all(is_serializable_read)
}

/// Whether the transaction could fail for several reasons at once. Such a transaction must use the wide encoding
/// (`TxnOptions::is_wide`), which makes the store choose the same error as etcd.
pub(super) fn has_competing_errors(transaction: &Transaction<'_>) -> bool {
    let keeps_value_or_lease = |operation: &Operation<'_>| {
        matches!(operation, Operation::Put(Put { value: None, .. } | Put { lease: None, .. }))
    };
    let has_lease =
        |operation: &Operation<'_>| matches!(operation, Operation::Put(Put { lease: Some(1..), .. }));
    let reads_past_revision =
        |operation: &Operation<'_>| matches!(operation, Operation::Read(query) if query.revision() != 0);
    transaction.any(&keeps_value_or_lease)
        || transaction.any(&has_lease) && transaction.any(&reads_past_revision)
}

fn operation(operation: &RequestOp, max_ops: usize) -> Result<Operation<'_>, Status> {
    match &operation.request {
        Some(Request::RequestRange(request)) if request.revision < 0 => {
            // Outside a transaction, a negative revision means the current revision. Inside a transaction,
            // etcd treats it as a past revision. To match etcd, the node reads revision 1.
            query_in_transaction(&RangeRequest { revision: 1, ..request.clone() }).map(Operation::Read)
        }
        Some(Request::RequestRange(request)) => query_in_transaction(request).map(Operation::Read),
        Some(Request::RequestPut(request)) => put(request),
        Some(Request::RequestDeleteRange(request)) => delete(request),
        Some(Request::RequestTxn(request)) => transaction(request, max_ops).map(Operation::Transaction),
        // The message is misleading, but it is what etcd returns for an empty operation.
        None => Err(invalid("etcdserver: key not found")),
    }
}

/// Converts a comparison. If the request contains no operand for its target, the comparison uses 0
/// or an empty value.
fn comparison(compare: &Compare) -> Result<Comparison<'_>, Status> {
    let target = parse_enum(compare.target, "invalid compare target")?;
    let number = match (target, &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(number)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => *number,
        _ => 0,
    };
    let relation = match parse_enum(compare.result, "invalid compare result")? {
        CompareResult::Equal => Relation::Equal,
        CompareResult::NotEqual => Relation::NotEqual,
        CompareResult::Greater => Relation::Greater,
        CompareResult::Less => Relation::Less,
    };
    let keys = keys(&compare.key, &compare.range_end)?;
    if target == CompareTarget::Lease && matches!(relation, Relation::Less | Relation::Greater) {
        return Ok(Comparison { keys, relation, target: Target::SignedLease(number) });
    }
    let relation = unsigned_relation(relation, number);
    let number = number.cast_unsigned();
    let target = match target {
        CompareTarget::Version => Target::Version(number),
        CompareTarget::Create => Target::CreateRevision(number),
        CompareTarget::Mod => Target::ModRevision(number),
        CompareTarget::Lease => Target::Lease(number),
        CompareTarget::Value => match &compare.target_union {
            Some(TargetUnion::Value(value)) => Target::Value(value),
            _ => Target::Value(&[]),
        },
    };
    Ok(Comparison { keys, relation, target })
}

/// A negative operand becomes a huge `u64`, which is greater than any version or revision although it should be less.
/// Swapping `Less` and `Greater` restores the correct result.
const fn unsigned_relation(relation: Relation, operand: i64) -> Relation {
    match relation {
        Relation::Greater if operand < 0 => Relation::Less,
        Relation::Less if operand < 0 => Relation::Greater,
        other => other,
    }
}

/// Rewrites a transaction for a cluster version below 7. The result is the same unless a key's lease id is negative.
pub(super) fn compare_leases_unsigned(transaction: &mut Transaction<'_>) {
    for comparison in &mut transaction.compare {
        if let Target::SignedLease(lease) = comparison.target {
            comparison.relation = unsigned_relation(comparison.relation, lease);
            comparison.target = Target::Lease(lease.cast_unsigned());
        }
    }
    for operation in transaction.then.iter_mut().chain(&mut transaction.or_else) {
        if let Operation::Transaction(nested) = operation {
            compare_leases_unsigned(nested);
        }
    }
}

/// Converts a read to a query. The store answers the query with at most one page.
pub(super) fn query(request: &RangeRequest) -> Result<Query, Status> {
    let (revision, order) = (u64::try_from(request.revision).unwrap_or(0), order(request)?);
    let Keys::Range(range) = keys(&request.key, &request.range_end)? else {
        return Ok(Query::Get { key: request.key.to_vec(), revision });
    };
    let (limit, bounds) = (u32::try_from(request.limit.max(0)).unwrap_or(u32::MAX), bounds(request));
    Ok(Query::Range(RangeQuery {
        start: range.start.to_vec(),
        end: range_end_bound(range.end).to_vec(),
        after: Vec::new(),
        revision,
        limit: if request.count_only { 1 } else { limit },
        order,
        keys_only: request.keys_only || request.count_only,
        // Requests a separate count only if the result may omit keys of the range. Without a limit
        // or a revision filter, the count is simply the number of returned keys.
        total: request.count_only || limit > 0 || bounds != RevisionBounds::default(),
        bounds,
    }))
}

/// Whether etcd truncates the range to `limit + 1` keys before sorting. It does so if the request has a sort target, but
/// neither a sort order nor a filter.
pub(super) fn truncates_before_sorting(request: &RangeRequest) -> bool {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    request.sort_target() != SortTarget::Key
        && request.sort_order == i32::from(SortOrder::None)
        && request.limit > 0
        && filters == [0; 4]
        && !request.count_only
}

/// Makes each range sort all its keys before applying the limit, as clients written for `kvd run` expect.
pub(super) fn sort_before_truncating(request: &mut TxnRequest) {
    for operation in request.success.iter_mut().chain(&mut request.failure) {
        match &mut operation.request {
            Some(Request::RequestRange(range)) if truncates_before_sorting(range) => {
                range.sort_order = SortOrder::Ascend.into()
            }
            Some(Request::RequestTxn(nested)) => sort_before_truncating(nested),
            _ => {}
        }
    }
}

/// Like [`query`], but the result of the read must be passed to `range_response`, which finishes any sorting.
pub(super) fn query_in_transaction(request: &RangeRequest) -> Result<Query, Status> {
    let mut query = query(request)?;
    if let Query::Range(range) = &mut query
        && truncates_before_sorting(request)
    {
        range.keys_only &= range.order.by != SortBy::Value;
        (range.limit, range.order) = (range.limit.saturating_add(1), Order::default());
    }
    Ok(query)
}

/// Sorts the page and applies the limit, for a request where [`truncates_before_sorting`] is true.
fn sort_and_truncate(request: &RangeRequest, page: &mut Page) {
    page.records.sort_by(|left, right| match request.sort_target() {
        SortTarget::Key => left.key.cmp(&right.key),
        SortTarget::Version => left.meta.version.cmp(&right.meta.version),
        SortTarget::Create => left.meta.create_revision.cmp(&right.meta.create_revision),
        SortTarget::Mod => left.meta.mod_revision.cmp(&right.meta.mod_revision),
        SortTarget::Value => left.value.cmp(&right.value),
    });
    let limit = usize::try_from(request.limit).unwrap_or(usize::MAX);
    page.more |= page.records.len() > limit;
    page.records.truncate(limit);
    if request.keys_only {
        page.records.iter_mut().for_each(|record| record.value.clear());
    }
}

/// Converts a number to the variant of a Protobuf enum. Fails with the text `error` if there is none.
fn parse_enum<T: TryFrom<i32>>(number: i32, error: &str) -> Result<T, Status> {
    T::try_from(number).map_err(|_unknown| invalid(format!("etcdserver: {error}")))
}

fn order(request: &RangeRequest) -> Result<Order, Status> {
    const INVALID: &str = "invalid sort option";
    let by = match parse_enum(request.sort_target, INVALID)? {
        SortTarget::Key => SortBy::Key,
        SortTarget::Version => SortBy::Version,
        SortTarget::Create => SortBy::CreateRevision,
        SortTarget::Mod => SortBy::ModRevision,
        SortTarget::Value => SortBy::Value,
    };
    Ok(Order { by, descending: parse_enum::<SortOrder>(request.sort_order, INVALID)? == SortOrder::Descend })
}

pub(super) fn bounds(request: &RangeRequest) -> RevisionBounds {
    // A negative minimum revision matches all keys, and a negative maximum revision matches no key.
    let non_negative = |revision: i64| u64::try_from(revision).unwrap_or(0);
    let upper_bound = |revision: i64| (non_negative(revision), if revision < 0 { u64::MAX } else { 0 });
    let (most_mod, mod_floor) = upper_bound(request.max_mod_revision);
    let (most_create, create_floor) = upper_bound(request.max_create_revision);
    RevisionBounds {
        least_mod: non_negative(request.min_mod_revision).max(mod_floor),
        most_mod,
        least_create: non_negative(request.min_create_revision).max(create_floor),
        most_create,
    }
}

/// Converts the results of a transaction. `final_revision` is the revision of the store after the
/// transaction.
pub(super) fn response(
    request: &TxnRequest,
    txn_result: TransactionResult,
    final_revision: i64,
) -> Result<TxnResponse, Status> {
    let mut revision = final_revision - i64::from(txn_result.results.iter().any(is_change));
    responses(request, txn_result, final_revision, &mut revision)
}

/// Converts the results of a transaction or of a nested transaction. `revision` goes into the
/// header of each result. `revision` starts as the store's revision before the transaction, and
/// becomes `final_revision` at the first operation that changes the store.
fn responses(
    request: &TxnRequest,
    txn_result: TransactionResult,
    final_revision: i64,
    revision: &mut i64,
) -> Result<TxnResponse, Status> {
    let requests = if txn_result.succeeded { &request.success } else { &request.failure };
    let responses = requests.iter().zip(txn_result.results).map(|(request, result)| {
        if !matches!(result, OperationResult::Transaction(_)) && is_change(&result) {
            *revision = final_revision;
        }
        let header = Some(ResponseHeader { revision: *revision, ..ResponseHeader::default() });
        let response = match (&request.request, result) {
            (Some(Request::RequestRange(request)), result) => Response::ResponseRange(RangeResponse {
                header,
                ..range_response(request, result, final_revision)?
            }),
            (_, OperationResult::Put { previous }) => {
                Response::ResponsePut(PutResponse { header, prev_kv: previous.map(record_to_key_value) })
            }
            (_, OperationResult::Deleted { count, previous }) => {
                let prev_kvs = previous.into_iter().map(record_to_key_value).collect();
                let deleted = count.cast_signed();
                Response::ResponseDeleteRange(DeleteRangeResponse { header, deleted, prev_kvs })
            }
            (Some(Request::RequestTxn(nested)), OperationResult::Transaction(txn_result)) => {
                let header = Some(ResponseHeader::default());
                Response::ResponseTxn(TxnResponse {
                    header,
                    ..responses(nested, txn_result, final_revision, revision)?
                })
            }
            _ => return Err(unexpected()),
        };
        Ok(ResponseOp { response: Some(response) })
    });
    let responses = responses.collect::<Result<_, _>>()?;
    Ok(TxnResponse { header: None, succeeded: txn_result.succeeded, responses })
}

/// Whether an operation with this result has changed the store.
fn is_change(result: &OperationResult) -> bool {
    match result {
        OperationResult::Put { .. } => true,
        OperationResult::Deleted { count, .. } => *count > 0,
        OperationResult::Transaction(txn_result) => txn_result.results.iter().any(is_change),
        _ => false,
    }
}

/// Converts the result of a read within a transaction.
pub(super) fn range_response(
    request: &RangeRequest,
    result: OperationResult,
    revision: i64,
) -> Result<RangeResponse, Status> {
    match result {
        OperationResult::Found(record) => Ok(single_key_response(request, record)),
        OperationResult::Page(mut page) => {
            if truncates_before_sorting(request) {
                sort_and_truncate(request, &mut page);
            }
            let kvs: Vec<_> = page.records.into_iter().map(record_to_key_value).collect();
            let reached_limit = request.limit > 0 && kvs.len() as i64 >= request.limit;
            if request.count_only {
                return Ok(RangeResponse { count: page.total.cast_signed(), ..RangeResponse::default() });
            }
            if page.more && !reached_limit {
                return Err(results_too_long(revision));
            }
            let count = if page.total == 0 { kvs.len() as i64 } else { page.total.cast_signed() };
            Ok(RangeResponse { header: None, kvs, more: page.more, count })
        }
        _ => Err(unexpected()),
    }
}

pub(super) fn single_key_response(request: &RangeRequest, found: Option<Record>) -> RangeResponse {
    let count = i64::from(found.is_some());
    let matching = found.filter(|record| !request.count_only && bounds(request).admit(&record.meta));
    let value = |record: &Record| if request.keys_only { Bytes::new() } else { record.value.clone() };
    let kvs = matching
        .map(|record| record_to_key_value(Record { value: value(&record), ..record }))
        .into_iter()
        .collect();
    RangeResponse { header: None, kvs, more: false, count }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use kv_client::command::KeyMeta;

    use super::*;

    #[test]
    fn lease_ids_compare_as_signed_numbers() {
        for (lease, operand) in
            [-5_i64, 0, 5].into_iter().flat_map(|lease| [-9, -1, 0, 7].map(|operand| (lease, operand)))
        {
            let compare = Compare {
                key: "k".into(),
                result: CompareResult::Less.into(),
                target: CompareTarget::Lease.into(),
                target_union: Some(TargetUnion::Lease(operand)),
                ..Compare::default()
            };
            let meta =
                KeyMeta { create_revision: 2, mod_revision: 2, version: 1, lease: lease.cast_unsigned() };
            let mut transaction = Transaction::default().when(comparison(&compare).unwrap());
            assert_eq!(transaction.compare[0].holds(Some((meta, b""))), lease < operand);
            compare_leases_unsigned(&mut transaction);
            assert!(lease < 0 || transaction.compare[0].holds(Some((meta, b""))) == (lease < operand));
        }
    }

    #[test]
    fn a_key_version_is_greater_than_a_negative_operand() {
        let meta = KeyMeta { create_revision: 5, mod_revision: 7, version: 2, lease: 0 };
        for (result, holds) in [
            (CompareResult::Equal, false),
            (CompareResult::NotEqual, true),
            (CompareResult::Greater, true),
            (CompareResult::Less, false),
        ] {
            let compare = Compare {
                result: result.into(),
                target: CompareTarget::Version.into(),
                key: "a".into(),
                target_union: Some(TargetUnion::Version(-1)),
                ..Compare::default()
            };
            let comparison = comparison(&compare).unwrap();
            assert_eq!(comparison.holds(Some((meta, b"1"))), holds, "{result:?}");
            assert_eq!(comparison.holds(None), holds, "{result:?}");
        }
    }

    #[test]
    fn an_operand_for_another_target_counts_as_zero() {
        let (target, target_union) = (CompareTarget::Version.into(), Some(TargetUnion::ModRevision(1)));
        let compare = Compare { key: "a".into(), target, target_union, ..Compare::default() };
        assert_matches!(comparison(&compare).unwrap().target, Target::Version(0));
    }
}
