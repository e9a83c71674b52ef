//! Tests watches of etcd clients.

use std::time::Duration;

use futures_util::future::join_all;
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::watch_create_request::FilterType;
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutResponse, RequestOp,
    TxnRequest, TxnResponse, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use kv_client::etcd::mvccpb::event::EventType;
use rustix::process::Signal;
use tokio::time::timeout;

use super::client::Stream;
use super::store::{delete, put, put_request};
use super::{Cluster, Grpc, eventually, start, start_single_node};

pub(super) type RawWatchStream = Stream<WatchRequest, WatchResponse>;

pub(super) async fn open(grpc: &Grpc) -> RawWatchStream {
    grpc.stream("etcdserverpb.Watch/Watch", &[("hasleader", "true")]).await
}

pub(super) fn send(stream: &RawWatchStream, request: RequestUnion) {
    stream.send(&WatchRequest { request_union: Some(request) });
}

pub(super) fn create(key: &str, end: &str) -> WatchCreateRequest {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    WatchCreateRequest { key, range_end, prev_kv: true, ..WatchCreateRequest::default() }
}

/// Creates a watch, and waits until the node has accepted it.
pub(super) async fn add(stream: &mut RawWatchStream, request: WatchCreateRequest) {
    send(stream, RequestUnion::CreateRequest(request));
    let created = stream.expect().await;
    assert!(created.created && !created.canceled, "{created:?}");
}

/// Opens a stream with one watch of `key`, which needs no leader.
pub(super) async fn watch_from(grpc: &Grpc, key: &str, start_revision: i64) -> RawWatchStream {
    let mut stream = grpc.stream("etcdserverpb.Watch/Watch", &[]).await;
    add(&mut stream, WatchCreateRequest { start_revision, ..create(key, "") }).await;
    stream
}

pub(super) fn values(response: &WatchResponse) -> Vec<&str> {
    let pairs =
        response.events.iter().map(|event| event.kv.as_ref().expect("each event has a key-value pair"));
    pairs.map(|pair| str::from_utf8(&pair.value).expect("the value is UTF-8")).collect()
}

