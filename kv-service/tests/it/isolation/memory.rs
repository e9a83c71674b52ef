//! Tests that a node stays within its memory budget under a noisy client, and still serves well-behaved ("quiet")
//! clients.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kv_client::etcd::etcdserverpb::{LeaseTimeToLiveRequest, RangeResponse};
use tokio::time::sleep;

use super::{SMALL_BUDGET, TIME_TO_LIVE, assert_serves, call, connect, metric, start};
use crate::cluster::{Cluster, Node, eventually};
use crate::testkit::noise::requests::{LARGE, LARGE_BYTES};
use crate::testkit::noise::{Noise, Protocol};
use crate::testkit::requests::{RANGE, get};

const MIB: u64 = 1 << 20;
/// `--request-memory`, plus the fixed amount that the node adds to it, plus allocator slack.
const MAX_GROWTH: u64 = (16 + 64 + 100) * MIB;
const CONNECTION_BYTES: u64 = 64 << 10;
/// A noisy client stops sending after this long, so it sends less on a slow machine.
const SEND_DURATION: Duration = Duration::from_secs(5);
/// A node has handled the noise once it has served this many reads without growing or applying a write.
const STEADY_READS: usize = 30;

/// Runs `work`. Fails as soon as the node has grown by more than its budget, which also protects the machine.
async fn within_budget(node: &Node, connections: impl Fn() -> usize, work: impl Future<Output = ()>) {
    let before = node.memory("VmHWM");
    let check = || {
        let grown = node.memory("VmHWM").saturating_sub(before);
        let allowed = MAX_GROWTH + connections() as u64 * CONNECTION_BYTES;
        assert!(grown <= allowed, "the node has grown by {} MiB, not at most {}", grown / MIB, allowed / MIB);
    };
    let checking = async {
        loop {
            check();
            sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = work => check(),
        () = checking => {}
    }
}

/// Waits until the node's revision and peak memory stop changing. Counts reads instead of time, so that a CPU-starved
/// node does not look settled.
async fn settle(node: &Node) {
    let grpc = connect(node).await;
    let mut peak = 0;
    let mut revision = None;
    let mut steady_reads = 0;
    while steady_reads < STEADY_READS {
        sleep(Duration::from_millis(10)).await;
        let response: RangeResponse = call(&grpc, RANGE, &get("quiet")).await;
        let current = response.header.map(|header| header.revision);
        steady_reads += 1;
        if current != revision || node.memory("VmHWM") > peak + MIB {
            peak = node.memory("VmHWM");
            revision = current;
            steady_reads = 0;
        }
    }
}

/// Asserts that the node stays within its budget and serves quiet clients despite `behaviour`, and releases the memory
/// afterwards.
async fn assert_withstands(node: &Node, behaviour: impl AsyncFnOnce(&Noise)) {
    let noise = Noise::new(&node.client, SEND_DURATION);
    let work = async {
        behaviour(&noise).await;
        settle(node).await;
        assert_serves(node).await;
    };
    within_budget(node, || noise.connections(), work).await;
    assert!(noise.connections() > 0, "the noisy client has not reached the node");
    drop(noise);
    eventually("a free budget", async || {
        (metric(node, "kv_client_memory_bytes").await < (4 * MIB) as f64).then_some(())
    })
    .await;
}

async fn assert_new_node_withstands(behaviour: impl AsyncFnOnce(&Noise)) {
    let (cluster, _) = start(&SMALL_BUDGET).await;
    assert_withstands(&cluster.nodes[0], behaviour).await;
}

#[tokio::test]
async fn unread_grpc_transaction_responses_stay_within_the_budget() {
    assert_new_node_withstands(async |noise| noise.unread_responses(Protocol::Grpc, 1500).await).await;
}

#[tokio::test]
async fn unread_native_and_json_transaction_responses_stay_within_the_budget() {
    assert_new_node_withstands(async |noise| {
        noise.unread_responses(Protocol::Native, 1500).await;
        noise.unread_responses(Protocol::Json, 100).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn slow_grpc_readers_stay_within_the_budget() {
    assert_new_node_withstands(async |noise| noise.slow_readers(Protocol::Grpc, 100).await).await;
}

#[tokio::test]
async fn slow_native_and_json_readers_stay_within_the_budget() {
    assert_new_node_withstands(async |noise| {
        noise.slow_readers(Protocol::Native, 80).await;
        noise.slow_readers(Protocol::Json, 10).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn incomplete_short_requests_stay_within_the_budget() {
    assert_new_node_withstands(async |noise| {
        noise.incomplete_requests(Protocol::Native, 100).await;
        noise.incomplete_requests(Protocol::Json, 100).await;
        noise.incomplete_requests(Protocol::Grpc, 48_000).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn unread_renewals_stay_within_the_budget() {
    assert_new_node_withstands(async |noise| noise.unread_renewals(4000).await).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn idle_streams_stay_within_the_budget() {
    assert_new_node_withstands(async |noise| noise.idle_streams(64_000).await).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn unread_sorted_ranges_stay_within_the_budget() {
    let (cluster, writer) = start(&SMALL_BUDGET).await;
    writer.fill("k/", 0..20_000, 400, 0).await.unwrap();
    assert_withstands(&cluster.nodes[0], async |noise| noise.unread_ranges("k/", 20_000, 60).await).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn many_watches_of_a_large_transaction_stay_within_the_budget() {
    let (cluster, writer) = start(&SMALL_BUDGET).await;
    assert_withstands(&cluster.nodes[0], async |noise| {
        noise.many_watches(Protocol::Native, "k/", 2000).await;
        noise.many_watches(Protocol::Json, "k/", 20).await;
        noise.many_watches(Protocol::Grpc, "k/", 20_000).await;
        writer.fill("k/", 0..1000, 100, 0).await.unwrap();
    })
    .await;
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_honest_readers_that_need_more_than_the_budget_all_succeed() {
    const READERS: usize = 200;
    let (cluster, _) = start(&SMALL_BUDGET).await;
    let node = &cluster.nodes[0];
    let clients = join_all((0..READERS).map(|_| connect(node))).await;
    let reads = clients.iter().map(async |grpc| {
        let large: RangeResponse = call(grpc, RANGE, &get(LARGE)).await;
        assert_eq!(large.kvs[0].value.len(), LARGE_BYTES);
    });
    within_budget(node, || READERS, async { drop(join_all(reads).await) }).await;
    assert_eq!(metric(node, "kv_client_evictions_total").await, 0.0);
}

#[tokio::test]
#[ignore = "slow"]
async fn questions_about_a_lease_that_wait_for_a_leader_stay_within_the_budget() {
    const CONNECTIONS: usize = 8;
    let mut cluster = Cluster::start_with(2, &[SMALL_BUDGET[0], SMALL_BUDGET[1], "--request-timeout=3s"]);
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    cluster.nodes[leader].kill();
    let (node, request) = (&cluster.nodes[follower], LeaseTimeToLiveRequest { id: 1, keys: false });
    let clients = join_all((0..CONNECTIONS).map(|_| connect(node))).await;
    let calls: FuturesUnordered<_> =
        clients.iter().cycle().take(16_000).map(|grpc| grpc.call::<_, ()>(TIME_TO_LIVE, &request)).collect();
    within_budget(node, || CONNECTIONS, calls.for_each(async |response| assert!(response.is_err()))).await;
}
