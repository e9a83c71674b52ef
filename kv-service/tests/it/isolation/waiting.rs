//! Tests that a client that reads its responses never deadlocks on memory held by its own requests.

use std::iter::repeat_n;

use futures_util::future::join_all;
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, RangeResponse, WatchResponse,
};
use kv_client::etcd::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse, ProclaimRequest,
};
use kv_client::grpc::{Call, Grpc};
use prost::Message;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{SMALL_BUDGET, TIME_TO_LIVE, call, connect, next, start, unless_busy};
use crate::cluster::{WAIT_TIMEOUT, eventually};
use crate::http;
use crate::testkit::noise::requests::{LARGE, LARGE_BYTES, watch};
use crate::testkit::requests::{PUT, RANGE, WATCH, get, key, put};

const CAMPAIGN: &str = "v3electionpb.Election/Campaign";

fn open<Q: Message, A: Message + Default>(grpc: &Grpc, path: &str, request: &Q) -> Call<Q, A> {
    let mut stream = grpc.open(path).expect("the stream opens");
    stream.send(request);
    stream.end();
    stream
}

fn candidate(bytes: usize) -> CampaignRequest {
    CampaignRequest { name: "e".into(), lease: 0, value: vec![0; bytes].into() }
}

#[tokio::test]
async fn many_watches_of_one_connection_get_all_fragments() {
    let (cluster, writer) = start(&SMALL_BUDGET).await;
    let (grpc, mut request) = (connect(&cluster.nodes[0]).await, watch("k/"));
    let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union else { unreachable!() };
    create.fragment = true;
    let mut streams: Vec<Call<_, WatchResponse>> = (0..400).map(|_| open(&grpc, WATCH, &request)).collect();
    join_all(streams.iter_mut().map(next)).await;
    writer.fill("k/", 0..20, 10_000, 0).await.unwrap();
    join_all(streams.iter_mut().map(async |stream| {
        let mut events = 0;
        while events < 20 {
            let response = next(stream).await;
            events += response.events.len();
            assert_eq!(response.fragment, events != 20);
        }
    }))
    .await;
}

#[tokio::test]
async fn a_json_watch_gets_a_revision_that_needs_half_of_the_budget() {
    let (cluster, writer) = start(&SMALL_BUDGET).await;
    for number in 0..5 {
        writer.fill("k/", 20 * number..20 * (number + 1), 50_000, 0).await.unwrap();
    }
    let mut stream = TcpStream::connect(&cluster.nodes[0].client).await.unwrap();
    let all = br#"{"create_request": {"key": "AA==", "range_end": "AA==", "prev_kv": true}}"#;
    stream.write_all(&http::request("POST", "/v3/watch", b"", all)).await.unwrap();
    let mut lines = BufReader::new(stream).lines();
    let mut next = async || loop {
        let line =
            timeout(WAIT_TIMEOUT, lines.next_line()).await.expect("an answer in time").unwrap().unwrap();
        if line.starts_with('{') {
            return line;
        }
    };
    assert!(next().await.contains("created"));
    writer.large_delete("k/").await.unwrap();
    assert_eq!(next().await.matches("DELETE").count(), 100);
    writer.call::<()>(PUT, &put(key("k/", 0), "1")).await.unwrap();
    assert!(next().await.contains("events"));
}

/// Checks that a connection can still put and get large values while `count` campaigns are pending on it.
async fn assert_serves_while_candidates_wait(count: i64, header_bytes: usize, value_bytes: usize) {
    let (cluster, _) = start(&SMALL_BUDGET).await;
    let grpc = connect(&cluster.nodes[0]).await.with_header("padding", "x".repeat(header_bytes));
    let candidates = RangeRequest { range_end: "e0".into(), count_only: true, ..get("e/") };
    let mut waiting = JoinSet::new();
    for step in 1..=count / 5 {
        for grpc in repeat_n(grpc.clone(), 5) {
            waiting.spawn(async move { grpc.call::<_, ()>(CAMPAIGN, &candidate(value_bytes)).await });
        }
        eventually("the candidates", async || {
            (call::<RangeResponse>(&grpc, RANGE, &candidates).await.count == 5 * step).then_some(())
        })
        .await;
    }
    for _ in 0..3 {
        call::<()>(&grpc, PUT, &put(LARGE, vec![1; LARGE_BYTES])).await;
        assert_eq!(call::<RangeResponse>(&grpc, RANGE, &get(LARGE)).await.kvs[0].value[0], 1);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn many_waiting_candidates_do_not_block_their_connection() {
    // The header makes each call as large as two or three usual ones.
    assert_serves_while_candidates_wait(900, 8000, 0).await;
}

#[tokio::test]
async fn waiting_candidates_with_long_values_do_not_block_their_connection() {
    assert_serves_while_candidates_wait(10, 1, 600_000).await;
}

#[tokio::test]
async fn many_observers_of_one_connection_get_long_values() {
    let (cluster, _) = start(&[]).await;
    let grpc = connect(&cluster.nodes[0]).await;
    let CampaignResponse { leader, .. } = call(&grpc, CAMPAIGN, &candidate(0)).await;
    let observe = |_| open(&grpc, "v3electionpb.Election/Observe", &LeaderRequest { name: "e".into() });
    let mut observers: Vec<Call<_, LeaderResponse>> = (0..16).map(observe).collect();
    join_all(observers.iter_mut().map(next)).await;
    for byte in 0..5 {
        let request = ProclaimRequest { leader: leader.clone(), value: vec![byte; LARGE_BYTES].into() };
        call::<()>(&grpc, "v3electionpb.Election/Proclaim", &request).await;
        for response in join_all(observers.iter_mut().map(next)).await {
            assert!(response.kv.unwrap().value == request.value);
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn many_lists_of_the_keys_of_a_lease_on_one_connection_end_before_their_deadline() {
    const KEYS: usize = 4000;
    let (cluster, writer) = start(&SMALL_BUDGET).await;
    let id = writer.grant().await.unwrap();
    writer.fill(&"k".repeat(1000), 0..KEYS, 1, id).await.unwrap();
    let (grpc, request) = (connect(&cluster.nodes[0]).await, LeaseTimeToLiveRequest { id, keys: true });
    for count in [7, 8, 9, 40] {
        let calls =
            (0..count).map(|_| unless_busy(grpc.call::<_, LeaseTimeToLiveResponse>(TIME_TO_LIVE, &request)));
        let lengths: Vec<_> =
            join_all(calls).await.into_iter().flatten().map(|lease| lease.keys.len()).collect();
        assert!(!lengths.is_empty() && lengths.iter().all(|length| *length == KEYS), "{lengths:?}");
    }
}
