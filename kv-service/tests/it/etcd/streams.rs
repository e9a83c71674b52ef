//! Tests what all streams have in common: they serve many requests together, and end if their node cannot serve.

use std::time::{Duration, Instant};

use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{LeaseKeepAliveRequest, WatchRequest};
use kv_client::etcd::v3electionpb::{LeaderRequest, LeaderResponse};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::client::Stream;
use super::gateway::fetch;
use super::leases::{TTL, keep_alive, lease, renew};
use super::queues::lock;
use super::store::put;
use super::watches::{add, create, open, values, watch_from};
use super::{Cluster, Grpc, eventually, grpc_error, start};
use crate::cluster::{WAIT_TIMEOUT, free_addresses};
use crate::slow;

const BATCH_SIZE: usize = 4000;

/// With this delay between the nodes, a round of heartbeats for each request would take far longer than the timeout.
const PEER_DELAY: Duration = Duration::from_millis(25);
const _: () = assert!(BATCH_SIZE as u128 * PEER_DELAY.as_millis() > 3 * WAIT_TIMEOUT.as_millis());

/// Starts three nodes that reach each other through slow links.
async fn start_with_slow_links() -> (Cluster, Vec<JoinSet<()>>) {
    let mut cluster = Cluster::plan(3, &[]);
    let mut addresses = Vec::new();
    let mut links = Vec::new();
    for node in &cluster.nodes {
        let proxy = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        addresses.push(proxy.local_addr().expect("an address").to_string());
        links.push(slow::network(proxy, node.peer.clone(), PEER_DELAY));
    }
    for (node, address) in cluster.nodes.iter_mut().zip(&addresses) {
        node.set_join(&addresses.join(","));
        node.start_with(&["--advertise-peer", address]);
    }
    (cluster, links)
}

async fn assert_shares_heartbeats(requests: impl Future<Output = ()>) {
    timeout(WAIT_TIMEOUT, requests).await.expect("the requests share rounds of heartbeats");
}

/// Observes the holder of the lock, which must exist.
async fn observe(grpc: &Grpc) -> Stream<LeaderRequest, LeaderResponse> {
    let mut stream = grpc.begin("v3electionpb.Election/Observe", LeaderRequest { name: "lock".into() }).await;
    stream.expect().await;
    stream
}

#[tokio::test]
async fn the_renewals_of_a_stream_share_rounds_of_heartbeats_and_keep_their_order() {
    let (cluster, _links) = start_with_slow_links().await;
    let leader = cluster.leader().await;
    let grpc = Grpc::connect(&cluster.nodes[leader].client).await;
    let unknown = -1;
    let leases = [(lease(&grpc).await, TTL), (unknown, 0), (lease(&grpc).await, TTL)];
    for at in [leader, (leader + 1) % 3] {
        let mut stream = keep_alive(&Grpc::connect(&cluster.nodes[at].client).await).await;
        let renewals = leases.into_iter().cycle().take(BATCH_SIZE);
        assert_shares_heartbeats(async {
            stream.send_all(renewals.clone().map(|(id, _)| LeaseKeepAliveRequest { id }));
            for expected in renewals.clone() {
                let renewed = stream.expect().await;
                assert_eq!((renewed.id, renewed.ttl), expected);
            }
        })
        .await;
    }
}

#[tokio::test]
async fn the_new_watches_of_a_stream_share_rounds_of_heartbeats_and_keep_their_order() {
    let (cluster, _links) = start_with_slow_links().await;
    let leader = &cluster.nodes[cluster.leader().await].client;
    let mut stream = open(&Grpc::connect(leader).await).await;
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create("key", ""))) };
    assert_shares_heartbeats(async {
        stream.send_all(vec![request; BATCH_SIZE]);
        for id in (0..).take(BATCH_SIZE) {
            let created = stream.expect().await;
            assert!(created.created && !created.canceled && created.watch_id == id, "{created:?}");
        }
    })
    .await;
}

#[tokio::test]
async fn only_require_leader_streams_end_after_prolonged_leader_loss() {
    let (mut cluster, _) = start().await;
    let at = cluster.follower().await;
    let grpc = Grpc::connect(&cluster.nodes[at].client).await;
    let id = lease(&grpc).await;
    lock(grpc.clone(), id).await;
    let requires_leader = grpc.with_header("hasleader", "true".to_owned());
    let (mut watching, mut observing) = (open(&grpc).await, observe(&requires_leader).await);
    add(&mut watching, create("key", "")).await;
    let (mut renewing, mut plain_renewing) = (keep_alive(&requires_leader).await, keep_alive(&grpc).await);
    assert_eq!(renew(&mut renewing, id).await, TTL);
    let mut plain_watching = watch_from(&grpc, "key", 0).await;

    let (others, began) = ([(at + 1) % 3, (at + 2) % 3], Instant::now());
    others.iter().for_each(|&other| cluster.nodes[other].kill());
    let no_leader = Some(grpc_error(14, "etcdserver: no leader"));
    assert_eq!(watching.next().await.err(), no_leader);
    let waited = began.elapsed();
    assert_eq!(renewing.next().await.err(), no_leader);
    assert_eq!(observing.next().await.err(), no_leader);
    // Clients do not resume a watch after this error, so an ordinary election must not cause it.
    assert!(waited > Duration::from_millis(2500), "the watch has ended after {waited:?}");

    others.iter().for_each(|&other| cluster.nodes[other].start());
    cluster.leader().await;
    assert_eq!(renew(&mut plain_renewing, id).await, TTL);
    put(&grpc, "key", "1").await;
    assert_eq!(values(&plain_watching.expect().await), ["1"]);
}

#[tokio::test]
async fn a_removed_member_ends_its_streams_and_fails_its_probes() {
    let mut cluster = Cluster::plan(3, &[]);
    let metrics = free_addresses(3);
    for (node, address) in cluster.nodes.iter_mut().zip(&metrics) {
        node.start_with(&["--listen-metrics", &format!("http://{address}")]);
    }
    let at = cluster.follower().await;
    let node = &cluster.nodes[at];
    let grpc = Grpc::connect(&node.client).await;
    let id = lease(&grpc).await;
    lock(grpc.clone(), id).await;
    let (mut watching, mut observing) = (watch_from(&grpc, "key", 0).await, observe(&grpc).await);
    let mut renewing = keep_alive(&grpc).await;
    assert_eq!(renew(&mut renewing, id).await, TTL);

    cluster.kvctl(&["member", "remove", &node.name]).await.succeeds();
    // After gRPC code 14 (unavailable), clients continue at another node.
    for ended in [watching.next().await.err(), observing.next().await.err(), renewing.next().await.err()] {
        assert_eq!(ended.map(|error| error.code), Some(14));
    }
    for probe in ["/livez", "/readyz", "/health"] {
        eventually(probe, async || (fetch(&metrics[at], probe, None).await.0 == 503).then_some(())).await;
    }
}