#[tokio::test]
async fn one_stream_carries_many_watches() {
    let (_cluster, grpc) = start().await;
    let mut stream = open(&grpc).await;
    let puts_only = WatchCreateRequest { filters: vec![FilterType::Nodelete.into()], ..create("a", "c") };
    let explicit_id = WatchCreateRequest { watch_id: 7, ..create("b", "") };
    for request in [create("a", ""), puts_only, explicit_id.clone(), explicit_id] {
        send(&stream, RequestUnion::CreateRequest(request));
    }
    for id in [0, 1, 7] {
        let created = stream.expect().await;
        assert!(created.created && !created.canceled && created.watch_id == id, "{created:?}");
        assert!(created.header.unwrap().revision > 0);
    }
    let duplicate = stream.expect().await;
    assert!(duplicate.created && duplicate.canceled && duplicate.watch_id == -1, "{duplicate:?}");

    let revision = put(&grpc, "b", "1").await;
    let mut ids = Vec::new();
    for _ in 0..2 {
        let changed = stream.expect().await;
        assert_eq!(changed.events[0].kv.as_ref().unwrap().mod_revision, revision);
        ids.push(changed.watch_id);
    }
    ids.sort_unstable();
    assert_eq!(ids, [1, 7]);

    send(&stream, RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 1 }));
    let canceled = stream.expect().await;
    assert!(canceled.canceled && canceled.watch_id == 1, "{canceled:?}");
    let delete = DeleteRangeRequest { key: "b".into(), ..DeleteRangeRequest::default() };
    grpc.call::<_, DeleteRangeResponse>("etcdserverpb.KV/DeleteRange", delete).await.unwrap();
    let deleted = stream.expect().await;
    let event = &deleted.events[0];
    assert_eq!((deleted.watch_id, event.r#type()), (7, EventType::Delete));
    assert_eq!(event.prev_kv.as_ref().unwrap().value, "1");
}

#[tokio::test]
async fn progress_is_reported_after_all_changes_before_it() {
    let (cluster, grpc) = start().await;
    let mut stream = open(&grpc).await;
    for key in ["a", "b", "c"] {
        send(&stream, RequestUnion::CreateRequest(create(key, "")));
        assert!(stream.expect().await.created);
    }
    let leader = Grpc::connect(&cluster.nodes[cluster.leader().await].client).await;
    for number in 0..50 {
        let revision = put(&leader, ["a", "b", "other"][number % 3], "1").await;
        let mut seen = 0;
        let progress = eventually("the progress", async || {
            send(&stream, RequestUnion::ProgressRequest(WatchProgressRequest {}));
            loop {
                let next = stream.expect().await;
                match next.events.last() {
                    Some(event) => seen = event.kv.as_ref().unwrap().mod_revision,
                    None if next.header.unwrap().revision >= revision => return Some(next),
                    None => return None,
                }
            }
        })
        .await;
        assert_eq!(progress.watch_id, -1);
        assert!(number % 3 == 2 || seen == revision, "progress {revision} arrived before the change");
    }
}

#[tokio::test]
async fn a_watch_can_start_at_any_revision() {
    let (_cluster, grpc) = start().await;
    let first = put(&grpc, "a", "1").await;
    put(&grpc, "a", "2").await;
    let mut stream = open(&grpc).await;
    let at = |start_revision| {
        RequestUnion::CreateRequest(WatchCreateRequest { start_revision, ..create("a", "") })
    };
    send(&stream, at(first));
    assert!(stream.expect().await.created);
    assert_eq!(values(&stream.expect().await), ["1"]);
    assert_eq!(values(&stream.expect().await), ["2"]);

    send(&stream, at(first + 3));
    assert!(stream.expect().await.created);
    for value in ["3", "4"] {
        put(&grpc, "a", value).await;
    }
    let mut late = Vec::new();
    while late.is_empty() {
        let next = stream.expect().await;
        late = if next.watch_id == 1 { values(&next).into_iter().map(str::to_owned).collect() } else { late };
    }
    assert_eq!(late, ["4"]);

    let compact = CompactionRequest { revision: first + 2, physical: false };
    grpc.call::<_, CompactionResponse>("etcdserverpb.KV/Compact", compact).await.unwrap();
    let mut stream = open(&grpc).await;
    send(&stream, at(first));
    assert!(stream.expect().await.created);
    let canceled = stream.expect().await;
    assert!(canceled.canceled && canceled.compact_revision == first + 2, "{canceled:?}");
    send(&stream, at(canceled.compact_revision));
    assert!(stream.expect().await.created);
    assert_eq!(values(&stream.expect().await), ["3"], "the watch continues at the revision in the response");
    assert_eq!(values(&stream.expect().await), ["4"]);
}

#[tokio::test]
async fn each_response_holds_one_revision_and_names_it_in_its_header() {
    let (_cluster, grpc) = start_single_node(&[]).await;
    let mut live = open(&grpc).await;
    add(&mut live, create("k", "l")).await;
    // Small revisions that share a batch, and one that exceeds a read of the history.
    join_all((0..100).map(|_| put(&grpc, "k", ""))).await;
    let operation = |number| RequestOp {
        request: Some(Request::RequestPut(put_request(&format!("k{number}"), [0; 40_000]))),
    };
    let request = TxnRequest { success: (0..5).map(operation).collect(), ..TxnRequest::default() };
    grpc.call::<_, TxnResponse>("etcdserverpb.KV/Txn", request).await.unwrap();
    let last = put(&grpc, "k", "").await;
    put(&grpc, "unwatched", "").await;

    let mut streams = vec![live];
    for fragment in [false, true] {
        let mut stream = open(&grpc).await;
        add(&mut stream, WatchCreateRequest { start_revision: 2, fragment, ..create("k", "l") }).await;
        streams.push(stream);
    }
    for mut stream in streams {
        let mut revision = 2;
        while revision <= last {
            let response = stream.expect().await;
            assert_eq!(response.header.unwrap().revision, revision);
            assert!(response.events.iter().all(|event| event.kv.as_ref().unwrap().mod_revision == revision));
            revision += i64::from(!response.fragment);
        }
    }
}

#[tokio::test]
async fn a_watch_with_a_start_revision_does_not_wait_for_the_leader() {
    let mut cluster = Cluster::plan(2, &[]);
    cluster.nodes[0].start();
    // This follower would wait for its leader longer than the test waits for a response.
    cluster.nodes[1].start_with(&["--election-timeout=60s", "--request-timeout=60s"]);
    cluster.settle().await;
    let grpc = Grpc::connect(&cluster.nodes[1].client).await;
    let revision = put(&grpc, "key", "value").await;
    watch_from(&grpc, "key", 0).await;
    cluster.nodes[0].signal(Signal::STOP);
    assert_eq!(values(&watch_from(&grpc, "key", revision).await.expect().await), ["value"]);
}

#[tokio::test]
async fn changes_of_one_revision_arrive_together() {
    let (_cluster, grpc) = start().await;
    let mut stream = open(&grpc).await;
    send(&stream, RequestUnion::CreateRequest(create("key", "\0")));
    let fragmented = WatchCreateRequest { fragment: true, ..create("key", "\0") };
    for request in [fragmented.clone(), fragmented] {
        send(&stream, RequestUnion::CreateRequest(request));
    }
    for _ in 0..3 {
        assert!(stream.expect().await.created);
    }
    let operation = |number| {
        let request = put_request(&format!("key{number:02}"), vec![b'v'; 20_000]);
        RequestOp { request: Some(Request::RequestPut(request)) }
    };
    let request = TxnRequest { success: (0..50).map(operation).collect(), ..TxnRequest::default() };
    grpc.call::<_, TxnResponse>("etcdserverpb.KV/Txn", request).await.unwrap();
    let mut ids = Vec::new();
    for _ in 0..3 {
        let (mut responses, mut count) = (0, 0);
        while count < 50 {
            let next = stream.expect().await;
            if responses == 0 {
                ids.push(next.watch_id);
            }
            (responses, count) = (responses + 1, count + next.events.len());
            assert_eq!(
                ids.last(),
                Some(&next.watch_id),
                "a response arrives between the fragments of another"
            );
            assert_eq!(next.fragment, count < 50, "only the last response has no fragment after it");
        }
        assert_eq!((count, responses > 1), (50, ids.last() != Some(&0)), "{responses} responses");
    }
    ids.sort_unstable();
    assert_eq!(ids, [0, 1, 2]);
}

/// The node pauses a client's watches once the client has more than 4 MiB of unread responses. A single
/// revision whose changes exceed that limit must still be delivered.
#[tokio::test]
async fn watches_receive_a_revision_larger_than_the_unread_response_limit() {
    let (_cluster, grpc) = start().await;
    for number in 0..5 {
        let request = put_request(&format!("key{number}"), vec![b'v'; 1_400_000]);
        grpc.call::<_, PutResponse>("etcdserverpb.KV/Put", request).await.unwrap();
    }
    let mut stream = open(&grpc).await;
    for fragment in [false, true, true, true, false] {
        send(&stream, RequestUnion::CreateRequest(WatchCreateRequest { fragment, ..create("key", "\0") }));
        assert!(stream.expect().await.created);
    }
    let request =
        DeleteRangeRequest { key: "key".into(), range_end: "\0".into(), ..DeleteRangeRequest::default() };
    grpc.call::<_, DeleteRangeResponse>("etcdserverpb.KV/DeleteRange", request).await.unwrap();
    let mut counts = [0; 5];
    while counts != [5; 5] {
        let next = stream.expect().await;
        counts[usize::try_from(next.watch_id).unwrap()] += next.events.len();
    }
}

#[tokio::test]
async fn a_large_deletion_cancels_no_watch_even_if_the_memory_for_watches_is_in_use() {
    const WATCHES: usize = 8;
    const KEYS: usize = 4;
    const BATCH: usize = 500;
    let (_cluster, grpc) = start_single_node(&[]).await;
    for number in 0..KEYS {
        put(&grpc, &format!("key{number}"), vec![b'v'; 500_000]).await;
    }
    let mut stream = open(&grpc).await;
    for _ in 0..WATCHES {
        add(&mut stream, create("key", "\0")).await;
    }
    // Watches with a long key quickly exhaust the memory budget for watches.
    let idle =
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create(&"i".repeat(4000), ""))) };
    let mut filler = open(&grpc).await;
    let mut created = 0;
    loop {
        assert!(created < 40 * BATCH, "the node limits the memory for watches");
        if created % BATCH == 0 {
            filler.send_all(vec![idle.clone(); BATCH]);
        }
        let Ok(response) = timeout(Duration::from_secs(2), filler.expect()).await else { break };
        assert!(!response.canceled, "{}", response.cancel_reason);
        created += 1;
    }
    delete(&grpc, "key", "\0").await;
    let mut counts = [0; WATCHES];
    for _ in 0..WATCHES {
        let next = stream.expect().await;
        assert!(!next.canceled, "{}", next.cancel_reason);
        counts[usize::try_from(next.watch_id).unwrap()] += next.events.len();
    }
    assert_eq!(counts, [KEYS; WATCHES]);
}

