//! Tests clients that do not read their responses, and clients that send invalid requests or extreme
//! values.

use std::time::Duration;

use bytes::Bytes;
use kv_client::etcd::etcdserverpb::compare::TargetUnion;
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse, HashKvRequest,
    HashKvResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    MemberRemoveRequest, MemberRemoveResponse, MoveLeaderRequest, MoveLeaderResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::store::{put, put_request};
use super::{Grpc, start};

#[tokio::test]
async fn watches_whose_client_does_not_read_need_little_memory() {
    const WATCHES: usize = 50;
    const VALUE_BYTES: usize = 100_000;
    let (cluster, grpc) = start().await;
    let at = cluster.follower().await;
    let slow = Grpc::connect(&cluster.nodes[at].client).await;
    let mut stream = slow.stream::<WatchRequest, WatchResponse>("etcdserverpb.Watch/Watch", &[]).await;
    for _ in 0..WATCHES {
        let request = WatchCreateRequest { key: "key".into(), ..WatchCreateRequest::default() };
        stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
    }
    for _ in 0..WATCHES {
        assert!(stream.expect().await.created);
    }
    let before = cluster.nodes[at].memory("VmRSS");
    let mut revision = 0;
    for _ in 0..20 {
        revision = put(&grpc, "key", vec![b'v'; VALUE_BYTES]).await;
    }
    // Buffering the changes for all watches would take 100 MB.
    let growth = cluster.nodes[at].memory("VmRSS").saturating_sub(before);
    assert!(growth < 40 << 20, "{growth} bytes more");
    let (mut seen, mut complete) = ([0; WATCHES], 0);
    while complete < WATCHES {
        let next = stream.expect().await;
        for event in next.events {
            let modified = event.kv.unwrap().mod_revision;
            let last = &mut seen[usize::try_from(next.watch_id).unwrap()];
            assert!(*last == 0 || *last + 1 == modified, "each change once and in order");
            *last = modified;
            complete += usize::from(modified == revision);
        }
    }
}

#[tokio::test]
async fn malformed_requests_do_not_affect_other_clients() {
    let (cluster, grpc) = start().await;
    let address = &cluster.nodes[cluster.follower().await].client;
    let malformed: [&[u8]; 5] = [
        b"GET / HTTP/9\r\n\r\n",
        b"POST /v3/kv/put HTTP/1.1\r\ncontent-length: 99999999999\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\xff\xff\xff\xff\xff\xff",
        b"PRI nothing",
        b"POST /v3/kv/put HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n",
    ];
    for bytes in malformed {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream.shutdown().await.unwrap();
        let closed = timeout(Duration::from_secs(20), stream.read_to_end(&mut Vec::new())).await;
        assert!(closed.is_ok(), "the node closes the connection after {}", bytes.escape_ascii());
    }
    let error = grpc
        .call::<_, PutResponse>("etcdserverpb.KV/Put", put_request("a", vec![0; 9 << 20]))
        .await
        .unwrap_err();
    assert_eq!(error.code, 8, "{error:?}");
    put(&grpc, "a", "1").await;
}

/// Sends requests with extreme values. A panic would end the process, so each response shows that the
/// node still runs.
#[tokio::test]
async fn extreme_values_do_not_stop_a_node() {
    let (cluster, grpc) = start().await;
    let keys = [&b""[..], b"\0", b"a", &[b'k'; 5000], &[b'k'; 70_000]].map(Bytes::copy_from_slice);
    for number in [i64::MIN, -1, 0, 1, 2, i64::MAX] {
        for key in &keys {
            let key = || key.clone();
            let range = RangeRequest {
                range_end: key(),
                limit: number,
                revision: number,
                sort_order: 9,
                sort_target: 2,
                min_mod_revision: number,
                max_mod_revision: number,
                max_create_revision: number,
                ..RangeRequest::default()
            };
            try_call::<_, RangeResponse>(&grpc, "KV/Range", RangeRequest { key: key(), ..range.clone() })
                .await;
            try_call::<_, RangeResponse>(&grpc, "KV/Range", RangeRequest { key: "a".into(), ..range }).await;
            let put = PutRequest { key: key(), lease: number, prev_kv: true, ..PutRequest::default() };
            try_call::<_, PutResponse>(&grpc, "KV/Put", put).await;
            let target_union = Some(TargetUnion::Lease(number));
            let compare = Compare { key: key(), range_end: key(), target: 4, result: 9, target_union };
            try_call::<_, TxnResponse>(
                &grpc,
                "KV/Txn",
                TxnRequest { compare: vec![compare], ..Default::default() },
            )
            .await;
            let delete = DeleteRangeRequest { key: key(), range_end: key(), prev_kv: true };
            try_call::<_, DeleteRangeResponse>(&grpc, "KV/DeleteRange", delete).await;
            let mut watch =
                grpc.stream::<_, WatchResponse>("etcdserverpb.Watch/Watch", &[("grpc-timeout", "")]).await;
            let create = WatchCreateRequest {
                key: key(),
                range_end: key(),
                start_revision: number,
                watch_id: number,
                ..WatchCreateRequest::default()
            };
            watch.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
            assert!(watch.expect().await.created);
        }
        let id = number.cast_unsigned();
        let grant = LeaseGrantRequest { ttl: number, id: number };
        try_call::<_, LeaseGrantResponse>(&grpc, "Lease/LeaseGrant", grant).await;
        let ttl_request = LeaseTimeToLiveRequest { id: number, keys: true };
        try_call::<_, LeaseTimeToLiveResponse>(&grpc, "Lease/LeaseTimeToLive", ttl_request).await;
        let hash = HashKvRequest { revision: number.min(2) };
        try_call::<_, HashKvResponse>(&grpc, "Maintenance/HashKV", hash).await;
        try_call::<_, MoveLeaderResponse>(
            &grpc,
            "Maintenance/MoveLeader",
            MoveLeaderRequest { target_id: id },
        )
        .await;
        try_call::<_, MemberRemoveResponse>(&grpc, "Cluster/MemberRemove", MemberRemoveRequest { id }).await;
        let compact = CompactionRequest { revision: number, physical: true };
        try_call::<_, CompactionResponse>(&grpc, "KV/Compact", compact).await;
    }
    for node in &cluster.nodes {
        put(&Grpc::connect(&node.client).await, "a", "1").await;
    }
}

/// Makes a call that the node may reject. Panics on the gRPC codes for a timeout (4), an internal error (13)
/// and an unavailable node (14).
async fn try_call<Q: Message, A: Message + Default>(grpc: &Grpc, method: &str, request: Q) {
    if let Err(error) = grpc.call::<Q, A>(&format!("etcdserverpb.{method}"), request).await {
        assert!(![4, 13, 14].contains(&error.code), "{method}: {error:?}");
    }
}
