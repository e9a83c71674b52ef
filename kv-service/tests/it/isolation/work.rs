//! Tests small requests that are expensive to execute.

use std::fs;
use std::iter::repeat_n;

use futures_util::future::{join_all, try_join_all};
use kv_client::etcd::etcdserverpb::range_request::SortTarget;
use kv_client::etcd::etcdserverpb::request_op::Request as Step;
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{
    AuthRoleAddRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, RangeRequest, RangeResponse,
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use kv_client::protocol::Body;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::{TIME_TO_LIVE, call, connect, metric, next, start};
use crate::cluster::{Cluster, WAIT_TIMEOUT, eventually};
use crate::testkit::noise::Noise;
use crate::testkit::noise::requests::{SMALL, hello, native, sorted_range, watch};
use crate::testkit::requests::{KEEP_ALIVE, RANGE, TXN, WATCH, transaction};

#[tokio::test]
async fn each_message_of_a_burst_on_one_stream_is_answered() {
    let (_cluster, noise) = start(&[]).await;
    let id = noise.grant().await.unwrap();
    noise.burst(WATCH, &watch("k"), 5000).await.unwrap();
    noise.burst(KEEP_ALIVE, &LeaseKeepAliveRequest { id }, 5000).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_writing_transaction_that_visits_too_many_keys_is_refused_and_changes_nothing() {
    // 32 ranges over these keys just exceed the limit of 2,000,000 visited keys.
    const KEYS: usize = 64_000;
    let (cluster, noise) = start(&[]).await;
    noise.fill("k/", 0..KEYS, 8, 0).await.unwrap();

    assert!(!noise.sorted_transaction("k/", KEYS).await.unwrap(), "the node has applied the transaction");
    assert!(cluster.client().get(SMALL).await.unwrap().value.is_none());

    assert!(noise.sorted_transaction("k/", 1000).await.unwrap(), "the node refuses short ranges");
    assert!(cluster.client().get(SMALL).await.unwrap().value.is_some());
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_forwarded_read_of_a_lease_overtakes_those_of_another_connection() {
    let cluster = Cluster::start(3);
    let [leader, follower] = [cluster.leader().await, cluster.follower().await].map(|at| &cluster.nodes[at]);
    let noise = Noise::new(&follower.client, WAIT_TIMEOUT);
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
    call::<()>(&connect(follower).await, TIME_TO_LIVE, &request).await;
    let earlier = count().await - before;
    assert!(earlier < 500.0, "the leader has answered {earlier} reads first");
}

/// The user time of a process or a thread in `/proc`, in clock ticks.
fn user_time(directory: &str) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{directory}/stat")).expect("the process runs");
    stat.split(' ').nth(13).and_then(|ticks| ticks.parse().ok()).expect("the field is a number")
}

#[tokio::test]
#[ignore = "slow"]
async fn the_consensus_thread_lists_no_roles() {
    let (cluster, _) = start(&["--request-timeout=60s"]).await;
    let (grpc, client, pid) = (connect(&cluster.nodes[0]).await, cluster.client(), cluster.nodes[0].pid());
    let roles: Vec<_> = (0..3000).map(|number| AuthRoleAddRequest { name: number.to_string() }).collect();
    // A request's timeout includes its wait behind the others.
    for batch in roles.chunks(100) {
        join_all(batch.iter().map(|role| call::<()>(&grpc, "etcdserverpb.Auth/RoleAdd", role))).await;
    }
    let (process, main_thread) = (pid.to_string(), format!("{pid}/task/{pid}"));
    let (end, before) = (user_time(&process) + 50, user_time(&main_thread));
    while user_time(&process) < end {
        try_join_all((0..4).map(|_| client.access())).await.unwrap();
    }
    let ticks = user_time(&main_thread) - before;
    assert!(ticks < 25, "the consensus thread has {ticks} of 50 ticks");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_long_read_does_not_wait_for_transactions_that_visit_many_more_keys() {
    const KEYS: usize = 64_000;
    let (cluster, noise) = start(&["--client-threads=2", "--request-timeout=60s"]).await;
    let (node, process) = (&cluster.nodes[0], cluster.nodes[0].pid().to_string());
    noise.fill("k/", 0..KEYS, 8, 0).await.unwrap();
    let greatest = RangeRequest { limit: 1, ..sorted_range("k/", KEYS, SortTarget::Value) };
    let (mut running, busy_ticks) = (JoinSet::new(), user_time(&process) + 30);
    for _ in 0..3 {
        let (grpc, reads) = (connect(node).await, repeat_n(Step::RequestRange(greatest.clone()), 1000));
        running.spawn(async move { grpc.call::<_, ()>(TXN, &transaction(reads)).await });
    }
    eventually("the transactions", async || (user_time(&process) > busy_ticks).then_some(())).await;

    let found: RangeResponse = call(&connect(node).await, RANGE, &greatest).await;
    assert_eq!((found.kvs.len(), found.count), (1, KEYS as i64));
    assert!(running.try_join_next().is_none(), "a transaction has ended before the read");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_waiting_progress_request_does_not_multiply_the_work_of_a_stream() {
    const WATCHES: usize = 20_000;
    const FUTURE: i64 = 1 << 40;
    let (cluster, writer) = start(&[]).await;
    let (grpc, process) = (connect(&cluster.nodes[0]).await, cluster.nodes[0].pid().to_string());
    let request = |request| WatchRequest { request_union: Some(request) };
    let mut stream = grpc.open::<_, WatchResponse>(WATCH).unwrap();
    // A watch from a future revision holds back progress notifications until it is canceled.
    let future = WatchCreateRequest {
        key: "f".into(),
        start_revision: FUTURE,
        watch_id: FUTURE,
        ..Default::default()
    };
    stream.send(&request(RequestUnion::CreateRequest(future)));
    (0..WATCHES).for_each(|_| stream.send(&watch("k/")));
    for _ in 0..=WATCHES {
        assert!(next(&mut stream).await.created);
    }
    let (mut ticks, mut revision) = (Vec::new(), 0);
    for _ in 0..2 {
        let before = user_time(&process);
        writer.fill("k/", 0..1, 8, 0).await.unwrap();
        for _ in 0..WATCHES {
            revision = next(&mut stream).await.events[0].kv.as_ref().unwrap().mod_revision;
        }
        ticks.push(user_time(&process) - before);
        stream.send(&request(RequestUnion::ProgressRequest(WatchProgressRequest {})));
    }
    assert!(ticks[1] < 3 * ticks[0] + 40, "ticks without and with the request: {ticks:?}");

    stream.send(&request(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: FUTURE })));
    assert!(next(&mut stream).await.canceled);
    let report = next(&mut stream).await;
    assert_eq!((report.watch_id, report.header.unwrap().revision), (-1, revision));
}
