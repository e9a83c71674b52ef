//! Tests what etcd clients and operators get from a member that cannot serve keys.

use std::time::{Duration, Instant};

use bytes::BytesMut;
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::{
    AuthStatusRequest, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse, AuthenticateRequest,
    LeaseGrantRequest, MemberListRequest, MemberListResponse, MemberRemoveRequest, MemberRemoveResponse,
    PutResponse, RangeRequest, RequestOp, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
    TxnRequest, TxnResponse,
};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::access::{enable_auth, log_in, token};
use super::gateway::fetch;
use super::leases::{keep_alive, lease, renew};
use super::store::{put, put_request, range, range_request};
use super::watches::watch_from;
use super::{Cluster, Failed, Grpc, eventually, grpc_error, start_single_node};
use crate::cluster::{Node, WAIT_TIMEOUT};
use crate::testkit::frames::{
    DATA, END_HEADERS, END_STREAM, GOAWAY, HEAD_BYTES, HEADERS, Head, PREFACE, RST_STREAM, SETTINGS, frame,
    grpc, hpack_string,
};
use crate::testkit::requests::{PUT, WATCH};

/// The time for which a node delays each attempt of a gRPC client.
const PACING: Duration = Duration::from_millis(600);

/// A setting that gRPC's libraries for Java and C send: `ENABLE_PUSH` is 0.
const NO_PUSH: &[u8] = &[0, 2, 0, 0, 0, 0];

/// The only error after which etcd's Go client repeats a write or a login.
fn not_started() -> Failed {
    grpc_error(14, "there is no connection available")
}

/// Connects with the header by which etcd's Go client identifies itself.
async fn go_client(node: &Node) -> Grpc {
    Grpc::connect(&node.client).await.with_header("client-api-version", "3.6".to_owned())
}

fn local_read(key: &str) -> RangeRequest {
    RangeRequest { serializable: true, ..range_request(key, "") }
}

#[track_caller]
fn assert_unavailable<T: std::fmt::Debug>(result: Result<T, Failed>, reason: &str) {
    let failed = result.expect_err("the node refuses");
    assert!(failed.code == 14 && failed.text.contains(reason), "{failed:?}");
}

/// A gRPC channel, which waits for the node's first frame before it sends a call.
struct Channel {
    stream: TcpStream,
    /// The payload of the last frame.
    payload: Vec<u8>,
}

impl Channel {
    /// Returns `None` if the node drops the connection instead of completing it.
    async fn open(node: &Node, settings: &[u8]) -> Option<Self> {
        let mut channel = Self {
            stream: TcpStream::connect(&node.client).await.expect("the node answers"),
            payload: Vec::new(),
        };
        let mut bytes = BytesMut::from(PREFACE);
        frame(&mut bytes, SETTINGS, 0, 0, settings);
        channel.stream.write_all(&bytes).await.expect("the node answers");
        assert_eq!(channel.next_frame().await?, SETTINGS);
        Some(channel)
    }

    async fn next_frame(&mut self) -> Option<u8> {
        let mut head = [0; HEAD_BYTES];
        timeout(WAIT_TIMEOUT, self.stream.read_exact(&mut head)).await.expect("the node answers").ok()?;
        let head = Head::decode(&head);
        self.payload.resize(head.length, 0);
        self.stream.read_exact(&mut self.payload).await.expect("the node answers");
        Some(head.kind)
    }

    /// Starts a put, and asserts that the node reports it as unprocessed.
    async fn assert_put_is_unprocessed(mut self) {
        let mut headers = vec![0x83, 0x86, 0x04];
        headers.extend(hpack_string(&format!("/{PUT}")));
        headers.extend([&[0x0f, 0x10][..], &hpack_string("application/grpc")].concat());
        let mut bytes = BytesMut::new();
        frame(&mut bytes, HEADERS, END_HEADERS, 1, &headers);
        frame(&mut bytes, DATA, END_STREAM, 1, &grpc(&put_request("key", "refused")));
        self.stream.write_all(&bytes).await.expect("the node answers");
        while self.next_frame().await.expect("the node answers") != GOAWAY {}
        assert_eq!(self.payload[..4], [0; 4], "the last stream that was processed");
        assert_eq!(self.next_frame().await, Some(RST_STREAM));
        assert_eq!(self.payload, [0, 0, 0, 7], "REFUSED_STREAM");
    }
}

