//! Tests the etcd-compatible limits and rules that cluster version 3 enables.

use bytes::Bytes;
use kv_client::command::{Operation, Put, Transaction};
use kv_client::etcd::etcdserverpb::range_request::SortTarget;
use kv_client::etcd::etcdserverpb::request_op::Request::{
    self, RequestDeleteRange, RequestPut, RequestRange, RequestTxn,
};
use kv_client::etcd::etcdserverpb::response_op::Response::ResponseRange;
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{
    DeleteRangeRequest, PutRequest, PutResponse, RangeRequest, RequestOp, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use kv_client::etcd::mvccpb::Event;

use super::store::{delete, put, put_request, range, range_request};
use super::{Failed, Grpc, grpc_error, start_single_node};
use crate::cluster::Cluster;

const TXN: &str = "etcdserverpb.KV/Txn";

fn txn_request(operations: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = operations.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

/// Runs a transaction without decoding its results, which can have more levels than the decoder allows.
async fn run(grpc: &Grpc, operations: impl IntoIterator<Item = Request>) -> Result<(), Failed> {
    grpc.call(TXN, txn_request(operations)).await
}

fn write(key: &str) -> Request {
    RequestPut(put_request(key, "v"))
}

/// The events of one revision.
async fn events(grpc: &Grpc, start_revision: i64) -> Vec<Event> {
    let mut stream = grpc.stream::<WatchRequest, WatchResponse>("etcdserverpb.Watch/Watch", &[]).await;
    let (key, range_end) = ("\0".into(), "\0".into());
    let request = WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
    stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
    assert!(stream.expect().await.created);
    let mut events = stream.expect().await.events;
    events.retain(|event| event.kv.as_ref().is_some_and(|pair| pair.mod_revision == start_revision));
    events
}

#[tokio::test]
async fn a_new_cluster_has_the_limits_of_etcd_at_once() {
    let mut cluster = Cluster::start_with(3, &["--max-txn-ops", "128"]);
    let follower = cluster.follower().await;
    let grpc = Grpc::connect(&cluster.nodes[follower].client).await;
    let long = "k".repeat(65_535);
    let revision = put(&grpc, &long, "v").await;
    assert_eq!(range(&grpc, range_request(&long, "")).await.unwrap().count, 1);
    assert_eq!(delete(&grpc, &long, &format!("{long}\0")).await, revision + 1);
    assert_eq!(
        run(&grpc, [write(&format!("{long}k"))]).await,
        Err(grpc_error(3, "key is 65536 bytes (expected 1 to 65535)"))
    );

    let too_many = Err(grpc_error(3, "etcdserver: too many operations in txn request"));
    let reads = |count| vec![RequestRange(range_request("a", "b")); count];
    for (more, expected) in [(0, Ok(())), (1, too_many)] {
        assert_eq!(run(&grpc, reads(127 + more).into_iter().chain([write("a")])).await, expected);
        assert_eq!(run(&grpc, vec![RequestTxn(txn_request(reads(64 + more))); 64]).await, expected);
        let deep = (1..128 + more).fold(write("deep"), |inner, _| RequestTxn(txn_request([inner])));
        assert_eq!(run(&grpc, [deep]).await, expected);
    }
    cluster.settle().await;

    // A transaction of serializable reads needs no majority.
    (0..3).filter(|node| *node != follower).for_each(|node| cluster.nodes[node].kill());
    let read = RequestRange(RangeRequest { serializable: true, ..range_request("deep", "") });
    assert_eq!(run(&grpc, [read]).await, Ok(()));
}

#[tokio::test]
async fn events_have_the_order_of_the_operations_in_a_long_revision_and_after_a_restart() {
    let flags = ["--max-txn-ops", "3000", "--snapshot-bytes", "32KiB", "--snapshot-every", "1"];
    let (mut cluster, grpc) = start_single_node(&flags).await;
    let mut keys: Vec<_> = (0..2500).map(|number| format!("key/{:04}", number * 7 % 2500)).collect();
    let open_ended = DeleteRangeRequest { key: "key/2499".into(), range_end: "\0".into(), prev_kv: false };
    run(&grpc, keys.iter().map(|key| write(key)).chain([RequestDeleteRange(open_ended)])).await.unwrap();
    keys.push("key/2499".to_owned());
    let found = events(&grpc, 2).await;
    assert!(found.iter().map(|event| &event.kv.as_ref().unwrap().key).eq(&keys));

    put(&grpc, "later", "").await;
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    let grpc = Grpc::connect(&cluster.nodes[cluster.leader().await].client).await;
    assert!(events(&grpc, 2).await == found);
}

#[tokio::test]
async fn a_value_of_10_mib_passes_through_a_follower_a_watch_and_a_restart() {
    let flags = [
        "--max-request-bytes",
        "10MiB",
        "--snapshot-bytes",
        "1MiB",
        "--snapshot-every",
        "1",
        "--log-retain",
        "1",
    ];
    let mut cluster = Cluster::start_with(3, &flags);
    let follower = cluster.follower().await;
    let grpc = Grpc::connect(&cluster.nodes[follower].client).await;
    let value = Bytes::from(vec![7; (10 << 20) - 100]);
    put(&grpc, "a", &value).await;
    let send = async |request: PutRequest| grpc.call::<_, PutResponse>("etcdserverpb.KV/Put", request).await;
    let kept = send(PutRequest { ignore_value: true, ..put_request("a", "") }).await.unwrap();
    let [Event { kv: Some(new), prev_kv: Some(old), .. }] =
        &events(&grpc, kept.header.unwrap().revision).await[..]
    else {
        panic!("the revision has one event with both versions");
    };
    assert!(new.value == value && old.value == value);
    assert_eq!(
        send(put_request("a", vec![7; 10 << 20])).await,
        Err(grpc_error(3, "etcdserver: request is too large"))
    );

    let client = cluster.client();
    assert!(client.get("a").await.unwrap().value.unwrap().bytes == value);
    let replaced = send(PutRequest { prev_kv: true, ..put_request("a", "short") }).await.unwrap();
    assert!(replaced.prev_kv.unwrap().value == value);

    cluster.nodes[follower].kill();
    client.wide_transaction(Transaction::of(Operation::put(b"b", &value))).await.unwrap();
    client
        .wide_transaction(Transaction::of(Operation::Put(Put { key: b"b", ..Put::default() })))
        .await
        .unwrap();
    cluster.nodes[follower].start();
    cluster.settle().await;
    let grpc = Grpc::connect(&cluster.nodes[follower].client).await;
    assert!(range(&grpc, range_request("a", "c")).await.unwrap().kvs[1].value == value);
}

#[tokio::test]
async fn a_transaction_reads_whole_ranges_within_the_memory_budget() {
    let (_cluster, grpc) = start_single_node(&["--request-memory", "8MiB"]).await;
    for key in ["a", "b", "c", "d", "e"] {
        put(&grpc, key, vec![7; 1 << 20]).await;
    }
    let reads = |count| vec![RequestRange(range_request("a", "z")); count];
    let response: TxnResponse = grpc.call(TXN, txn_request(reads(3))).await.unwrap();
    let complete = response.responses.iter().filter(
        |one| matches!(&one.response, Some(ResponseRange(found)) if found.kvs.len() == 5 && !found.more),
    );
    assert_eq!(complete.count(), 3);
    let error = run(&grpc, reads(1000)).await.unwrap_err();
    assert!(error.code == 8 && error.text.contains("--request-memory"), "{error:?}");
}

#[tokio::test]
async fn a_short_transaction_cannot_copy_more_than_the_quota_has_free() {
    let (cluster, grpc) = start_single_node(&["--quota", "64MiB"]).await;
    let (client, revision) = (cluster.client(), put(&grpc, "a", vec![7; 1 << 20]).await);
    let keep = Operation::Put(Put { key: b"a", ..Put::default() });
    let copies = |count| Transaction { then: vec![keep.clone(); count], ..Transaction::default() };
    let error = client.wide_transaction(copies(100)).await.map(drop).unwrap_err().to_string();
    assert!(error.contains("no room"), "{error}");
    assert_eq!(client.wide_transaction(copies(6)).await.unwrap().revision.cast_signed(), revision + 1);
}

#[tokio::test]
async fn a_range_is_truncated_before_sorting_only_with_etcd_membership() {
    for (flags, first) in [(&[][..], "c"), (&["--etcd-membership"], "b")] {
        let (_cluster, grpc) = start_single_node(flags).await;
        for key in ["c", "b", "a"] {
            put(&grpc, key, "").await;
        }
        let request =
            RangeRequest { limit: 1, sort_target: SortTarget::Mod.into(), ..range_request("a", "z") };
        let response: TxnResponse =
            grpc.call(TXN, txn_request([RequestRange(request.clone())])).await.unwrap();
        let Some(ResponseRange(inside)) = &response.responses[0].response else { panic!("{response:?}") };
        assert_eq!(inside.kvs[0].key, first);
        assert_eq!(range(&grpc, request).await.unwrap().kvs, inside.kvs);
    }
}
