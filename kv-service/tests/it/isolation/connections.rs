//! Tests a node with very many connections.

use std::time::Duration;

use kv_client::etcd::etcdserverpb::WatchResponse;
use prost::Message;
use tokio::time::timeout;

use super::{assert_serves, call, connect, start};
use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, eventually};
use crate::testkit::noise::{Noise, raise_descriptor_limit};
use crate::testkit::requests::{PUT, put};

const FD_LIMIT: usize = 256;

/// Opens more connections to `port` than the node has descriptors. The node must still create log files and
/// snapshots for an earlier client.
async fn assert_keeps_descriptors(port: fn(&Node) -> &str, greeting: &[u8]) {
    raise_descriptor_limit().expect("the limit can be raised");
    let mut cluster = Cluster::plan(1, &["--snapshot-bytes", "2MiB", "--snapshot-every", "4"]);
    cluster.nodes[0].start_with_fd_limit(FD_LIMIT);
    let node = &cluster.nodes[cluster.leader().await];
    let (writer, observer) = (connect(node).await, node.direct_client());
    call::<()>(&writer, PUT, &put("k", "v")).await;

    // The timeout aborts connection attempts that hang on a full listen backlog.
    let noise = Noise::new(port(node), Duration::from_secs(3));
    noise.idle_connections(greeting, FD_LIMIT + 50).await;
    for _ in 0..60 {
        call::<()>(&writer, PUT, &put("k", vec![b'x'; 200_000])).await;
    }
    assert!(!node.log().contains("Too many open files"), "the node has run out of descriptors");

    drop(noise);
    eventually("a snapshot", async || (node.status().await?.log.snapshot_index > 0).then_some(())).await;
    eventually("a new connection", async || observer.put("k", "v").await.ok()).await;
}

#[tokio::test]
async fn clients_cannot_take_the_descriptors_of_the_log() {
    assert_keeps_descriptors(|node| &node.client, b"GET /version HTTP/1.1\r\nhost: node\r\n\r\n").await;
}

#[tokio::test]
async fn idle_connections_to_the_peer_port_cannot_take_the_descriptors_of_the_log() {
    assert_keeps_descriptors(|node| &node.peer, b"").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn ten_thousand_connections_with_a_watch_each_get_an_event_with_default_flags() {
    const CONNECTIONS: usize = 10_000;
    let limit = raise_descriptor_limit().unwrap();
    assert!(limit >= 12_000, "this test needs 12000 open files, but the limit is {limit}: raise ulimit -Hn");
    let (cluster, noise) = start(&[]).await;
    let watchers = noise.many_connections("k", CONNECTIONS).await;
    assert_eq!(watchers.len(), CONNECTIONS);

    cluster.client().with_deadline(WAIT_TIMEOUT).put("k", "event").await.unwrap();
    for mut watcher in watchers {
        let response = timeout(WAIT_TIMEOUT, watcher.next_response()).await.expect("an event").unwrap();
        assert_eq!(WatchResponse::decode(response).unwrap().events[0].kv.as_ref().unwrap().value, "event");
    }
    assert_serves(&cluster.nodes[0]).await;
}