/// Starts three members. The first one's snapshot is older than the value `new` of `key`.
async fn start_aged() -> Cluster {
    let flags = ["--bcrypt-cost=4", "--snapshot-bytes=1MiB", "--snapshot-every=16", "--request-timeout=3s"];
    let cluster = Cluster::start_with(3, &flags);
    let client = cluster.client();
    client.put("key", "old").await.expect("the node answers");
    eventually("a snapshot", async || {
        client.put("filler", vec![7; 40_000]).await.expect("the node answers");
        (cluster.nodes[0].status().await?.log.snapshot_index > 0).then_some(())
    })
    .await;
    client.put("key", "new").await.expect("the node answers");
    cluster.nodes[0].wait_for_value("key", b"new").await;
    cluster
}

/// Kills all members, and starts only the first one again.
async fn restart_alone(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[0].start();
    let address = &cluster.nodes[0].client;
    eventually("the port", async || TcpStream::connect(address).await.ok()).await;
    let has_started = async || fetch(address, "/version", None).await.0 == 200;
    eventually("the start", async || has_started().await.then_some(())).await;
}

#[tokio::test]
async fn a_restarted_member_serves_no_keys_until_it_has_caught_up() {
    const STALE: &str = "has not caught up";
    let mut cluster = start_aged().await;
    restart_alone(&mut cluster).await;
    let node = &cluster.nodes[0];
    let connect = async || Grpc::connect(&node.client).await;

    assert_unavailable(range(&connect().await, local_read("key")).await, STALE);
    assert_unavailable(range(&go_client(node).await, local_read("key")).await, STALE);
    let read = RequestOp { request: Some(Request::RequestRange(local_read("key"))) };
    let transaction = TxnRequest { success: vec![read], ..TxnRequest::default() };
    assert_unavailable(
        connect().await.call::<_, TxnResponse>("etcdserverpb.KV/Txn", transaction).await,
        STALE,
    );
    assert_unavailable(connect().await.stream::<(), ()>(WATCH, &[]).await.next().await, STALE);
    for (path, body) in [
        ("/v3/kv/range", json!({ "key": "a2V5", "serializable": true })),
        ("/v3/watch", json!({ "create_request": { "key": "a2V5" } })),
    ] {
        let (status, text) = fetch(&node.client, path, Some(&body)).await;
        assert!(status == 503 && text.contains(STALE), "{path}: {text}");
    }
    assert_eq!(fetch(&node.client, "/readyz/serializable_read", None).await.0, 503);
    assert_eq!(node.applied_value("key").await.as_deref(), Some(&b"old"[..]), "the native read is unchanged");

    // A client that cannot repeat its write keeps waiting for the cluster.
    let grpc = connect().await.with_header("grpc-timeout", "60S".to_owned());
    let quorum = async { cluster.nodes[1].start() };
    tokio::join!(put(&grpc, "other", ""), quorum);
    assert_eq!(range(&grpc, local_read("key")).await.unwrap().kvs[0].value, "new");
}

