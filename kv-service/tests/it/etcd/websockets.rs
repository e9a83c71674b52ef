//! Tests the JSON gateway over WebSockets.

use futures_util::{SinkExt, StreamExt};
use hyper::header::HeaderValue;
use kv_client::TcpConnector;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, client_async};

use super::gateway::fetch;
use super::leases::{TTL, lease};
use super::queues::lock;
use super::store::{put, range, range_request};
use super::{eventually, start_single_node};
use crate::cluster::{Cluster, WAIT_TIMEOUT};
use crate::http::exchange;
use crate::listeners::enable_auth_via_http;
use crate::metrics::scrape;

struct Socket(WebSocketStream<TcpStream>);

impl Socket {
    /// Returns the HTTP status if the node refuses the upgrade.
    async fn try_open(address: &str, path: &str, headers: &[(&'static str, &str)]) -> Result<Self, u16> {
        let mut request = format!("ws://{address}/v3/{path}").into_client_request().expect("a URL");
        for (name, value) in headers {
            request.headers_mut().insert(*name, HeaderValue::from_str(value).expect("a header"));
        }
        let stream = TcpStream::connect(address).await.expect("the node listens");
        match client_async(request, stream).await {
            Ok((stream, _)) => Ok(Self(stream)),
            Err(Error::Http(response)) => Err(response.status().as_u16()),
            Err(error) => panic!("{error}"),
        }
    }

    async fn open(address: &str, path: &str) -> Self {
        Self::try_open(address, path, &[]).await.expect("an upgrade")
    }

    async fn send(&mut self, request: &Value) {
        self.0.send(Message::text(request.to_string())).await.expect("the node reads");
    }

    async fn next(&mut self) -> Message {
        let next = timeout(WAIT_TIMEOUT, self.0.next()).await.expect("the node answers");
        next.expect("the socket is open").expect("a valid message")
    }

    async fn receive(&mut self) -> Value {
        let Message::Text(text) = self.next().await else { panic!("the message is not text") };
        assert!(!text.ends_with('\n'));
        serde_json::from_str(&text).expect("one JSON object")
    }

    /// Like `receive`, but reads one frame from the socket. tungstenite must hold no unread bytes.
    async fn receive_frame(&mut self) -> Value {
        let stream = self.0.get_mut();
        assert_eq!(stream.read_u8().await.expect("a frame"), 0x81, "a final text frame");
        let length = match stream.read_u8().await.expect("a frame") {
            126 => stream.read_u16().await.expect("a frame").into(),
            127 => stream.read_u64().await.expect("a frame"),
            length => length.into(),
        };
        let mut payload = vec![0; length as usize];
        stream.read_exact(&mut payload).await.expect("a frame");
        serde_json::from_slice(&payload).expect("one JSON object")
    }

    async fn call(&mut self, request: &Value) -> Value {
        self.send(request).await;
        self.receive().await
    }

    async fn close_code(&mut self) -> CloseCode {
        match self.next().await {
            Message::Close(Some(frame)) => frame.code,
            other => panic!("the socket is still open: {other:?}"),
        }
    }
}

/// In Base64, "YQ==" is "a".
fn watch_request() -> Value {
    json!({ "create_request": { "key": "YQ==" } })
}

async fn client_memory(address: &str) -> f64 {
    scrape(address).await["kv_client_memory_bytes"]
}

#[tokio::test]
async fn a_watch_takes_requests_and_pings_while_it_delivers_events() {
    let (cluster, grpc) = start_single_node(&[]).await;
    let mut socket = Socket::open(&cluster.nodes[0].client, "watch").await;
    assert_eq!(socket.call(&watch_request()).await["result"]["created"], true);
    for bytes in [3, 30_000, 900_000, 3] {
        put(&grpc, "a", vec![0; bytes]).await;
        assert_eq!(socket.receive().await["result"]["events"][0]["kv"]["value"], "A".repeat(bytes / 3 * 4));
    }
    socket.0.send(Message::Ping("ping".into())).await.unwrap();
    assert_eq!(socket.next().await, Message::Pong("ping".into()));
    assert_eq!(socket.call(&json!({ "progress_request": {} })).await["result"]["header"]["revision"], "5");
    assert_eq!(socket.call(&json!({ "cancel_request": {} })).await["result"]["canceled"], true);
    assert_eq!(socket.call(&json!({ "create_request": 1 })).await["error"]["grpc_code"], 3);
    assert_eq!(socket.close_code().await, CloseCode::Normal);
}

#[tokio::test]
async fn a_json_watch_gets_one_revision_per_response() {
    let (cluster, grpc) = start_single_node(&[]).await;
    for bytes in [3, 3, 900_000, 3] {
        put(&grpc, "a", vec![0; bytes]).await;
    }
    let mut socket = Socket::open(&cluster.nodes[0].client, "watch").await;
    socket.call(&json!({ "create_request": { "key": "YQ==", "start_revision": 2 } })).await;
    for revision in ["2", "3", "4", "5"] {
        let response = socket.receive().await;
        assert_eq!(response["result"]["header"]["revision"], revision);
        assert_eq!(response["result"]["events"].as_array().unwrap().len(), 1);
    }
}

#[tokio::test]
async fn a_message_of_any_size_is_one_frame() {
    let (cluster, grpc) = start_single_node(&[]).await;
    let address = &cluster.nodes[0].client;
    let mut watch = Socket::open(address, "watch").await;
    watch.call(&watch_request()).await;
    for bytes in [30_000, 900_000] {
        put(&grpc, "a", vec![0; bytes]).await;
        assert_eq!(
            watch.receive_frame().await["result"]["events"][0]["kv"]["value"],
            "A".repeat(bytes / 3 * 4)
        );
    }
    // A range of several pages is produced in parts.
    put(&grpc, "a1", vec![0; 900_000]).await;
    let mut read = Socket::open(address, "kv/range").await;
    read.send(&json!({ "key": "YQ==", "range_end": "Yg==" })).await;
    assert_eq!(read.receive_frame().await["count"], "2");
    eventually("free memory", async || (client_memory(address).await < 100_000.0).then_some(())).await;
}

#[tokio::test]
async fn a_handshake_for_another_version_learns_the_supported_one() {
    let (cluster, _) = start_single_node(&[]).await;
    let request = "GET /v3/watch HTTP/1.1\r\nhost: node\r\nconnection: upgrade, close\r\nupgrade: websocket\r\n\
        sec-websocket-version: 8\r\nsec-websocket-key: c2l4dGVlbiBieXRlcyBvaw==\r\n\r\n";
    let response = exchange(&TcpConnector, &cluster.nodes[0].client, request.as_bytes(), WAIT_TIMEOUT).await;
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains("sec-websocket-version: 13"),
        "{response}"
    );
}

#[tokio::test]
async fn each_renewal_gets_its_own_message() {
    let (cluster, grpc) = start_single_node(&[]).await;
    let request = json!({ "ID": lease(&grpc).await });
    let mut socket = Socket::open(&cluster.nodes[0].client, "lease/keepalive").await;
    for _ in 0..100 {
        socket.send(&request).await;
    }
    socket.0.send(Message::binary(request.to_string())).await.unwrap();
    for _ in 0..=100 {
        assert_eq!(socket.receive().await["result"]["TTL"], TTL.to_string());
    }
    socket.0.close(None).await.unwrap();
    assert_eq!(socket.next().await, Message::Close(None));
}

#[tokio::test]
async fn a_unary_call_has_one_request_and_one_response() {
    let (cluster, grpc) = start_single_node(&[]).await;
    let address = &cluster.nodes[0].client;
    let value = "A".repeat(800_000);
    for key in ["YQ==", "Yg==", "Yw==", "ZA=="] {
        let mut socket = Socket::open(address, "kv/put").await;
        socket.send(&json!({ "key": key, "value": value })).await;
        assert!(socket.call(&json!({ "key": "ZQ==" })).await["header"].is_object());
        assert_eq!(socket.close_code().await, CloseCode::Normal);
    }
    assert_eq!(range(&grpc, range_request("e", "")).await.unwrap().count, 0);
    let mut socket = Socket::open(address, "kv/range").await;
    let all = socket.call(&json!({ "key": "YQ==", "range_end": "AA==" })).await;
    assert_eq!(all["kvs"][3]["value"], value);
    assert_eq!(socket.close_code().await, CloseCode::Normal);
    assert_eq!(Socket::open(address, "kv/range").await.call(&json!({})).await["code"], 3);
    assert_eq!(Socket::try_open(address, "other", &[]).await.err(), Some(404));
}

#[tokio::test]
async fn an_upgrade_obeys_the_access_policy() {
    let mut cluster = Cluster::plan(1, &[]);
    let address = &cluster.nodes[0].client.clone();
    let (host, _port) = address.rsplit_once(':').unwrap();
    cluster.nodes[0].start_with(&["--allowed-origins", "https://app.test", "--allowed-hosts", host]);
    cluster.leader().await;
    for (header, status) in [
        (("origin", "https://other.test"), 403),
        (("host", "other.test"), 421),
        (("sec-websocket-version", "8"), 400),
    ] {
        assert_eq!(Socket::try_open(address, "kv/put", &[header]).await.err(), Some(status));
    }
    let mut socket = Socket::try_open(address, "watch", &[("origin", "https://app.test")]).await.unwrap();
    assert_eq!(socket.call(&watch_request()).await["result"]["created"], true);
    cluster.nodes[0].restart_with(&["--no-json-gateway"]);
    cluster.leader().await;
    assert_eq!(Socket::try_open(address, "watch", &[]).await.err(), Some(404));
}

#[tokio::test]
async fn the_token_comes_from_a_header_a_cookie_or_a_subprotocol() {
    let (cluster, _) = start_single_node(&[]).await;
    let address = &cluster.nodes[0].client;
    enable_auth_via_http(&TcpConnector, address).await;
    let login = json!({ "name": "root", "password": "secret" });
    let response = Socket::open(address, "auth/authenticate").await.call(&login).await;
    let token = response["token"].as_str().unwrap();
    for (name, prefix) in
        [("authorization", ""), ("cookie", "other=1; token="), ("sec-websocket-protocol", "Bearer, ")]
    {
        let valid = format!("{prefix}{token}");
        let mut socket = Socket::try_open(address, "watch", &[(name, &valid)]).await.unwrap();
        let created = socket.call(&watch_request()).await;
        assert!(created["result"]["created"] == true && created["result"]["canceled"].is_null(), "{created}");
        let wrong = format!("{valid}0");
        let mut socket = Socket::try_open(address, "watch", &[(name, &wrong)]).await.unwrap();
        assert_eq!(socket.receive().await["message"], "etcdserver: invalid auth token");
        assert_eq!(socket.close_code().await, CloseCode::Normal);
    }
    let headers =
        [("cookie", "token=of-another-site"), ("sec-websocket-protocol", &format!("Bearer, {token}"))];
    let mut socket = Socket::try_open(address, "watch", &headers).await.unwrap();
    assert_eq!(socket.call(&watch_request()).await["result"]["created"], true);
    let mut socket = Socket::open(address, "kv/put").await;
    assert_eq!(socket.receive().await["message"], "etcdserver: user name is empty");
}

#[tokio::test]
async fn the_log_never_shows_a_message() {
    let (mut cluster, _) = start_single_node(&["--log", "trace,raft_core=info"]).await;
    let login = json!({ "name": "root", "password": "swordfish" });
    Socket::open(&cluster.nodes[0].client, "auth/authenticate").await.call(&login).await;
    assert!(cluster.nodes[0].terminate().await.success());
    assert!(!cluster.nodes[0].log().contains("swordfish"));
}

#[tokio::test]
async fn an_oversized_message_closes_the_socket() {
    let (cluster, _) = start_single_node(&[]).await;
    let address = &cluster.nodes[0].client;
    let mut socket = Socket::open(address, "watch").await;
    for kind in [Data::Text, Data::Continue] {
        let fragment = Frame::message(vec![b' '; 40_000], OpCode::Data(kind), false);
        socket.0.send(Message::Frame(fragment)).await.unwrap();
    }
    assert_eq!(socket.close_code().await, CloseCode::Size);
    // The header of a text frame of 1 GiB.
    let mut socket = Socket::open(address, "kv/put").await;
    socket.0.get_mut().write_all(b"\x81\xff\0\0\0\0\x40\0\0\0mask").await.unwrap();
    assert_eq!(socket.close_code().await, CloseCode::Size);
}

#[tokio::test]
async fn an_incomplete_message_is_charged_and_never_executed() {
    let (cluster, grpc) = start_single_node(&[]).await;
    let address = &cluster.nodes[0].client;
    let mut socket = Socket::open(address, "kv/put").await;
    let request = json!({ "key": "YQ==", "value": "A".repeat(1_000_000) }).to_string();
    socket.0.send(Message::Frame(Frame::message(request, OpCode::Data(Data::Text), false))).await.unwrap();
    eventually("the charge", async || (client_memory(address).await > 1e6).then_some(())).await;
    drop(socket);
    eventually("the release", async || (client_memory(address).await < 1e5).then_some(())).await;
    assert_eq!(range(&grpc, range_request("a", "")).await.unwrap().count, 0);
}

#[tokio::test]
async fn closing_the_socket_cancels_its_call() {
    let (cluster, grpc) = start_single_node(&[]).await;
    lock(grpc.clone(), lease(&grpc).await).await;
    let wait_for_candidates = async |count| {
        let candidates = async || range(&grpc, range_request("lock/", "lock0")).await.unwrap().count;
        eventually("the candidates", async || (candidates().await == count).then_some(())).await;
    };
    for says_goodbye in [true, false] {
        let mut socket = Socket::open(&cluster.nodes[0].client, "lock/lock").await;
        // In Base64, "bG9jaw==" is "lock".
        socket.send(&json!({ "name": "bG9jaw==", "lease": lease(&grpc).await })).await;
        wait_for_candidates(2).await;
        if says_goodbye {
            socket.0.close(None).await.unwrap();
        } else {
            drop(socket);
        }
        wait_for_candidates(1).await;
    }
}

#[tokio::test]
async fn an_open_socket_counts_as_a_connection() {
    let (cluster, _) = start_single_node(&["--max-clients", "4"]).await;
    let address = &cluster.nodes[0].client;
    let open = async || Socket::try_open(address, "watch", &[]).await.ok();
    let mut sockets = Vec::new();
    while let Some(socket) = open().await {
        sockets.push(socket);
        assert!(sockets.len() <= 4);
    }
    assert_eq!(fetch(address, "/livez", None).await.0, 200);
    drop(sockets);
    eventually("a free connection slot", open).await;
}

#[tokio::test]
async fn a_stopping_node_closes_its_sockets() {
    let (mut cluster, _) = start_single_node(&[]).await;
    let mut idle = Socket::open(&cluster.nodes[0].client, "kv/put").await;
    let mut watch = Socket::open(&cluster.nodes[0].client, "watch").await;
    watch.call(&watch_request()).await;
    assert!(cluster.nodes[0].terminate().await.success());
    assert_eq!(idle.close_code().await, CloseCode::Away);
    assert_eq!(watch.receive().await["error"]["grpc_code"], 14);
    assert_eq!(watch.close_code().await, CloseCode::Normal);
}
