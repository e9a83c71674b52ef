//! Tests that clients without retries do not notice a leader change.

use std::time::Duration;

use futures_util::future::join_all;
use kv_client::etcd::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, DeleteRangeRequest, PutResponse, RangeRequest, RequestOp,
    TxnRequest, TxnResponse, request_op::Request, response_op::Response,
};
use kv_service::CLUSTER_VERSION;
use rustix::process::Signal;
use tokio::time::timeout;

use super::gateway::fetch;
use super::store::{put, put_request, range, range_request};
use super::watches::watch_from;
use super::{Cluster, Grpc, eventually, grpc_error};

/// Returns the cluster, and its node numbers with the leader first.
async fn start<const NODES: usize>() -> (Cluster, [usize; NODES]) {
    let cluster = Cluster::start_with(NODES, &["--request-timeout", "1m"]);
    cluster.wait_for_versions(CLUSTER_VERSION, &[CLUSTER_VERSION; NODES]).await;
    let leader = cluster.leader().await;
    (cluster, std::array::from_fn(|offset| (leader + offset) % NODES))
}

async fn wait_until_leaderless(cluster: &Cluster, node: usize) {
    eventually("no leader", async || cluster.nodes[node].status().await?.leader_id.is_none().then_some(()))
        .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_deposed_leader_and_its_follower_take_large_results_from_their_own_logs() {
    const VALUE_BYTES: usize = 1 << 20;
    let (cluster, [leader, follower, frozen @ ..]) = start::<4>().await;
    let mut deletions = Vec::new();
    for node in [leader, follower] {
        let grpc = Grpc::connect(&cluster.nodes[node].client).await;
        for key in 0..4 {
            put(&grpc, &format!("{node}/{key}"), vec![7; VALUE_BYTES]).await;
        }
        let request = DeleteRangeRequest {
            key: format!("{node}/").into(),
            range_end: format!("{node}0").into(),
            prev_kv: true,
        };
        // The range makes the first attempt ask for whole results.
        let read = Request::RequestRange(range_request(&format!("{node}/"), &format!("{node}0")));
        let operations =
            [Request::RequestDeleteRange(request), read].map(|one| RequestOp { request: Some(one) });
        let request = TxnRequest { success: operations.into(), ..TxnRequest::default() };
        deletions.push(async move { grpc.call::<_, TxnResponse>("etcdserverpb.KV/Txn", request).await });
    }
    frozen.iter().for_each(|&node| cluster.nodes[node].signal(Signal::STOP));
    let outage = async {
        wait_until_leaderless(&cluster, leader).await;
        cluster.nodes[leader].assert_stays_leaderless(Duration::from_secs(1)).await;
        frozen.iter().for_each(|&node| cluster.nodes[node].signal(Signal::CONT));
    };
    for result in tokio::join!(join_all(deletions), outage).0 {
        let Some(Response::ResponseDeleteRange(deleted)) = result.unwrap().responses.remove(0).response
        else {
            panic!("the first operation is a deletion")
        };
        let sizes: Vec<_> = deleted.prev_kvs.iter().map(|pair| pair.value.len()).collect();
        assert_eq!(sizes, [VALUE_BYTES; 4]);
    }
}

#[tokio::test]
async fn a_lost_write_is_proposed_again_only_while_its_client_waits() {
    let (mut cluster, [leader, follower, other]) = start::<3>().await;
    let grpc = Grpc::connect(&cluster.nodes[follower].client).await;
    put(&grpc, "connected", "").await;
    cluster.nodes[other].kill();
    cluster.nodes[leader].signal(Signal::STOP);
    let outage = async {
        let cancelled = timeout(Duration::from_millis(100), put(&grpc, "k/cancelled", ""));
        let hurried = grpc.with_header("grpc-timeout", "100m".to_owned());
        let expired = hurried.call::<_, PutResponse>("etcdserverpb.KV/Put", put_request("k/expired", ""));
        let (cancelled, expired) = tokio::join!(cancelled, expired);
        assert!(cancelled.is_err() && expired.is_err());
        let read = range(&grpc, range_request("k/", "k0")).await;
        assert_eq!(
            read,
            Err(grpc_error(14, "etcdserver: no leader")),
            "a read does not wait for a lost quorum"
        );
        cluster.nodes[leader].kill();
        cluster.nodes[other].start();
    };
    let (revision, ()) = tokio::join!(put(&grpc, "k/awaited", ""), outage);
    assert_eq!(put(&grpc, "later", "").await, revision + 1);
    let stored = range(&grpc, range_request("k/", "k0")).await.unwrap().kvs;
    let stored: Vec<_> = stored.iter().map(|pair| (&pair.key[..], pair.version, pair.mod_revision)).collect();
    assert_eq!(stored, [(&b"k/awaited"[..], 1, revision)]);
}

/// Restarts `follower` with the smallest memory limit, and writes the key `connected` through it.
async fn connect_with_little_memory(cluster: &mut Cluster, follower: usize) -> Grpc {
    cluster.nodes[follower].restart_with(&["--memory-limit=128MiB"]);
    cluster.nodes[follower].wait_for_status().await;
    let grpc = Grpc::connect(&cluster.nodes[follower].client).await;
    put(&grpc, "connected", "").await;
    grpc
}

#[tokio::test]
async fn cancelled_writes_leave_their_connection_its_memory() {
    let (mut cluster, [leader, follower, other]) = start::<3>().await;
    let grpc = connect_with_little_memory(&mut cluster, follower).await;
    [leader, other].iter().for_each(|&node| cluster.nodes[node].kill());
    wait_until_leaderless(&cluster, follower).await;
    let read = || range(&grpc, RangeRequest { serializable: true, ..range_request("connected", "") });
    // Together the writes exceed the node's whole limit, and their deadline outlasts the test.
    for _ in 0..140 {
        let write = grpc.call::<_, PutResponse>("etcdserverpb.KV/Put", put_request("k", vec![7; 1 << 20]));
        assert!(timeout(Duration::from_millis(10), write).await.is_err(), "the write waits for a leader");
    }
    assert_eq!(timeout(Duration::from_secs(30), read()).await.unwrap().unwrap().count, 1);
}

#[tokio::test]
async fn reads_wait_for_the_first_election_after_a_restart_but_probes_do_not() {
    let (mut cluster, _) = start::<2>().await;
    cluster.client().put("key", "value").await.unwrap();
    cluster.nodes[1].wait_for_value("key", b"value").await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes[0].start_with(&["--election-timeout", "5s"]);
    cluster.nodes[0].wait_for_status().await;
    let grpc = Grpc::connect(&cluster.nodes[0].client).await;
    let reads = [false, true]
        .map(|serializable| range(&grpc, RangeRequest { serializable, ..range_request("key", "") }));
    let election = async {
        assert_eq!(fetch(&cluster.nodes[0].client, "/readyz", None).await.0, 503);
        cluster.nodes[1].start();
    };
    for read in tokio::join!(join_all(reads), election).0 {
        assert_eq!(read.unwrap().count, 1);
    }
}

#[tokio::test]
async fn a_stream_and_its_login_outwait_the_request_timeout_before_the_first_leader() {
    let mut cluster = Cluster::plan(2, &["--request-timeout", "1s"]);
    let [node, other] = &mut cluster.nodes[..] else { panic!("there are two nodes") };
    node.start();
    node.wait_for_status().await;
    let grpc = Grpc::connect(&node.client).await.with_header("grpc-timeout", "60S".to_owned());
    let impatient = grpc.with_header("hasleader", "true".to_owned());
    let login = impatient
        .call::<_, AuthenticateResponse>("etcdserverpb.Auth/Authenticate", AuthenticateRequest::default());
    let quorum = async {
        node.assert_stays_leaderless(Duration::from_secs(2)).await;
        other.start();
    };
    let (login, _created, ()) = tokio::join!(login, watch_from(&grpc, "key", 0), quorum);
    assert_eq!(login, Err(grpc_error(9, "etcdserver: authentication is not enabled")));
}
