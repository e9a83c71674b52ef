//! Tests clients that use as many resources of a node as they can. Other clients must not be affected.

use std::time::{Duration, Instant};

use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest,
    RangeResponse, RequestOp, TxnRequest, TxnResponse, WatchCancelRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::store::put;
use super::watches::{create, open, send};
use super::{Grpc, grpc_error, start};
use crate::cluster::Cluster;
use crate::testkit::http2::{Connection, encode};
use crate::testkit::requests::{self, PUT, get};

const MEGABYTE: usize = 1_000_000;

#[tokio::test]
async fn unread_changes_need_little_memory_and_delay_no_other_call() {
    let (cluster, grpc) = start().await;
    let at = cluster.follower().await;
    let greedy = Grpc::connect(&cluster.nodes[at].client).await;
    let mut watches = greedy.stream::<WatchRequest, WatchResponse>("etcdserverpb.Watch/Watch", &[]).await;
    for _ in 0..30 {
        let request = WatchCreateRequest { key: "key".into(), ..WatchCreateRequest::default() };
        watches.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
        assert!(watches.expect().await.created);
    }
    let before = cluster.nodes[at].memory("VmRSS");
    // The client does not read, so this first value fills the stream's HTTP/2 flow-control window. The node
    // then cannot send the large values that follow.
    put(&grpc, "key", vec![b'v'; 5000]).await;
    for _ in 0..15 {
        put(&grpc, "key", vec![b'v'; MEGABYTE]).await;
    }
    let growth = cluster.nodes[at].memory("VmRSS").saturating_sub(before);
    // Buffering the changes for all watches would take 450 MB.
    assert!(growth < 150 << 20, "{growth} bytes more");
    let response: RangeResponse = greedy.call("etcdserverpb.KV/Range", get("key")).await.unwrap();
    assert_eq!(response.kvs[0].value.len(), MEGABYTE);
    let grant = LeaseGrantRequest { ttl: 60, id: 7 };
    let _: LeaseGrantResponse = greedy.call("etcdserverpb.Lease/LeaseGrant", grant).await.unwrap();
    let path = "etcdserverpb.Lease/LeaseKeepAlive";
    let mut renewals = greedy.stream::<LeaseKeepAliveRequest, LeaseKeepAliveResponse>(path, &[]).await;
    renewals.send(&LeaseKeepAliveRequest { id: 7 });
    assert_eq!(renewals.expect().await.ttl, 60);
}

