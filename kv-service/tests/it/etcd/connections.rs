//! Tests how requests end on an early error, on a timeout, and when the leader stops.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};

use futures_util::future::join_all;
use kv_client::etcd::etcdserverpb::{LeaseKeepAliveRequest, PutResponse, RangeResponse, WatchRequest};
use kv_client::etcd::v3electionpb::{CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse};
use kv_client::etcd::v3lockpb::LockRequest;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::leases::lease;
use super::queues::lock;
use super::store::{range, range_request};
use super::{Cluster, Grpc, eventually, grpc_error, start_single_node};
use crate::cluster::WAIT_TIMEOUT;
use crate::http::request;
use crate::testkit::http2::{Connection, encode};
use crate::testkit::noise::requests::watch;
use crate::testkit::requests::{KEEP_ALIVE, PUT, RANGE, WATCH, get, put};

#[tokio::test]
async fn a_json_client_that_sends_its_whole_request_first_gets_each_early_error() {
    let (cluster, _) = start_single_node(&[]).await;
    // The body exceeds the socket buffers, so the client is still writing when the node responds.
    let body = vec![b' '; 20 << 20];
    for (path, headers, status) in [
        ("/v3/kv/put", "", "429"),
        ("/v3/kv/put", "origin: http://other\r\n", "403"),
        ("/v3/unknown", "", "404"),
    ] {
        let mut stream = TcpStream::connect(&cluster.nodes[0].client).await.unwrap();
        stream.write_all(&request("POST", path, headers.as_bytes(), &body)).await.expect("the node reads on");
        let mut response = String::new();
        timeout(WAIT_TIMEOUT, stream.read_to_string(&mut response)).await.unwrap().unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{path}: {response}");
    }
}

#[tokio::test]
async fn long_running_calls_honor_grpc_timeout() {
    let (_cluster, grpc) = start_single_node(&[]).await;
    let (holder, waiter) = (lease(&grpc).await, lease(&grpc).await);
    lock(grpc.clone(), holder).await;
    let candidate = |lease| CampaignRequest { name: "lock".into(), lease, value: "v".into() };
    // This client does not cancel its calls, like one that is paused.
    let with_deadline = grpc.with_header("grpc-timeout", "300m".to_owned());
    let deadline_exceeded = grpc_error(4, "context deadline exceeded");
    let locking =
        with_deadline.call::<_, ()>("v3lockpb.Lock/Lock", LockRequest { name: "lock".into(), lease: waiter });
    assert_eq!(locking.await.unwrap_err(), deadline_exceeded);
    let campaign = with_deadline.call::<_, CampaignResponse>("v3electionpb.Election/Campaign", candidate(0));
    assert_eq!(campaign.await.unwrap_err(), deadline_exceeded);
    eventually("only the holder's key", async || {
        (range(&grpc, range_request("lock/", "lock0")).await.unwrap().count == 1).then_some(())
    })
    .await;
    assert_eq!(
        with_deadline.stream::<WatchRequest, ()>(WATCH, &[]).await.next().await.unwrap_err(),
        deadline_exceeded
    );
    assert_eq!(
        with_deadline.stream::<LeaseKeepAliveRequest, ()>(KEEP_ALIVE, &[]).await.next().await.unwrap_err(),
        deadline_exceeded
    );
    let observe = with_deadline
        .begin::<_, LeaderResponse>("v3electionpb.Election/Observe", LeaderRequest { name: "e".into() });
    assert_eq!(observe.await.next().await.unwrap_err(), deadline_exceeded);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn no_put_fails_and_none_is_applied_twice_while_the_leader_moves_and_stops() {
    let mut cluster = Cluster::start_with(3, &["--election-timeout", "3s", "--request-timeout", "20s"]);
    let puts = AtomicI64::new(0);
    for round in 0..6 {
        let (leader, is_over) = (cluster.leader().await, AtomicBool::new(false));
        // In the last rounds the leader stays alive, so its own clients must not notice the move either.
        let stops = round < 4;
        let mut clients = Vec::new();
        for (_, node) in cluster.nodes.iter().enumerate().filter(|(at, _)| *at != leader || !stops) {
            let grpc = Grpc::connect(&node.client).await;
            clients.extend([grpc.with_header("hasleader", "true".to_owned()), grpc]);
        }
        let load = join_all(clients.iter().cycle().take(48).map(async |grpc| {
            while !is_over.load(Relaxed) {
                grpc.call::<_, PutResponse>(PUT, put("key", "value")).await.expect("each put succeeds");
                puts.fetch_add(1, Relaxed);
            }
        }));
        let more_puts = async || {
            let before = puts.load(Relaxed);
            eventually("more puts", async || (puts.load(Relaxed) > before + 200).then_some(())).await;
        };
        let change = async {
            more_puts().await;
            if stops {
                assert!(cluster.nodes[leader].terminate().await.success());
                cluster.nodes[leader].start();
                cluster.nodes[leader].wait_for_status().await;
            } else {
                cluster.client().move_leader(None).await.unwrap();
            }
            more_puts().await;
            is_over.store(true, Relaxed);
        };
        tokio::join!(load, change);
        let response: RangeResponse = clients[0].call(RANGE, get("key")).await.unwrap();
        assert_eq!(response.kvs[0].version, puts.load(Relaxed));
        cluster.settle().await;
    }
}

#[tokio::test]
async fn a_connection_has_at_most_the_configured_number_of_open_calls() {
    let (cluster, _) = start_single_node(&["--max-concurrent-streams", "2"]).await;
    let mut client = Connection::open_as_proxy(&cluster.nodes[0].client).await.unwrap();
    // This client ignores the announced limit, so the node refuses its third call.
    (0..3).for_each(|call| client.stream(call, WATCH, [encode(&watch("a"))]));
    let mut answered = [false; 3];
    for _ in 0..3 {
        let (call, response) = timeout(WAIT_TIMEOUT, client.next()).await.unwrap().unwrap();
        answered[call] = response.is_some();
    }
    assert_eq!((answered, client.max_calls()), ([true, true, false], 2));
}
