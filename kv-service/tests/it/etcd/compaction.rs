//! Tests that a compaction cancels only the watches that would miss a change, and the size that it frees.

use std::assert_matches;

use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, RangeRequest, RequestOp, StatusResponse, TxnRequest, TxnResponse,
};
use kv_client::etcd::mvccpb::event::EventType;
use kv_client::etcd::v3electionpb::{LeaderRequest, LeaderResponse};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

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
async fn a_live_watch_gets_the_changes_that_its_member_applies_together_with_their_compaction() {
    let cluster = Cluster::start(3);
    let leader = Grpc::connect(&cluster.nodes[cluster.leader().await].client).await;
    let follower = &cluster.nodes[cluster.follower().await];
    let grpc = Grpc::connect(&follower.client).await;
    let mut watch = watch_from(&grpc, "key", 0).await;
    for _ in 0..3 {
        follower.signal(Signal::STOP);
        let mut revisions = Vec::new();
        for round in 1..=30 {
            revisions.push(put(&leader, "key", [7; 5000]).await);
            if round % 10 == 0 {
                compact(&leader, revisions[round - 1]).await;
            }
        }
        follower.signal(Signal::CONT);
        for revision in revisions {
            let response = watch.expect().await;
            assert!(!response.canceled, "revision {revision}");
            assert_eq!(response.events[0].kv.as_ref().unwrap().mod_revision, revision);
        }
    }
    assert!(watch_from(&grpc, "key", 70).await.expect().await.canceled, "a new watch is not spared");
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

async fn status(grpc: &Grpc) -> StatusResponse {
    grpc.call("etcdserverpb.Maintenance/Status", ()).await.expect("the node runs")
}

/// Defragments the node, and returns its revision and size.
async fn defragment(grpc: &Grpc) -> (i64, i64) {
    grpc.call::<_, ()>("etcdserverpb.Maintenance/Defragment", ()).await.expect("the node runs");
    let status = status(grpc).await;
    (status.header.expect("a header").revision, status.db_size)
}

/// Writes a megabyte, deletes it, and returns the revision of the delete.
async fn delete_junk(grpc: &Grpc) -> i64 {
    for number in 0..10 {
        put(grpc, &format!("junk/{number}"), vec![0; 100_000]).await;
    }
    delete(grpc, "junk/", "junk0").await
}

#[tokio::test]
async fn an_empty_store_has_a_size() {
    let (cluster, grpc) = start_single_node(&[]).await;
    let status = status(&grpc).await;
    assert_eq!((status.db_size, status.db_size_in_use), (4096, 4096));
    let (_, metrics) = super::gateway::fetch(&cluster.nodes[0].client, "/metrics", None).await;
    assert!(metrics.contains("\netcd_mvcc_db_total_size_in_bytes 4096"), "{metrics}");
}

#[tokio::test]
async fn defragmenting_a_follower_frees_a_compacted_delete_and_keeps_watches_running() {
    let (_cluster, grpc) = super::start().await;
    let mut idle = watch_from(&grpc, "key", 0).await;
    let deleted = delete_junk(&grpc).await;
    assert_matches!(defragment(&grpc).await, (revision, 1_000_000..) if revision == deleted, "not compacted");
    compact(&grpc, deleted).await;
    let mut junk = watch_from(&grpc, "junk/0", deleted).await;
    assert_eq!(junk.expect().await.events[0].r#type(), EventType::Delete);
    for _ in 0..2 {
        assert_eq!(defragment(&grpc).await, (deleted + 1, 4096));
    }
    for (key, watch) in [("key", &mut idle), ("junk/0", &mut junk)] {
        put(&grpc, key, "new").await;
        assert_eq!(values(&watch.expect().await), ["new"]);
    }
}

#[tokio::test]
async fn defragment_discards_only_the_compacted_revision_and_only_if_it_holds_most_of_the_size() {
    let (_cluster, grpc) = start_single_node(&[]).await;
    let read_at = async |revision| range(&grpc, RangeRequest { revision, ..range_request("key", "") }).await;
    let deleted = delete_junk(&grpc).await;
    compact(&grpc, deleted).await;
    put(&grpc, "key", "1").await;
    let newest = put(&grpc, "key", "2").await;
    assert_eq!(defragment(&grpc).await, (newest, 4096));
    assert_eq!(read_at(deleted + 1).await.unwrap().kvs[0].value, "1");

    put(&grpc, "large", vec![0; 1_200_000]).await;
    let deleted = delete_junk(&grpc).await;
    compact(&grpc, deleted).await;
    assert_eq!(defragment(&grpc).await.0, deleted);
    read_at(deleted).await.unwrap();
}

#[tokio::test]
async fn defragment_keeps_a_revision_that_a_watch_on_another_member_has_yet_to_read() {
    const WATCHES: usize = 40;
    let cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let grpc = Grpc::connect(&cluster.nodes[leader].client).await;
    put(&grpc, "a", vec![0; 1_000_000]).await;
    put(&grpc, "b", vec![0; 1_000_000]).await;
    let body = r#"{"create_request": {"key": "YQ==", "range_end": "Yw==", "prev_kv": true}}"#.repeat(WATCHES);
    let request =
        format!("POST /v3/watch HTTP/1.1\r\nhost: node\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let mut slow = BufReader::new(TcpStream::connect(&cluster.nodes[(leader + 1) % 3].client).await.unwrap());
    slow.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    while text.matches("created").count() < WATCHES {
        assert!(slow.read_line(&mut text).await.unwrap() > 0, "{text}");
    }
    // The events of the first delete exceed all buffers, so no watch can read the second.
    delete(&grpc, "a", "").await;
    slow.read_exact(&mut [0; 1000]).await.unwrap();
    let deleted = delete(&grpc, "b", "").await;
    compact(&grpc, deleted).await;
    assert_eq!(defragment(&grpc).await.0, deleted);
    drop(slow);
    eventually("the compaction", async || (defragment(&grpc).await.0 > deleted).then_some(())).await;
}

#[tokio::test]
async fn timed_defragment_keeps_a_revision_while_a_member_is_paused_but_not_while_it_is_down() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let grpc = Grpc::connect(&cluster.nodes[leader].client).await;
    let deleted = delete_junk(&grpc).await;
    compact(&grpc, deleted).await;
    let follower = &mut cluster.nodes[(leader + 1) % 3];
    follower.wait_for_status().await;
    follower.signal(Signal::STOP);
    assert_eq!(defragment(&grpc).await.0, deleted);
    follower.kill();
    eventually("the compaction", async || (defragment(&grpc).await.0 > deleted).then_some(())).await;
}