#[tokio::test]
async fn a_member_that_cannot_rejoin_delays_channels_and_sends_go_calls_back() {
    let mut cluster = Cluster::start(3);
    cluster.settle().await;
    restart_alone(&mut cluster).await;
    let node = &cluster.nodes[0];
    let began = Instant::now();
    Channel::open(node, &[]).await.unwrap();
    assert!(began.elapsed() >= PACING);

    // Without a delayed channel, as behind a proxy, the refusal itself is paced.
    let began = Instant::now();
    let write = go_client(node).await.call::<_, PutResponse>(PUT, put_request("key", "")).await;
    assert_eq!(write, Err(not_started()));
    assert!(began.elapsed() >= PACING);
    let grant = go_client(node)
        .await
        .call::<_, ()>("etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest::default())
        .await;
    assert_eq!(grant, Err(not_started()));
    let status =
        go_client(node).await.call::<_, ()>("etcdserverpb.Auth/AuthStatus", AuthStatusRequest {}).await;
    assert_eq!(status, Err(not_started()));
    range(&Grpc::connect(&node.client).await, local_read("key")).await.unwrap_err();
    let impatient = go_client(node).await.with_header("hasleader", "true".to_owned());
    let write = impatient.call::<_, PutResponse>(PUT, put_request("key", "")).await;
    assert_eq!(write, Err(grpc_error(14, "etcdserver: no leader")));
    // The node does not know whether there are users, so a login must go elsewhere too.
    let login = go_client(node)
        .await
        .call::<_, ()>("etcdserverpb.Auth/Authenticate", AuthenticateRequest::default())
        .await;
    assert_eq!(login, Err(not_started()));

    // A library that repeats a call only once gets its next connection when the node serves.
    Channel::open(node, NO_PUSH).await.unwrap().assert_put_is_unprocessed().await;
    let [node, other, _] = &mut cluster.nodes[..] else { panic!("there are three nodes") };
    let mut second_attempt = Box::pin(Channel::open(node, NO_PUSH));
    assert!(timeout(3 * PACING, &mut second_attempt).await.is_err());
    other.start();
    assert!(second_attempt.await.is_some());
    assert_eq!(cluster.client().get("key").await.unwrap().value, None, "a refused write has no effect");
}

#[tokio::test]
async fn a_removed_member_closes_its_connections_and_completes_no_channel_of_a_shed_client() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[cluster.follower().await];
    let grpc = Grpc::connect(&node.client).await;
    let mut renewals = keep_alive(&grpc).await;
    renew(&mut renewals, lease(&grpc).await).await;
    let mut watch = watch_from(&grpc, "key", 0).await;
    let mut idle = Channel::open(node, NO_PUSH).await.unwrap();
    cluster.kvctl(&["member", "remove", &node.name]).await.succeeds();

    while idle.next_frame().await.unwrap() != GOAWAY {}
    assert_unavailable(renewals.next().await, "not a member");
    assert_unavailable(watch.next().await, "not a member");
    let write = go_client(node).await.call::<_, PutResponse>(PUT, put_request("key", "")).await;
    assert_eq!(write, Err(not_started()));
    let write = Grpc::connect(&node.client).await.call::<_, PutResponse>(PUT, put_request("key", "")).await;
    assert_unavailable(write, "not a member");

    Channel::open(node, NO_PUSH).await.unwrap().assert_put_is_unprocessed().await;
    assert!(Channel::open(node, &[]).await.is_some(), "etcdctl is never dropped");
    assert!(Channel::open(node, NO_PUSH).await.is_none(), "the client must try its next endpoint");

    let mut json = TcpStream::connect(&node.client).await.unwrap();
    json.write_all(b"POST /v3/kv/put HTTP/1.1\r\nhost: node\r\ncontent-length: 2\r\n\r\n{}").await.unwrap();
    let mut response = String::new();
    timeout(WAIT_TIMEOUT, json.read_to_string(&mut response)).await.unwrap().unwrap();
    assert!(response.starts_with("HTTP/1.1 503") && response.contains("connection: close"), "{response}");
}

