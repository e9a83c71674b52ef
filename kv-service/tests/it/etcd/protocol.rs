//! Tests the rarer parts of the protocol: gzip, `RangeStream`, progress reports, and the quirks of old clients.

use std::io::Write;

use bytes::BytesMut;
use flate2::Compression;
use flate2::write::GzEncoder;
use kv_client::TcpConnector;
use kv_client::command::MAX_COMMAND_BYTES;
use kv_client::etcd::etcdserverpb::{
    HashKvResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, RangeRequest,
    RangeResponse, RangeStreamResponse, WatchCreateRequest,
};
use prost::Message;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::gateway::fetch;
use super::leases::{KeepAliveStream, TTL, lease, renew};
use super::store::{put, put_request, range, range_request};
use super::watches::{add, create, open};
use super::{eventually, start_single_node};
use crate::cluster::{Cluster, WAIT_TIMEOUT};
use crate::http::{calls, exchange, request};
use crate::testkit::frames::{
    DATA, END_HEADERS, END_STREAM, HEAD_BYTES, HEADERS, Head, PREFACE, SETTINGS, frame, hpack_string,
};

fn compressed(message: &impl Message) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&message.encode_to_vec()).expect("memory is writable");
    let data = encoder.finish().expect("memory is writable");
    [&[1][..], &(data.len() as u32).to_be_bytes(), &data].concat()
}

#[tokio::test]
async fn requests_can_be_compressed_with_gzip() {
    let (cluster, grpc) = start_single_node(&[]).await;
    let raw = kv_client::grpc::Grpc::connect(&TcpConnector, &cluster.nodes[0].client).await.unwrap();
    let raw = raw.with_header("grpc-encoding", "gzip".to_owned());
    let put = async |value: &[u8]| {
        let mut call = raw.open::<(), ()>("etcdserverpb.KV/Put").unwrap();
        call.send_bytes(compressed(&put_request("a", value)).into());
        call.end();
        call.next().await
    };
    let error = put(&vec![0; 2 * MAX_COMMAND_BYTES]).await.unwrap_err().to_string();
    assert!(error.contains("decompressed request is too large"), "{error}");
    for count in [1, 100_000] {
        let value: Vec<_> = (0..count).flat_map(u32::to_le_bytes).collect();
        put(&value).await.unwrap();
        assert!(range(&grpc, range_request("a", "")).await.unwrap().kvs[0].value == value);
    }
    // Each message of a stream has its own compression flag.
    let (id, grpc) = (lease(&grpc).await, grpc.with_header("grpc-encoding", "gzip".to_owned()));
    let renewals = compressed(&LeaseKeepAliveRequest { id }).repeat(50);
    let mut renewing: KeepAliveStream =
        grpc.send_partial("etcdserverpb.Lease/LeaseKeepAlive", renewals).await;
    for _ in 0..50 {
        assert_eq!(renewing.expect().await.ttl, TTL);
    }
    assert_eq!(renew(&mut renewing, id + 1).await, 0);
}

#[tokio::test]
async fn the_messages_of_a_range_stream_merge_to_the_response_of_range() {
    let (_cluster, grpc) = start_single_node(&[]).await;
    for number in 0..12 {
        put(&grpc, &format!("k{number}"), vec![number; 300_000]).await;
    }
    let all = || range_request("k", "l");
    for (request, is_long) in [
        (all(), true),
        (RangeRequest { limit: 9, ..all() }, true),
        (RangeRequest { limit: 12, ..all() }, true),
        (RangeRequest { revision: 10, ..all() }, true),
        (RangeRequest { count_only: true, ..all() }, false),
        (range_request("k1", ""), false),
        (range_request("x", "y"), false),
    ] {
        let expected = range(&grpc, request.clone()).await.unwrap();
        let mut stream = grpc.begin("etcdserverpb.KV/RangeStream", request.clone()).await;
        put(&grpc, "k9", vec![expected.header.unwrap().revision as u8; 300_000]).await;
        let (mut merged, mut messages) = (RangeResponse::default(), 0);
        while let Some(RangeStreamResponse { range_response }) = stream.next().await.unwrap() {
            assert_eq!(
                (merged.header, merged.more, merged.count),
                (None, false, 0),
                "only the last has a header"
            );
            let part = range_response.unwrap();
            assert!(!is_long || !part.kvs.is_empty(), "the header comes with the last keys");
            merged.merge(&part.encode_to_vec()[..]).unwrap();
            messages += 1;
        }
        assert!(merged == expected && (messages > 1) == is_long, "{messages} messages for {request:?}");
    }
}

#[tokio::test]
async fn settings_determine_progress_reports_the_history_and_the_shortest_lease() {
    let flags = ["--watch-progress-interval", "100ms", "--history-age", "1s", "--election-timeout", "1s"];
    let (_cluster, grpc) = start_single_node(&flags).await;
    let hash: HashKvResponse = grpc.call("etcdserverpb.Maintenance/HashKV", ()).await.unwrap();
    assert_eq!(hash.compact_revision, -1);
    assert_ne!(hash.hash, 0, "JSON would leave it out");
    let (old, revision) = (put(&grpc, "b", "1").await, put(&grpc, "b", "2").await);
    let mut stream = open(&grpc).await;
    add(&mut stream, WatchCreateRequest { progress_notify: true, ..create("a", "") }).await;
    for _ in 0..2 {
        let report = stream.expect().await;
        assert_eq!((report.events.len(), report.header.unwrap().revision), (0, revision));
    }
    let request = LeaseGrantRequest { ttl: 1, id: 0 };
    let granted: LeaseGrantResponse = grpc.call("etcdserverpb.Lease/LeaseGrant", request).await.unwrap();
    assert_eq!(granted.ttl, 2);
    let read = async || range(&grpc, RangeRequest { revision: old, ..range_request("b", "") }).await.err();
    assert!(eventually("the history expires", read).await.text.contains("compacted"));
}

