//! Tests what etcd clients and operators get from a member that cannot serve keys.

use std::time::{Duration, Instant};

use bytes::BytesMut;
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{
    AlarmRequest, AlarmResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
    AuthUserDeleteRequest, AuthUserDeleteResponse, PutResponse, RangeRequest, RequestOp, SnapshotRequest,
    SnapshotResponse, TxnRequest, TxnResponse,
};
use rustix::process::Signal;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::access::{enable_auth, log_in, token};
use super::gateway::fetch;
use super::leases::{keep_alive, lease, renew};
use super::store::{put, put_request, range, range_request};
use super::watches::{create, open, send, watch_from};
use super::{Cluster, Failed, Grpc, eventually, grpc_error};
use crate::cluster::{Node, WAIT_TIMEOUT};
use crate::full_disks::{SmallDisk, incompressible};
use crate::testkit::frames::{
    END_HEADERS, END_STREAM, GOAWAY, HEAD_BYTES, HEADERS, Head, PREFACE, SETTINGS, frame, hpack_string,
};
use crate::testkit::requests::PUT;

/// The time for which a node without a quorum holds each attempt of a gRPC client.
const PACING: Duration = Duration::from_millis(600);

const JSON_PUT: &[u8] =
    b"POST /v3/kv/put HTTP/1.1\r\nhost: node\r\ncontent-length: 14\r\n\r\n{\"key\":\"anNu\"}";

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

/// A connection whose client has sent its first bytes.
struct Raw(TcpStream);

impl Raw {
    async fn send(node: &Node, bytes: &[u8]) -> Self {
        let mut stream = TcpStream::connect(&node.client).await.expect("the port is open");
        stream.write_all(bytes).await.expect("the port is open");
        Self(stream)
    }

    /// A gRPC channel, which waits for the node's first frame before it sends a call.
    async fn channel(node: &Node) -> Self {
        let mut bytes = BytesMut::from(PREFACE);
        frame(&mut bytes, SETTINGS, 0, 0, &[]);
        Self::send(node, &bytes).await
    }

    /// Returns `None` if the node has closed the connection.
    async fn read<const N: usize>(&mut self) -> Option<[u8; N]> {
        let mut bytes = [0; N];
        timeout(WAIT_TIMEOUT, self.0.read_exact(&mut bytes)).await.expect("the node reacts").ok()?;
        Some(bytes)
    }

    /// Returns the kind of the next frame.
    async fn next_frame(&mut self) -> Option<u8> {
        let head = Head::decode(&self.read::<HEAD_BYTES>().await?);
        self.0.read_exact(&mut vec![0; head.length]).await.expect("the frame is whole");
        Some(head.kind)
    }

    async fn assert_is_held(&mut self) {
        assert!(timeout(2 * PACING, self.0.readable()).await.is_err(), "the node has reacted");
    }
}

/// Sends a probe over HTTP/2 without waiting for the node's `SETTINGS`, as the kubelet does.
async fn assert_http2_probe_is_answered(node: &Node) {
    let mut probe = Raw::channel(node).await;
    let mut bytes = BytesMut::new();
    let headers = [&[0x82, 0x86, 0x04][..], &hpack_string("/livez")].concat();
    frame(&mut bytes, HEADERS, END_HEADERS | END_STREAM, 1, &headers);
    probe.0.write_all(&bytes).await.expect("the node reads");
    while probe.next_frame().await.expect("the node answers") != HEADERS {}
}