/// While etcd's Go client collects the fragments of one watch, it discards the responses of all other watches.
#[tokio::test]
async fn a_cancellation_between_fragments_lets_no_other_watch_interrupt_them() {
    const KEYS: usize = 80;
    let (_cluster, grpc) = start_single_node(&[]).await;
    for number in 0..KEYS {
        put(&grpc, &format!("big/{number}"), vec![b'v'; 500_000]).await;
    }
    let mut stream = open(&grpc).await;
    add(&mut stream, WatchCreateRequest { watch_id: 1, fragment: true, ..create("big/", "big0") }).await;
    add(&mut stream, WatchCreateRequest { watch_id: 2, ..create("small", "") }).await;
    delete(&grpc, "big/", "big0").await;
    let mut last = stream.expect().await;
    assert!(last.fragment);
    put(&grpc, "small", "1").await;

    let (mut deleted, mut small, mut sent_cancel, mut is_canceled) = (0, 0, false, false);
    while small == 0 || !is_canceled {
        // By now, the second watch waits for its turn. The buffers cannot hold the remaining fragments.
        if deleted >= KEYS / 4 && !std::mem::replace(&mut sent_cancel, true) {
            send(&stream, RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 1 }));
        }
        let next = stream.expect().await;
        assert!(!last.fragment || next.watch_id == 1, "another watch answers after a fragment");
        *(if next.watch_id == 1 { &mut deleted } else { &mut small }) += next.events.len();
        is_canceled |= next.canceled && next.watch_id == 1;
        last = next;
    }
}

/// A watch that resumes on a lagging member starts ahead of that member's revision. Clients resume from the last
/// progress notification, so a notification from before the start would make them see events twice.
#[tokio::test]
async fn a_node_reports_no_progress_before_the_start_of_a_watch() {
    let (_cluster, grpc) = start_single_node(&[]).await;
    let seen = put(&grpc, "key", "old").await + 50;
    let mut stream = watch_from(&grpc, "key", seen + 1).await;
    send(&stream, RequestUnion::ProgressRequest(WatchProgressRequest {}));
    while put(&grpc, "other", "1").await <= seen {}
    let report = stream.expect().await;
    assert!(report.watch_id == -1 && report.header.unwrap().revision >= seen, "{report:?} after {seen}");
    put(&grpc, "key", "new").await;
    assert_eq!(values(&stream.expect().await), ["new"]);
}
