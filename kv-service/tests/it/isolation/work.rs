//! Tests requests that are short, but cause much work.

use std::fs;

use futures_util::future::{join_all, try_join_all};
use kv_client::etcd::etcdserverpb::{AuthRoleAddRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest};
use kv_client::protocol::Body;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::noise::Noise;
use super::noise::requests::{KEEP_ALIVE, SMALL, WATCH, hello, native, watch};
use super::{call, connect, metric, start};
use crate::cluster::{Cluster, PATIENCE, eventually};

#[tokio::test]
async fn each_message_of_a_burst_on_one_stream_is_answered() {
    let (_cluster, noise) = start(&[]).await;
    let id = noise.grant().await.unwrap();
    noise.burst(WATCH, &watch("k"), 5000).await.unwrap();
    noise.burst(KEEP_ALIVE, &LeaseKeepAliveRequest { id }, 5000).await.unwrap();
}

#[tokio::test]
async fn a_writing_transaction_that_visits_too_many_keys_is_refused_and_changes_nothing() {
    // 32 ranges of these keys are a little more than the limit of 2,000,000.
    const KEYS: usize = 64_000;
    let (cluster, noise) = start(&[]).await;
    noise.fill("k/", 0..KEYS, 8, 0).await.unwrap();

    assert!(!noise.sorted_transaction("k/", KEYS).await.unwrap(), "the node has applied the transaction");
    assert!(cluster.client().get(SMALL).await.unwrap().value.is_none());

    assert!(noise.sorted_transaction("k/", 1000).await.unwrap(), "the node refuses short ranges");
    assert!(cluster.client().get(SMALL).await.unwrap().value.is_some());
}

#[tokio::test]
async fn a_forwarded_read_of_a_lease_overtakes_those_of_another_connection() {
    let cluster = Cluster::start(3);
    let [leader, follower] = [cluster.leader().await, cluster.follower().await].map(|at| &cluster.nodes[at]);
    let noise = Noise::new(&follower.client, PATIENCE);
    let id = noise.grant().await.unwrap();
    noise.fill(&"k".repeat(100), 0..2000, 8, id).await.unwrap();
    let count = async || metric(leader, r#"kv_request_seconds_count{kind="admin"}"#).await;
    let before = count().await;

    let read = Body::Lease { lease: id.cast_unsigned(), after: Vec::new() };
    let reads = (0..1000).flat_map(|number| native(number, read.clone(), Vec::new()));
    let mut noisy = TcpStream::connect(&follower.client).await.unwrap();
    noisy.write_all(&[hello(None), reads.collect()].concat()).await.unwrap();
    eventually("the first answer", async || (count().await > before).then_some(())).await;
    let request = LeaseTimeToLiveRequest { id, keys: true };
    call::<()>(&connect(follower).await, "etcdserverpb.Lease/LeaseTimeToLive", &request).await;
    let earlier = count().await - before;
    assert!(earlier < 500.0, "the leader has answered {earlier} reads first");
}

/// The user time of a process or a thread in `/proc`, in clock ticks.
fn user_time(folder: &str) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{folder}/stat")).expect("the process runs");
    stat.split(' ').nth(13).and_then(|ticks| ticks.parse().ok()).expect("the field is a number")
}

#[tokio::test]
async fn the_consensus_thread_lists_no_roles() {
    let (cluster, _) = start(&[]).await;
    let (grpc, client, pid) = (connect(&cluster.nodes[0]).await, cluster.client(), cluster.nodes[0].pid());
    let roles: Vec<_> = (0..3000).map(|number| AuthRoleAddRequest { name: number.to_string() }).collect();
    join_all(roles.iter().map(|role| call::<()>(&grpc, "etcdserverpb.Auth/RoleAdd", role))).await;
    let (process, main_thread) = (pid.to_string(), format!("{pid}/task/{pid}"));
    let (end, before) = (user_time(&process) + 50, user_time(&main_thread));
    while user_time(&process) < end {
        try_join_all((0..4).map(|_| client.access())).await.unwrap();
    }
    let ticks = user_time(&main_thread) - before;
    assert!(ticks < 25, "the consensus thread has {ticks} of 50 ticks");
}
