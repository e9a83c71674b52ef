//! Tests reads, writes and transactions of etcd clients.

use std::assert_matches;

use kv_client::command::{Delete, KeyRange, Keys, Operation, Transaction};
use kv_client::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_client::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::response_op::Response;
use kv_client::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
};
use kv_client::etcd::mvccpb::KeyValue;
use kv_client::{Error, Rejection};

use super::{Failed, Grpc, grpc_error, start};

pub(super) fn put_request(key: &str, value: impl AsRef<[u8]>) -> PutRequest {
    let value = value.as_ref().to_vec().into();
    PutRequest { key: key.to_owned().into(), value, ..PutRequest::default() }
}

pub(super) async fn put(grpc: &Grpc, key: &str, value: impl AsRef<[u8]>) -> i64 {
    let put: PutResponse =
        grpc.call("etcdserverpb.KV/Put", put_request(key, value)).await.expect("the node answers");
    put.header.expect("the node answers").revision
}

/// Deletes the keys from `key` to `end` (exclusive). Returns the revision.
pub(super) async fn delete(grpc: &Grpc, key: &str, end: &str) -> i64 {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    let request = DeleteRangeRequest { key, range_end, prev_kv: false };
    let deleted: DeleteRangeResponse =
        grpc.call("etcdserverpb.KV/DeleteRange", request).await.expect("the node answers");
    deleted.header.expect("the node answers").revision
}

/// Creates a request for the keys from `key` to `end` (exclusive).
pub(super) fn range_request(key: &str, end: &str) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), range_end: end.to_owned().into(), ..RangeRequest::default() }
}

pub(super) async fn range(grpc: &Grpc, request: RangeRequest) -> Result<RangeResponse, Failed> {
    grpc.call("etcdserverpb.KV/Range", request).await
}

async fn transaction(grpc: &Grpc, request: TxnRequest) -> Result<TxnResponse, Failed> {
    grpc.call("etcdserverpb.KV/Txn", request).await
}

fn keys(response: &RangeResponse) -> Vec<&str> {
    response.kvs.iter().map(|pair| str::from_utf8(&pair.key).expect("the keys are texts")).collect()
}

fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

#[tokio::test]
async fn ranges_have_all_options_of_etcd() {
    let (_cluster, grpc) = start().await;
    for (key, value) in [("a", "3"), ("b", "2"), ("c", "1"), ("b", "4")] {
        put(&grpc, key, value).await;
    }
    let all = || range_request("a", "\0");
    let read = async |request: RangeRequest| range(&grpc, request).await.unwrap();

    let found = read(all()).await;
    let header = found.header.unwrap();
    assert_eq!((header.revision, found.count, found.more), (5, 3, false));
    assert!(header.cluster_id != 0 && header.member_id != 0 && header.raft_term != 0);
    let (key, value) = ("b".into(), "4".into());
    let b = KeyValue { key, value, create_revision: 3, mod_revision: 5, version: 2, lease: 0 };
    assert_eq!(found.kvs[1], b);

    let first = read(RangeRequest { limit: 1, ..all() }).await;
    assert_eq!((keys(&first), first.count, first.more), (vec!["a"], 3, true));
    let counted = read(RangeRequest { count_only: true, ..all() }).await;
    assert_eq!((counted.kvs.len(), counted.count, counted.more), (0, 3, false));
    let names = read(RangeRequest { keys_only: true, serializable: true, ..range_request("b", "") }).await;
    assert_eq!(names.kvs, [KeyValue { value: "".into(), ..b }]);
    let newer = read(RangeRequest { min_mod_revision: 4, max_create_revision: 3, ..all() }).await;
    assert_eq!((keys(&newer), newer.count), (vec!["b"], 3));
    let (order, target) = (SortOrder::Descend.into(), SortTarget::Value.into());
    let sorted = read(RangeRequest { sort_order: order, sort_target: target, ..all() }).await;
    assert_eq!(keys(&sorted), ["b", "a", "c"]);
    let past = read(RangeRequest { revision: 3, ..all() }).await;
    assert_eq!((keys(&past), past.header.unwrap().revision), (vec!["a", "b"], 5));
    assert_eq!(read(range_request("b", "a")).await.count, 0);
}