#[tokio::test]
async fn many_unread_reads_need_little_memory() {
    let cluster = Cluster::start_with(3, &["--request-memory", "16MiB"]);
    let at = cluster.follower().await;
    let grpc = Grpc::connect(&cluster.nodes[at].client).await;
    put(&grpc, "key", vec![b'v'; MEGABYTE]).await;
    let greedy = Grpc::connect(&cluster.nodes[at].client).await;
    let before = cluster.nodes[at].memory("VmRSS");
    let mut reads = JoinSet::new();
    for _ in 0..400 {
        let greedy = greedy.clone();
        reads.spawn(
            async move { greedy.begin::<_, RangeResponse>("etcdserverpb.KV/Range", get("key")).await },
        );
    }
    // The client reads no response bodies, so the node soon stops sending them. `begin` waits for the
    // response headers, which the node sends only together with the body. So most of these calls wait.
    let mut begun = Vec::new();
    let all = async {
        while let Some(read) = reads.join_next().await {
            begun.push(read);
        }
    };
    assert!(timeout(Duration::from_secs(2), all).await.is_err(), "the node must not answer all reads");
    let growth = cluster.nodes[at].memory("VmRSS").saturating_sub(before);
    assert!(growth < 100 << 20, "{growth} bytes more");
    put(&grpc, "other", "1").await;
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_incomplete_requests_delay_no_other_client() {
    let (cluster, grpc) = start().await;
    let greedy = Grpc::connect(&cluster.nodes[cluster.follower().await].client).await;
    let mut open = Vec::new();
    for _ in 0..70 {
        // This gRPC length prefix announces a request of 4.2 MB, which the client never sends.
        let bytes = [&[0], &4_200_000_u32.to_be_bytes()[..]].concat();
        let path = "etcdserverpb.Lease/LeaseKeepAlive";
        open.push(greedy.send_partial::<LeaseKeepAliveRequest, LeaseKeepAliveResponse>(path, bytes).await);
    }
    let began = Instant::now();
    put(&grpc, "key", vec![b'v'; MEGABYTE]).await;
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
    // The incomplete requests do not block other calls on their own connection either.
    put(&greedy, "key", vec![b'v'; MEGABYTE]).await;
}

#[tokio::test]
async fn large_requests_are_refused_while_request_memory_is_exhausted() {
    let cluster = Cluster::start_with(1, &["--request-memory", "8MiB"]);
    let grpc = Grpc::connect(&cluster.nodes[cluster.leader().await].client).await;
    let mut calls = JoinSet::new();
    for _ in 0..3 {
        let bytes = [&[0], &4_000_000_u32.to_be_bytes()[..], &vec![0; 3 * MEGABYTE]].concat();
        let path = "etcdserverpb.Lease/LeaseKeepAlive";
        let mut call = grpc.send_partial::<LeaseKeepAliveRequest, LeaseKeepAliveResponse>(path, bytes).await;
        calls.spawn(async move { call.next().await });
    }
    assert_eq!(calls.join_next().await.unwrap().unwrap(), Err(grpc_error(14, "too many requests")));
    // This put succeeds, because the node has freed the memory of the refused request.
    put(&grpc, "key", vec![b'v'; MEGABYTE]).await;
}

#[tokio::test]
async fn a_watch_waits_for_memory_which_a_cancellation_can_free() {
    let cluster = Cluster::start_with(1, &["--request-memory", "8MiB"]);
    let grpc = Grpc::connect(&cluster.nodes[cluster.leader().await].client).await;
    let mut watches = open(&grpc).await;
    let key = "k".repeat(4000);
    let mut created = 0;
    loop {
        assert!(created < 10_000, "the watches never fill the memory");
        send(&watches, RequestUnion::CreateRequest(create(&key, "")));
        let Ok(response) = timeout(Duration::from_secs(1), watches.expect()).await else { break };
        assert!(response.created && !response.canceled, "{response:?}");
        created += 1;
    }
    for watch_id in 0..created {
        send(&watches, RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }
    let mut waited = None;
    for _ in 0..=created {
        waited = waited.or(Some(watches.expect().await).filter(|response| response.created));
    }
    assert_eq!(waited.map(|response| (response.watch_id, response.canceled)), Some((created, false)));
}

#[tokio::test]
async fn a_transaction_with_too_many_parts_is_refused_before_it_is_decoded() {
    let (cluster, grpc) = start().await;
    let before = cluster.nodes[cluster.follower().await].memory("VmRSS");
    let request = TxnRequest { success: vec![RequestOp::default(); 1_000_000], ..TxnRequest::default() };
    let error = grpc.call::<_, TxnResponse>("etcdserverpb.KV/Txn", request).await.unwrap_err();
    assert_eq!(error, grpc_error(3, "etcdserver: too many operations in txn request"));
    let growth = cluster.nodes[cluster.follower().await].memory("VmRSS").saturating_sub(before);
    assert!(growth < 50 << 20, "{growth} bytes more");
}

#[tokio::test]
async fn cancelled_calls_do_not_close_the_connection() {
    let (_cluster, grpc) = start().await;
    for _ in 0..5 {
        let mut calls = JoinSet::new();
        for _ in 0..100 {
            let grpc = grpc.clone();
            calls.spawn(
                async move { grpc.call::<_, RangeResponse>("etcdserverpb.KV/Range", get("key")).await },
            );
        }
        tokio::task::yield_now().await;
        calls.abort_all();
    }
    put(&grpc, "key", "1").await;
}

#[tokio::test]
async fn a_large_range_completes_even_if_its_revision_is_compacted_meanwhile() {
    let cluster = Cluster::start_with(3, &["--history-size", "1MiB", "--history-age", "1s"]);
    let at = cluster.follower().await;
    let grpc = Grpc::connect(&cluster.nodes[at].client).await;
    for number in 0..12 {
        put(&grpc, &format!("key{number:02}"), vec![b'v'; MEGABYTE]).await;
    }
    let slow = Grpc::connect(&cluster.nodes[at].client).await;
    let all = RangeRequest { key: "key".into(), range_end: "kez".into(), ..RangeRequest::default() };
    let mut range = slow.begin::<_, RangeResponse>("etcdserverpb.KV/Range", all).await;
    for _ in 0..10 {
        put(&grpc, "key00", vec![b'n'; MEGABYTE]).await;
    }
    let client = cluster.client();
    crate::cluster::eventually("removed history", async || {
        put(&grpc, "other", "1").await;
        let status = client.status(&cluster.nodes[at].client).await.ok()?;
        (status.store.oldest_revision > 14).then_some(())
    })
    .await;
    let response = range.expect().await;
    assert_eq!((response.kvs.len(), response.count, response.more), (12, 12, false));
    assert!(response.kvs.iter().all(|pair| pair.value.len() == MEGABYTE));
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_serializable_read_of_a_future_revision_fails_at_once() {
    let (_cluster, grpc) = start().await;
    let began = Instant::now();
    let request = RangeRequest { revision: 99_999, serializable: true, ..get("key") };
    let error = grpc.call::<_, RangeResponse>("etcdserverpb.KV/Range", request).await.unwrap_err();
    assert_eq!(error, grpc_error(11, "etcdserver: mvcc: required revision is a future revision"));
    assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
}

#[tokio::test]
async fn a_burst_of_large_requests_waits_instead_of_being_refused() {
    let cluster = Cluster::start_with(1, &["--request-memory", "64MiB"]);
    let grpc = Grpc::connect(&cluster.nodes[cluster.leader().await].client).await;
    let write = |grpc: Grpc| async move { put(&grpc, "key", vec![b'v'; MEGABYTE]).await };
    let revisions = vec![grpc; 40].into_iter().map(write).collect::<JoinSet<_>>().join_all().await;
    assert_eq!(revisions.into_iter().max(), Some(41));
}

#[tokio::test]
async fn large_requests_that_complete_together_are_not_refused() {
    let cluster = Cluster::start_with(1, &["--request-memory", "64MiB"]);
    let mut client = Connection::open(&cluster.nodes[cluster.leader().await].client).await.unwrap();
    let request = encode(&requests::put("key", vec![b'v'; MEGABYTE]));
    let (body, last_byte) = request.split_at(request.len() - 1);
    let mut calls = Vec::new();
    for _ in 0..40 {
        let call = client.start_call(PUT, true).await.unwrap();
        client.send_part(call, body).await.unwrap();
        calls.push(call);
    }
    for call in &calls {
        client.send(*call, last_byte).await.unwrap();
    }
    for _ in calls {
        client.next_response().await.unwrap();
    }
}
