//! Tests that a compaction cancels only the watches that would miss a change.

use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use kv_client::etcd::mvccpb::event::EventType;
use kv_client::etcd::v3electionpb::{LeaderRequest, LeaderResponse};
use rustix::process::Signal;

use super::leases::lease;
use super::queues::lock;
use super::store::{delete, put, put_request, range, range_request};
use super::watches::{values, watch_from};
use super::{Cluster, Grpc, eventually, start_single_node};

async fn compact(grpc: &Grpc, revision: i64) {
    let request = CompactionRequest { revision, physical: true };
    grpc.call::<_, CompactionResponse>("etcdserverpb.KV/Compact", request)
        .await
        .expect("the revision exists");
}

/// Waits until the node refuses reads before `revision`.
async fn wait_for_compaction(grpc: &Grpc, revision: i64) {
    let request = RangeRequest { revision: revision - 1, ..range_request("key", "") };
    let refusal = async || range(grpc, request.clone()).await.err().filter(|error| error.code == 11);
    eventually("the compaction", refusal).await;
}

#[tokio::test]
async fn a_watch_of_other_keys_survives_a_deletion_that_is_compacted_at_once() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let (grpc, slow) = (Grpc::connect(&cluster.nodes[leader].client).await, &cluster.nodes[(leader + 1) % 3]);
    for part in 0..10 {
        let put = |number| Request::RequestPut(put_request(&format!("old/{part}/{number}"), ""));
        let success = (0..1000).map(|number| RequestOp { request: Some(put(number)) }).collect();
        let request = TxnRequest { success, ..TxnRequest::default() };
        grpc.call::<_, TxnResponse>("etcdserverpb.KV/Txn", request).await.unwrap();
    }
    let slow_grpc = Grpc::connect(&slow.client).await;
    let mut streams = [watch_from(&grpc, "key", 0).await, watch_from(&slow_grpc, "key", 0).await];
    put(&grpc, "key", "before").await;
    for stream in &mut streams {
        assert_eq!(values(&stream.expect().await), ["before"]);
    }
    // After its pause, the follower receives the deletion and the compaction together.
    slow.signal(Signal::STOP);
    delete(&grpc, "old/", "old0").await;
    compact(&grpc, put(&grpc, "other", "1").await).await;
    put(&grpc, "key", "after").await;
    slow.signal(Signal::CONT);
    for stream in &mut streams {
        let next = stream.expect().await;
        assert_eq!(values(&next), ["after"], "{next:?}");
    }
}

#[tokio::test]
async fn a_watch_from_the_compacted_revision_delivers_its_put_or_its_deletion() {
    let (_cluster, grpc) = start_single_node(&[]).await;
    put(&grpc, "key", "1").await;
    for kind in [EventType::Put, EventType::Delete] {
        let revision = match kind {
            EventType::Put => put(&grpc, "key", "2").await,
            EventType::Delete => delete(&grpc, "key", "").await,
        };
        compact(&grpc, revision).await;
        let next = watch_from(&grpc, "key", revision).await.expect().await;
        let [event] = &next.events[..] else { panic!("{next:?}") };
        assert_eq!((event.r#type(), event.kv.as_ref().unwrap().mod_revision), (kind, revision));
        let earlier = watch_from(&grpc, "key", revision - 1).await.expect().await;
        assert!(earlier.canceled && earlier.compact_revision == revision, "{earlier:?}");
    }
}

/// Clients read a key, and then watch it from the revision of that read.
#[tokio::test]
async fn observers_of_a_quiet_cluster_survive_the_automatic_compaction_of_its_newest_revision() {
    let (_cluster, grpc) = start_single_node(&["--history-age", "1s"]).await;
    let held = lock(grpc.clone(), lease(&grpc).await).await;
    wait_for_compaction(&grpc, put(&grpc, "other", "1").await).await;
    let read_revision = range(&grpc, range_request("key", "")).await.unwrap().header.unwrap().revision;
    let mut watching = watch_from(&grpc, "key", read_revision).await;
    let request = LeaderRequest { name: "lock".into() };
    let mut observing = grpc.begin::<_, LeaderResponse>("v3electionpb.Election/Observe", request).await;
    assert_eq!(observing.expect().await.kv.unwrap().key, held.key);

    put(&grpc, "key", "new").await;
    let next = watching.expect().await;
    assert_eq!(values(&next), ["new"], "{next:?}");
    put(&grpc, str::from_utf8(&held.key).unwrap(), "new").await;
    assert_eq!(observing.expect().await.kv.unwrap().value, "new");
}

#[tokio::test]
async fn after_an_automatic_compaction_a_watch_resumes_unless_it_has_missed_a_change() {
    let (mut cluster, grpc) = start_single_node(&["--history-age", "1s"]).await;
    let start = put(&grpc, "idle", "old").await + 1;
    put(&grpc, "busy", "missed").await;
    wait_for_compaction(&grpc, put(&grpc, "other", "1").await).await;
    cluster.nodes[0].restart_with(&[]);
    let grpc = Grpc::connect(&cluster.nodes[cluster.leader().await].client).await;

    let mut idle = watch_from(&grpc, "idle", start).await;
    put(&grpc, "idle", "new").await;
    let next = idle.expect().await;
    assert_eq!(values(&next), ["new"], "{next:?}");
    let busy = watch_from(&grpc, "busy", start).await.expect().await;
    assert!(busy.canceled && busy.compact_revision > start, "{busy:?}");
}