#[tokio::test]
async fn error_messages_match_etcd() {
    let (_cluster, grpc) = start().await;
    let revision = put(&grpc, "a", "1").await;
    put(&grpc, "a", "2").await;
    let read = async |request| range(&grpc, request).await.unwrap_err();
    assert_eq!(read(range_request("", "")).await, grpc_error(3, "etcdserver: key is not provided"));
    let future = RangeRequest { revision: 99, ..range_request("a", "") };
    assert_eq!(
        read(future).await,
        grpc_error(11, "etcdserver: mvcc: required revision is a future revision")
    );

    let compact = async |revision| {
        let request = CompactionRequest { revision, physical: true };
        grpc.call::<_, CompactionResponse>("etcdserverpb.KV/Compact", request).await.map(drop)
    };
    compact(revision + 1).await.unwrap();
    let compacted = grpc_error(11, "etcdserver: mvcc: required revision has been compacted");
    assert_eq!(compact(revision + 1).await, Err(compacted.clone()));
    assert_eq!(read(RangeRequest { revision, ..range_request("a", "") }).await, compacted);

    let write =
        async |request| grpc.call::<_, PutResponse>("etcdserverpb.KV/Put", request).await.unwrap_err();
    let lease = PutRequest { lease: 7, ..put_request("a", "1") };
    assert_eq!(write(lease).await, grpc_error(5, "etcdserver: requested lease not found"));
    let missing = PutRequest { ignore_value: true, ..put_request("none", "") };
    assert_eq!(write(missing).await, grpc_error(3, "etcdserver: key not found"));
    assert_eq!(
        write(put_request("a", vec![0; 2 << 20])).await,
        grpc_error(3, "etcdserver: request is too large")
    );
    let twice = vec![operation(Request::RequestPut(put_request("a", "1"))); 2];
    let error = transaction(&grpc, TxnRequest { success: twice, ..TxnRequest::default() }).await.unwrap_err();
    assert_eq!(error, grpc_error(3, "etcdserver: duplicate key given in txn request"));
    let unknown = grpc.call::<_, PutResponse>("etcdserverpb.KV/Other", PutRequest::default()).await;
    assert_eq!(unknown.unwrap_err().code, 12);
}

#[tokio::test]
async fn transactions_compare_change_and_nest() {
    let (_cluster, grpc) = start().await;
    // Kubernetes uses transactions of this form to create and update its objects.
    let mod_revision_is = |revision| Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: "pod".into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        range_end: "".into(),
    };
    let write = |value: &str| vec![operation(Request::RequestPut(put_request("pod", value)))];
    let read = vec![operation(Request::RequestRange(range_request("pod", "")))];
    let update = async |revision, value| {
        let request = TxnRequest {
            compare: vec![mod_revision_is(revision)],
            success: write(value),
            failure: read.clone(),
        };
        transaction(&grpc, request).await.unwrap()
    };
    let created = update(0, "1").await;
    assert!(created.succeeded);
    let revision = created.header.unwrap().revision;
    assert!(update(revision, "2").await.succeeded);
    let conflict = update(revision, "3").await;
    let Some(Response::ResponseRange(found)) = &conflict.responses[0].response else {
        panic!("{conflict:?}")
    };
    assert!(!conflict.succeeded && found.kvs[0].value == "2" && found.count == 1);

    let delete = DeleteRangeRequest { key: "pod".into(), range_end: "\0".into(), prev_kv: true };
    let nested =
        TxnRequest { compare: vec![mod_revision_is(0)], failure: write("4"), ..TxnRequest::default() };
    let success = vec![
        operation(Request::RequestPut(PutRequest { prev_kv: true, ..put_request("a", "1") })),
        operation(Request::RequestTxn(nested)),
        operation(Request::RequestRange(range_request("a", "\0"))),
    ];
    let done = transaction(&grpc, TxnRequest { success, ..TxnRequest::default() }).await.unwrap();
    let [_, nested, all] = &done.responses[..] else { panic!("{done:?}") };
    let Some(Response::ResponseTxn(nested)) = &nested.response else { panic!("{nested:?}") };
    let Some(Response::ResponseRange(all)) = &all.response else { panic!("{all:?}") };
    assert!(!nested.succeeded && keys(all) == ["a", "pod"] && all.kvs[1].value == "4");
    assert_eq!(all.kvs[0].mod_revision, all.kvs[1].mod_revision);
    assert!(transaction(&grpc, TxnRequest::default()).await.unwrap().succeeded);

    let deleted: DeleteRangeResponse = grpc.call("etcdserverpb.KV/DeleteRange", delete).await.unwrap();
    assert_eq!((deleted.deleted, &deleted.prev_kvs[0].value[..]), (1, &b"4"[..]));
}