#[tokio::test]
async fn a_running_member_without_a_quorum_paces_grpc_retries_and_keeps_its_local_reads_and_watches() {
    let mut cluster = Cluster::start(3);
    cluster.settle().await;
    let grpc = Grpc::connect(&cluster.nodes[0].client).await;
    let go = go_client(&cluster.nodes[0]).await;
    put(&grpc, "key", "before").await;
    let mut watch = watch_from(&go, "key", 0).await;
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    let no_leader = grpc_error(14, "etcdserver: no leader");
    let read = async |grpc: &Grpc| range(grpc, range_request("key", "")).await.err();
    eventually("no quorum", async || read(&grpc).await.filter(|failed| *failed == no_leader)).await;

    let began = Instant::now();
    assert_eq!(read(&grpc).await, Some(no_leader.clone()));
    assert!(began.elapsed() >= PACING);
    let impatient = go.with_header("hasleader", "true".to_owned());
    assert_eq!(
        impatient.call::<_, PutResponse>(PUT, put_request("key", "refused")).await,
        Err(no_leader.clone())
    );

    // The Go client's connection closes, and its next one is delayed.
    let node = &cluster.nodes[0];
    assert_eq!(go.call::<_, PutResponse>(PUT, put_request("key", "refused")).await, Err(not_started()));
    let began = Instant::now();
    Channel::open(node, &[]).await.unwrap();
    assert!(began.elapsed() >= PACING);
    assert_eq!(read(&go_client(node).await).await, Some(no_leader));
    let read = RequestOp { request: Some(Request::RequestRange(range_request("key", ""))) };
    let transaction = TxnRequest { success: vec![read], ..TxnRequest::default() };
    assert_eq!(
        go_client(node).await.call::<_, TxnResponse>("etcdserverpb.KV/Txn", transaction).await,
        Err(not_started())
    );
    assert!(began.elapsed() >= 3 * PACING);
    assert_eq!(range(&go_client(node).await, local_read("key")).await.unwrap().count, 1);

    cluster.nodes[1].start();
    put(&grpc, "key", "after").await;
    assert_eq!(watch.expect().await.events[0].kv.as_ref().unwrap().value, "after");
}