/// The headers that old clients send with each call. Their `:authority` is not a valid host.
const OLD_HEADERS: [(&str, &str); 9] = [
    (":method", "POST"),
    (":scheme", "http"),
    (":authority", "#initially=[http://node:2379;unix://node:0]"),
    ("content-type", "application/grpc+proto"),
    ("grpc-encoding", "identity"),
    ("grpc-accept-encoding", "identity,deflate,gzip"),
    ("grpc-timeout", "9999999u"),
    ("client-api-version", "3.3"),
    ("hasleader", "true"),
];

/// The first call adds [`OLD_HEADERS`] to the HPACK table, and the others refer to them. `[RFC 7541 §6]`
fn old_headers(stream: u32, path: &str) -> Vec<u8> {
    let header = |(at, (name, value)): (usize, (&str, &str))| match stream {
        1 => [vec![0x40], hpack_string(name), hpack_string(value)].concat(),
        _ => vec![0x80 | (61 + OLD_HEADERS.len() - at) as u8],
    };
    [vec![4], hpack_string(path), OLD_HEADERS.into_iter().enumerate().flat_map(header).collect()].concat()
}

async fn read_trailers(socket: &mut TcpStream, stream: u32) -> std::io::Result<String> {
    loop {
        let mut head = [0; HEAD_BYTES];
        socket.read_exact(&mut head).await?;
        let Head { length, flags, id, .. } = Head::decode(&head);
        let mut payload = vec![0; length];
        socket.read_exact(&mut payload).await?;
        if id == stream && flags & END_STREAM != 0 {
            return Ok(String::from_utf8_lossy(&payload).into_owned());
        }
    }
}

#[tokio::test]
async fn each_call_accepts_the_headers_of_old_clients_on_every_request() {
    let (cluster, _) = start_single_node(&[]).await;
    let mut socket = TcpStream::connect(&cluster.nodes[0].client).await.unwrap();
    let mut output = BytesMut::from(PREFACE);
    frame(&mut output, SETTINGS, 0, 0, &[]);
    socket.write_all_buf(&mut output).await.unwrap();
    let mut paths: Vec<_> = calls().into_iter().map(|(_, path)| path).collect();
    paths.extend([
        "etcdserverpb.KV/RangeStream",
        "grpc.health.v1.Health/Check",
        "grpc.health.v1.Health/Watch",
    ]);
    for (stream, path) in (1..).step_by(2).zip(paths.repeat(2)) {
        // An undecodable message ends any call, and its error shows that the request reached the handler.
        let (message, expected): (&[u8], _) = match path.rsplit('/').next() {
            Some("Put" | "Range" | "Snapshot") => (b"\0\0\0\0\x03\n\x01a", "grpc-status\x010"),
            _ => (b"\0\0\0\0\x01\xff", "invalid request: "),
        };
        frame(&mut output, HEADERS, END_HEADERS, stream, &old_headers(stream, &format!("/{path}")));
        frame(&mut output, DATA, END_STREAM, stream, message);
        socket.write_all_buf(&mut output).await.unwrap();
        let response = timeout(WAIT_TIMEOUT, read_trailers(&mut socket, stream)).await.unwrap().unwrap();
        assert!(response.contains(expected), "{path}: {response:?}");
    }
    for version in ["v3alpha", "v3beta"] {
        let body = json!({ "key": "YQ==", "sort_order": 1, "sort_target": "KEY", "limit": "1" });
        let (_, response) =
            fetch(&cluster.nodes[0].client, &format!("/{version}/kv/range"), Some(&body)).await;
        assert!(response.contains(r#""count":"1""#), "{response}");
    }
}

#[tokio::test]
async fn the_gateway_takes_metadata_from_prefixed_headers() {
    let mut cluster = Cluster::start(2);
    cluster.settle().await;
    assert_eq!(fetch(&cluster.nodes[0].client, "/v3/maintenance/status", Some(&json!({}))).await.0, 200);
    cluster.nodes[1].kill();
    let call = request("POST", "/v3/maintenance/status", b"Grpc-Metadata-Hasleader: true\r\n", b"{}");
    let address = &cluster.nodes[0].client;
    let send = async || {
        Some(exchange(&TcpConnector, address, &call, WAIT_TIMEOUT).await)
            .filter(|text| !text.starts_with("HTTP/1.1 200"))
    };
    let response = eventually("the loss of the leader", send).await;
    assert!(response.starts_with("HTTP/1.1 503") && response.contains("no leader"), "{response}");
    assert_eq!(fetch(address, "/v3/maintenance/status", Some(&json!({}))).await.0, 200);
    assert_eq!(fetch(address, "/livez", None).await.0, 200);
}