#[tokio::test]
async fn operations_before_the_first_change_have_the_old_revision() {
    let (_cluster, grpc) = start().await;
    let before = put(&grpc, "a", "1").await;
    let read = || operation(Request::RequestRange(range_request("a", "")));
    let write = operation(Request::RequestPut(put_request("a", "2")));
    let nested = TxnRequest { success: vec![read(), write], ..TxnRequest::default() };
    let success = vec![read(), operation(Request::RequestTxn(nested)), read()];
    let done = transaction(&grpc, TxnRequest { success, ..TxnRequest::default() }).await.unwrap();
    let revision = |response: &ResponseOp| match &response.response {
        Some(Response::ResponseRange(found)) => found.header.unwrap().revision,
        Some(Response::ResponsePut(done)) => done.header.unwrap().revision,
        other => panic!("{other:?}"),
    };
    let [first, nested, last] = &done.responses[..] else { panic!("{done:?}") };
    let Some(Response::ResponseTxn(nested)) = &nested.response else { panic!("{nested:?}") };
    assert_eq!((revision(first), revision(last)), (before, before + 1));
    assert_eq!(nested.responses.iter().map(revision).collect::<Vec<_>>(), [before, before + 1]);
}

#[tokio::test]
async fn a_range_that_is_longer_than_a_page_is_one_message() {
    let (_cluster, grpc) = start().await;
    let value = vec![b'v'; 200_000];
    for number in 0..20 {
        put(&grpc, &format!("key{number:02}"), &value).await;
    }
    let all = || range_request("key", "\0");
    let found = range(&grpc, all()).await.unwrap();
    assert!(found.kvs.iter().all(|pair| pair.value == value));
    assert_eq!((found.kvs.len(), found.count, found.more), (20, 20, false));
    let order = SortOrder::Descend.into();
    let last = range(&grpc, RangeRequest { limit: 15, sort_order: order, ..all() }).await.unwrap();
    assert_eq!((last.kvs.len(), last.count, last.more), (15, 20, true));
    assert_eq!((keys(&last)[0], keys(&last)[14]), ("key19", "key05"));
    let revision = delete(&grpc, "key00", "key05").await - 1;
    let earlier = range(&grpc, RangeRequest { limit: 12, revision, ..all() }).await.unwrap();
    assert_eq!((earlier.kvs.len(), earlier.count, earlier.more), (12, 20, true));
}

#[tokio::test]
async fn the_count_and_keys_of_a_large_range_come_from_one_revision() {
    let (_cluster, grpc) = start().await;
    for number in 0..6 {
        put(&grpc, &format!("key{number}"), vec![b'v'; 300_000]).await;
    }
    let writes = async {
        for number in 0..u32::MAX {
            put(&grpc, &format!("key9/{number}"), "").await;
        }
    };
    let reads = async {
        for _ in 0..30 {
            let request = RangeRequest { limit: 1_000_000, ..range_request("key", "kez") };
            let found = range(&grpc, request).await.unwrap();
            assert_eq!(found.count, found.kvs.len() as i64);
        }
    };
    tokio::select! {
        () = writes => unreachable!("the reads end first"),
        () = reads => {}
    }
}

#[tokio::test]
async fn a_write_with_long_results_returns_all_of_them_or_changes_nothing() {
    let (cluster, grpc) = start().await;
    let value = vec![b'v'; 1_000_000];
    for key in ["a1", "a2", "a3", "a4", "b1", "b2", "b3", "b4"] {
        put(&grpc, key, &value).await;
    }
    let are_complete = |pairs: &[KeyValue]| pairs.len() == 4 && pairs.iter().all(|pair| pair.value == value);
    let request = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: true };
    let deleted: DeleteRangeResponse = grpc.call("etcdserverpb.KV/DeleteRange", request).await.unwrap();
    assert!(deleted.deleted == 4 && are_complete(&deleted.prev_kvs));

    // A reply of the native protocol cannot hold these results.
    let keys = Keys::Range(KeyRange { start: b"b", end: b"c" });
    let native = Transaction::of(Operation::Delete(Delete { keys, previous: true }));
    let refused = cluster.client().transaction(native).await.map(drop);
    assert_matches!(refused, Err(Error::Rejected(Rejection::CopiesTooMuch { .. })));

    let success =
        [Request::RequestPut(put_request("c", "1")), Request::RequestRange(range_request("b", "c"))];
    let request = TxnRequest { success: success.map(operation).into(), ..TxnRequest::default() };
    let done = transaction(&grpc, request).await.unwrap();
    let Some(Response::ResponseRange(read)) = &done.responses[1].response else { panic!("no range") };
    assert!(!read.more && are_complete(&read.kvs));
}