#[tokio::test]
async fn a_node_without_a_cluster_lists_no_members_instead_of_an_empty_list() {
    let mut cluster = Cluster::plan(2, &[]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_status().await;
    let grpc = Grpc::connect(&cluster.nodes[0].client).await;
    let list =
        grpc.call::<_, MemberListResponse>("etcdserverpb.Cluster/MemberList", MemberListRequest::default());
    assert_unavailable(list.await, "belongs to no cluster");
}

/// Checks each way in which an operator examines a member, as `root`.
async fn assert_status_works(cluster: &Cluster, node: &Node, root: &[&str]) {
    let grpc = log_in(&go_client(node).await, "root", "root's").await.expect("the node answers");
    let status: StatusResponse =
        grpc.call("etcdserverpb.Maintenance/Status", StatusRequest {}).await.expect("the node answers");
    assert_ne!(status.header.expect("the node answers").member_id, 0);
    let list =
        grpc.call::<_, MemberListResponse>("etcdserverpb.Cluster/MemberList", MemberListRequest::default());
    assert!(!list.await.expect("the node answers").members.is_empty());
    assert!(cluster.kvctl(&[root, &["status"]].concat()).await.out.contains(&node.name));
    assert!(cluster.kvctl(&[root, &["doctor"]].concat()).await.out.contains(&node.name));
    let metrics = "GET /metrics HTTP/1.1\r\nhost: node\r\nconnection: close\r\nauthorization: Basic cm9vdDpyb290J3M=\r\n\r\n";
    let metrics =
        crate::http::exchange(&kv_client::TcpConnector, &node.client, metrics.as_bytes(), WAIT_TIMEOUT);
    assert!(metrics.await.contains("etcd_server_has_leader 0"));
    assert_eq!(fetch(&node.client, "/readyz", None).await.0, 503);
}

/// Saves a snapshot as `etcdctl` does, and returns its length.
async fn snapshot_bytes(node: &Node) -> usize {
    let grpc = log_in(&go_client(node).await, "root", "root's").await.expect("the right password");
    let mut snapshot =
        grpc.begin::<_, SnapshotResponse>("etcdserverpb.Maintenance/Snapshot", SnapshotRequest {}).await;
    let mut bytes = 0;
    while let Some(part) = snapshot.next().await.expect("the snapshot continues") {
        bytes += part.blob.len();
    }
    bytes
}

/// Enables authentication, and returns the arguments with which `kvctl` logs in as `root`.
async fn root_arguments(cluster: &Cluster) -> (Grpc, [String; 3]) {
    let (root, _) = enable_auth(&Grpc::connect(&cluster.nodes[0].client).await).await;
    let file = cluster.scratch().join("password");
    std::fs::write(&file, "root's").expect("the test owns the directory");
    (
        root,
        ["--user=root".to_owned(), format!("--password-file={}", file.display()), "--timeout=5s".to_owned()],
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_logs_in_and_saves_a_snapshot_at_a_member_that_has_restarted_alone() {
    let mut cluster = start_aged().await;
    let (_, root) = root_arguments(&cluster).await;
    let root = root.each_ref().map(String::as_str);
    restart_alone(&mut cluster).await;
    let node = &cluster.nodes[0];

    assert_status_works(&cluster, node, &root).await;
    assert_eq!(fetch(&node.client, "/livez", None).await.0, 200);
    assert_eq!(fetch(&node.client, "/health?serializable=true", None).await.0, 200);
    assert!(snapshot_bytes(node).await > 40_000);
    let file = cluster.scratch().join("backup");
    let save = ["snapshot", "save", "--allow-stale", file.to_str().unwrap()];
    cluster.kvctl(&[&root[..], &save].concat()).await.succeeds();
    // The Go client copies `hasleader` from its watch to the login.
    let login = go_client(node).await.with_header("hasleader", "true".to_owned());
    log_in(&login, "ann", "ann's").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_logs_in_at_a_removed_member_after_its_restart() {
    let mut cluster = Cluster::start_with(3, &["--bcrypt-cost=4"]);
    cluster.settle().await;
    let id = u64::from_str_radix(&cluster.nodes[2].wait_for_status().await.node_id, 16).unwrap();
    let (grpc, root) = root_arguments(&cluster).await;
    let removed = Grpc::connect(&cluster.nodes[2].client).await;
    eventually("the users", async || log_in(&removed, "root", "root's").await.ok()).await;
    let remove = MemberRemoveRequest { id };
    grpc.call::<_, MemberRemoveResponse>("etcdserverpb.Cluster/MemberRemove", remove).await.unwrap();
    cluster.nodes[2].restart_with(&[]);
    let address = &cluster.nodes[2].client;
    eventually("the port", async || TcpStream::connect(address).await.ok()).await;
    eventually("the removal", async || (fetch(address, "/livez", None).await.0 == 503).then_some(())).await;
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    assert_status_works(&cluster, &cluster.nodes[2], &root.each_ref().map(String::as_str)).await;
    assert!(snapshot_bytes(&cluster.nodes[2]).await > 0);
}

#[tokio::test]
async fn two_members_without_a_quorum_pace_each_call_of_the_go_client() {
    let mut cluster = Cluster::start(4);
    cluster.settle().await;
    restart_alone(&mut cluster).await;
    cluster.nodes[1].start();
    cluster.nodes[1].wait_for_status().await;
    let node = &cluster.nodes[0];
    // This read fails once the node has found no quorum.
    range(&Grpc::connect(&node.client).await, local_read("key")).await.unwrap_err();
    let go = go_client(node).await;
    go.call::<_, StatusResponse>("etcdserverpb.Maintenance/Status", StatusRequest {}).await.unwrap();
    node.assert_stays_leaderless(2 * PACING).await;
    let began = Instant::now();
    assert_eq!(go.call::<_, PutResponse>(PUT, put_request("key", "")).await, Err(not_started()));
    assert!(began.elapsed() >= PACING);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_go_watch_with_a_token_from_a_stale_member_can_log_in_again() {
    let (cluster, grpc) = start_single_node(&["--bcrypt-cost=4"]).await;
    let (root, _) = enable_auth(&grpc).await;
    let stale = token(&grpc, "ann", "ann's").await.unwrap();
    let change =
        AuthUserChangePasswordRequest { name: "ann".into(), password: "ann's".into(), ..Default::default() };
    root.call::<_, AuthUserChangePasswordResponse>("etcdserverpb.Auth/UserChangePassword", change)
        .await
        .unwrap();
    let go = go_client(&cluster.nodes[0]).await.with_header("token", stale);
    assert_unavailable(go.stream::<(), ()>(WATCH, &[]).await.next().await, "log in again");
}