pub(super) async fn assert_closes_etcd_connections(node: &Node) {
    assert_eq!(Raw::channel(node).await.next_frame().await, None);
    assert_eq!(Raw::send(node, JSON_PUT).await.read::<1>().await, None);
    assert_http2_probe_is_answered(node).await;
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
async fn a_restarted_member_holds_etcd_clients_until_it_has_caught_up() {
    let mut cluster = start_aged().await;
    restart_alone(&mut cluster).await;
    let [node, other, _] = &mut cluster.nodes[..] else { panic!("there are three nodes") };
    let mut channel = Raw::channel(node).await;
    let eager = Grpc::connect(&node.client).await;
    let mut read = Box::pin(range(&eager, local_read("key")));
    let mut json = Raw::send(node, JSON_PUT).await;
    tokio::join!(channel.assert_is_held(), json.assert_is_held(), async {
        timeout(2 * PACING, &mut read).await.expect_err("the call is held");
    });
    assert_http2_probe_is_answered(node).await;
    assert_eq!(fetch(&node.client, "/readyz/serializable_read", None).await.0, 503);

    other.start();
    assert_eq!(read.await.unwrap().kvs[0].value, "new");
    assert_eq!(channel.next_frame().await, Some(SETTINGS));
    assert_eq!(json.read().await, Some(*b"HTTP/1.1 200"));
}

#[tokio::test]
async fn a_connection_that_began_with_a_page_gets_no_keys_from_a_restarted_member() {
    let mut cluster = start_aged().await;
    restart_alone(&mut cluster).await;
    let body = json!({ "key": "a2V5", "serializable": true }).to_string();
    let requests = format!(
        "GET /version HTTP/1.1\r\nhost: node\r\n\r\nPOST /v3/kv/range HTTP/1.1\r\nhost: node\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let Raw(mut stream) = Raw::send(&cluster.nodes[0], requests.as_bytes()).await;
    let mut responses = String::new();
    timeout(WAIT_TIMEOUT, stream.read_to_string(&mut responses)).await.unwrap().unwrap();
    assert!(responses.starts_with("HTTP/1.1 200"), "{responses}");
    assert!(responses.contains("HTTP/1.1 503") && responses.contains("has not caught up"), "{responses}");
}

#[tokio::test]
async fn held_connections_count_towards_the_limit_until_their_clients_leave() {
    let mut cluster = Cluster::plan(2, &["--max-clients=4"]);
    cluster.nodes[0].start();
    let node = &cluster.nodes[0];
    node.wait_for_status().await;
    for is_grpc in [true, false] {
        // The node may still count an ended status request, and refuse a held connection for it. So each attempt adds one.
        let mut held = Vec::new();
        eventually("the limit", async || {
            held.push(if is_grpc { Raw::channel(node).await } else { Raw::send(node, JSON_PUT).await });
            (held.len() >= 4 && node.status().await.is_none()).then_some(())
        })
        .await;
        drop(held);
        node.wait_for_status().await;
    }
}

#[tokio::test]
async fn a_removed_member_closes_its_client_port_until_it_is_added_again() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[cluster.follower().await];
    let grpc = Grpc::connect(&node.client).await;
    let mut renewals = keep_alive(&grpc).await;
    renew(&mut renewals, lease(&grpc).await).await;
    let mut watch = watch_from(&grpc, "key", 0).await;
    let mut idle = Raw::channel(node).await;
    assert_eq!(idle.next_frame().await, Some(SETTINGS));
    cluster.kvctl(&["member", "remove", &node.name]).await.succeeds();

    while idle.next_frame().await.unwrap() != GOAWAY {}
    assert_unavailable(renewals.next().await, "not a member");
    assert_unavailable(watch.next().await, "not a member");
    node.wait_for_closed_port().await;

    node.wait_for_log("another member with kvctl ").await;
    let log = node.log();
    let (_, advice) = log.split_once("another member with kvctl ").unwrap();
    cluster.kvctl(&Vec::from_iter(advice.lines().next().unwrap().split(' '))).await.succeeds();
    eventually("the port", async || TcpStream::connect(&node.client).await.ok()).await;
    put(&Grpc::connect(&node.client).await, "key", "again").await;
}

#[tokio::test]
async fn a_member_that_was_down_during_its_removal_drops_its_held_clients_and_closes_its_port() {
    let mut cluster = Cluster::start(3);
    let at = cluster.follower().await;
    cluster.nodes[at].kill();
    cluster.kvctl(&["member", "remove", &cluster.nodes[at].name]).await.succeeds();
    let node = &mut cluster.nodes[at];
    node.start();
    eventually("the port", async || TcpStream::connect(&node.client).await.ok()).await;
    assert_eq!(Raw::channel(node).await.next_frame().await, None);
    node.wait_for_closed_port().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_member_whose_disk_alone_is_full_takes_no_etcd_clients_until_it_has_space() {
    let mut cluster = Cluster::plan(3, &["--snapshot-bytes=8MiB"]);
    let Some(disk) = SmallDisk::mount(&cluster.nodes[0].dir, 30) else {
        return eprintln!("SKIPPED: mounting a small file system needs root");
    };
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.settle().await;
    let node = &cluster.nodes[0];
    let grpc = Grpc::connect(&node.client).await.with_header("grpc-timeout", "60S".to_owned());
    let mut watch = watch_from(&grpc, "key", 0).await;
    let fill = async {
        let client = cluster.client();
        for number in 0..1000 {
            client.put(format!("filler/{number}"), incompressible(number, 60_000)).await.unwrap();
        }
    };
    let read_until_refused = async { while range(&grpc, range_request("key", "")).await.is_ok() {} };
    timeout(Duration::from_secs(50), async { tokio::join!(fill, read_until_refused) }).await.unwrap();

    assert_unavailable(watch.next().await, "disk is full");
    assert_closes_etcd_connections(node).await;
    assert_eq!(fetch(&node.client, "/readyz", None).await.0, 503);
    node.wait_for_status().await;

    disk.resize(500);
    eventually("the service", async || Raw::channel(node).await.next_frame().await).await;
    let grpc = Grpc::connect(&node.client).await;
    assert_eq!(range(&grpc, local_read("filler/999")).await.unwrap().count, 1);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_member_without_space_for_the_leaders_snapshot_takes_no_etcd_clients() {
    let mut cluster = Cluster::plan(3, &["--snapshot-every=16", "--snapshot-bytes=1MiB", "--log-retain=0"]);
    let Some(_disk) = SmallDisk::mount(&cluster.nodes[0].dir, 8) else {
        return eprintln!("SKIPPED: mounting a small file system needs root");
    };
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.settle().await;
    cluster.nodes[0].kill();
    let client = cluster.client_through(&[1, 2]);
    for number in 0..400 {
        client.put(format!("filler/{number}"), incompressible(number, 100_000)).await.unwrap();
    }
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("takes no etcd clients, because its disk is full").await;
    assert_closes_etcd_connections(&cluster.nodes[0]).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_slow_member_with_a_nearly_full_disk_keeps_its_etcd_clients() {
    let mut cluster = Cluster::plan(3, &["--log-segment=16MiB"]);
    // The disk holds one segment, but not the next one.
    let Some(_disk) = SmallDisk::mount(&cluster.nodes[0].dir, 24) else {
        return eprintln!("SKIPPED: mounting a small file system needs root");
    };
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.settle().await;
    let node = &cluster.nodes[0];
    let client = cluster.client_through(&[1, 2]);
    eventually("a nearly full disk", async || {
        client.put("filler", vec![1; 1_000_000]).await.unwrap();
        node.log().contains("not enough disk space for the log").then_some(())
    })
    .await;
    client.put("key", "before").await.unwrap();
    node.wait_for_value("key", b"before").await;
    let Some(_slow) = crate::slow::disk(node, Duration::from_secs(3)).await else { return };
    client.put("key", "after").await.unwrap();
    node.wait_for_value("key", b"after").await;
    assert!(!node.log().contains("takes no etcd clients"));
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

    let alarms = grpc.call::<_, AlarmResponse>("etcdserverpb.Maintenance/Alarm", AlarmRequest::default());
    assert_eq!(alarms.await, Err(no_leader.clone()));

    // Each call of the Go client is held, and closes its connection.
    let node = &cluster.nodes[0];
    let began = Instant::now();
    assert_eq!(go.call::<_, PutResponse>(PUT, put_request("key", "refused")).await, Err(not_started()));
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
    let mut snapshot =
        grpc.begin::<_, SnapshotResponse>("etcdserverpb.Maintenance/Snapshot", SnapshotRequest {}).await;
    assert!(!snapshot.expect().await.blob.is_empty());

    cluster.nodes[1].start();
    put(&grpc, "key", "after").await;
    assert_eq!(watch.expect().await.events[0].kv.as_ref().unwrap().value, "after");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_logs_in_and_saves_a_snapshot_at_a_member_that_has_restarted_alone() {
    let mut cluster = start_aged().await;
    enable_auth(&Grpc::connect(&cluster.nodes[0].client).await).await;
    let password = cluster.scratch().join("password");
    std::fs::write(&password, "root's").unwrap();
    let root = ["--user=root", "--password-file", password.to_str().unwrap(), "--timeout=5s"];
    restart_alone(&mut cluster).await;
    let node = &cluster.nodes[0];

    for command in ["status", "doctor"] {
        assert!(cluster.kvctl(&[&root[..], &[command]].concat()).await.out.contains(&node.name));
    }
    let metrics = "GET /metrics HTTP/1.1\r\nhost: node\r\nconnection: close\r\nauthorization: Basic cm9vdDpyb290J3M=\r\n\r\n";
    let metrics =
        crate::http::exchange(&kv_client::TcpConnector, &node.client, metrics.as_bytes(), WAIT_TIMEOUT);
    assert!(metrics.await.contains("etcd_server_has_leader 0"));
    assert_eq!(fetch(&node.client, "/readyz", None).await.0, 503);
    assert_eq!(fetch(&node.client, "/livez", None).await.0, 200);
    assert_eq!(fetch(&node.client, "/health?serializable=true", None).await.0, 200);
    let file = cluster.scratch().join("backup");
    let save = ["snapshot", "save", "--allow-stale", file.to_str().unwrap()];
    cluster.kvctl(&[&root[..], &save].concat()).await.succeeds();
    assert!(file.metadata().unwrap().len() > 40_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_token_ends_a_go_watch_once_a_leader_confirms_the_revocation() {
    let mut cluster = Cluster::start_with(3, &["--bcrypt-cost=4"]);
    cluster.settle().await;
    let grpc = Grpc::connect(&cluster.nodes[0].client).await;
    let (root, _) = enable_auth(&grpc).await;
    let revoked = token(&grpc, "ann", "ann's").await.unwrap();
    let delete = AuthUserDeleteRequest { name: "ann".into() };
    root.call::<_, AuthUserDeleteResponse>("etcdserverpb.Auth/UserDelete", delete).await.unwrap();
    let go = go_client(&cluster.nodes[0]).await.with_header("token", revoked);
    let watch = async || {
        let mut stream = open(&go).await;
        send(&stream, RequestUnion::CreateRequest(create("key", "")));
        stream.next().await
    };
    let response = eventually("the revocation", async || watch().await.ok()?.filter(|it| it.canceled)).await;
    assert!(response.cancel_reason.contains("invalid auth token"), "{response:?}");

    // Without a quorum, the token could be newer than this member's state.
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    assert_unavailable(watch().await, "log in again");
    // The Go client copies `hasleader` from its watch to the login.
    log_in(&go.with_header("hasleader", "true".to_owned()), "root", "root's").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_member_accepts_a_fresh_token() {
    let cluster = Cluster::start_with(3, &["--bcrypt-cost=4"]);
    let lagging = &cluster.nodes[cluster.follower().await];
    let leader = Grpc::connect(&cluster.nodes[cluster.leader().await].client).await;
    let (root, _) = enable_auth(&leader).await;
    let go = go_client(lagging).await;
    log_in(&go, "root", "root's").await.unwrap();

    // A new password makes a new user id, for which the paused member can verify no token.
    lagging.signal(Signal::STOP);
    let change =
        AuthUserChangePasswordRequest { name: "root".into(), password: "new".into(), ..Default::default() };
    root.call::<_, AuthUserChangePasswordResponse>("etcdserverpb.Auth/UserChangePassword", change)
        .await
        .unwrap();
    let go = go.with_header("token", token(&leader, "root", "new").await.unwrap());
    let resume = async {
        sleep(Duration::from_millis(100)).await;
        lagging.signal(Signal::CONT);
    };
    let (mut watch, ()) = tokio::join!(open(&go), resume);
    send(&watch, RequestUnion::CreateRequest(create("key", "")));
    match watch.next().await {
        Ok(response) => assert!(!response.unwrap().canceled),
        // The catch-up took too long, and the client tries again.
        failed => assert_unavailable(failed, "log in again"),
    }
}
