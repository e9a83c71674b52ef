//! Tests what all streams have in common: they serve many requests together, and end if their node cannot serve.

use std::time::{Duration, Instant};

use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{LeaseKeepAliveRequest, WatchRequest};
use kv_client::etcd::v3electionpb::{LeaderRequest, LeaderResponse};

use super::client::Stream;
use super::gateway::ask;
use super::leases::{TTL, keep_alive, lease, renew};
use super::queues::lock;
use super::store::put;
use super::watches::{add, create, open, values, watch_from};
use super::{Cluster, Grpc, eventually, failed, start};
use crate::metrics::scrape;

/// The number of requests that a client sends together.
const MANY: usize = 4000;

/// Runs `requests`, and checks that the leader does not start a round of heartbeats for each of them.
async fn shares_rounds(leader: &str, requests: impl Future<Output = ()>) {
    /// A round to two followers has more than twice this length.
    const BYTES_PER_REQUEST: usize = 16;
    let sent = async || scrape(leader).await["kv_peer_sent_bytes_total"] as usize;
    let before = sent().await;
    requests.await;
    let bytes = sent().await - before;
    assert!(bytes < MANY * BYTES_PER_REQUEST, "the leader has sent {bytes} bytes for {MANY} requests");
}

/// Observes the holder of the lock, which must exist.
async fn observe(grpc: &Grpc) -> Stream<LeaderRequest, LeaderResponse> {
    let mut stream = grpc.begin("v3electionpb.Election/Observe", LeaderRequest { name: "lock".into() }).await;
    stream.expect().await;
    stream
}

#[tokio::test]
async fn the_renewals_of_a_stream_share_rounds_of_heartbeats_and_keep_their_order() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let grpc = Grpc::connect(&cluster.nodes[leader].client).await;
    let unknown = -1;
    let leases = [(lease(&grpc).await, TTL), (unknown, 0), (lease(&grpc).await, TTL)];
    for at in [leader, (leader + 1) % 3] {
        let mut stream = keep_alive(&Grpc::connect(&cluster.nodes[at].client).await).await;
        let renewals = leases.into_iter().cycle().take(MANY);
        shares_rounds(&cluster.nodes[leader].client, async {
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
    let cluster = Cluster::start(3);
    let leader = &cluster.nodes[cluster.leader().await].client;
    let mut stream = open(&Grpc::connect(leader).await).await;
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create("key", ""))) };
    shares_rounds(leader, async {
        stream.send_all(vec![request; MANY]);
        for id in (0..).take(MANY) {
            let created = stream.expect().await;
            assert!(created.created && !created.canceled && created.watch_id == id, "{created:?}");
        }
    })
    .await;
}

#[tokio::test]
async fn only_streams_that_ask_for_a_leader_end_after_some_seconds_without_one() {
    let (mut cluster, _) = start().await;
    let at = cluster.follower().await;
    let grpc = Grpc::connect(&cluster.nodes[at].client).await;
    let id = lease(&grpc).await;
    lock(grpc.clone(), id).await;
    let asking = grpc.with_header("hasleader", "true".to_owned());
    let (mut watching, mut observing) = (open(&grpc).await, observe(&asking).await);
    add(&mut watching, create("key", "")).await;
    let (mut renewing, mut patient_renewing) = (keep_alive(&asking).await, keep_alive(&grpc).await);
    assert_eq!(renew(&mut renewing, id).await, TTL);
    let mut patient_watching = watch_from(&grpc, "key", 0).await;

    let (others, began) = ([(at + 1) % 3, (at + 2) % 3], Instant::now());
    others.iter().for_each(|&other| cluster.nodes[other].kill());
    let no_leader = Some(failed(14, "etcdserver: no leader"));
    assert_eq!(watching.next().await.err(), no_leader);
    let waited = began.elapsed();
    assert_eq!(renewing.next().await.err(), no_leader);
    assert_eq!(observing.next().await.err(), no_leader);
    // Clients do not resume a watch after this error, so an ordinary election must not cause it.
    assert!(waited > Duration::from_millis(2500), "the watch has ended after {waited:?}");

    others.iter().for_each(|&other| cluster.nodes[other].start());
    cluster.leader().await;
    assert_eq!(renew(&mut patient_renewing, id).await, TTL);
    put(&grpc, "key", "1").await;
    assert_eq!(values(&patient_watching.expect().await), ["1"]);
}

#[tokio::test]
async fn a_removed_member_ends_its_streams_and_fails_its_probes() {
    let (cluster, _) = start().await;
    let node = &cluster.nodes[cluster.follower().await];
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
        eventually(probe, async || (ask(&node.client, probe, None).await.0 == 503).then_some(())).await;
    }
}
