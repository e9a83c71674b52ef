//! Tests multiple listen URLs, the metrics port, host and origin checks, and token expiry.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, PutRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use kv_client::grpc::{Grpc, GrpcError};
use kv_client::{Connector, TcpConnector};
use tokio::time::sleep;

use crate::cluster::{Cluster, WAIT_TIMEOUT, client, eventually, free_addresses};
use crate::http::{calls, exchange, request};
use crate::pki::TestCa;

pub(crate) fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Starts all nodes with these flags, and waits until they listen.
pub(crate) async fn start(cluster: &mut Cluster, flags: &str) {
    cluster.nodes.iter_mut().for_each(|node| node.start_with(&words(flags)));
    for node in &cluster.nodes {
        node.wait_for_log("node starting").await;
    }
}

/// Returns the status code of a request, or 0 if there is no response. A request with a body is a POST.
pub(crate) async fn status(connector: &dyn Connector, address: &str, path: &str, body: &str) -> u16 {
    let request = request(if body.is_empty() { "GET" } else { "POST" }, path, &[], body.as_bytes());
    let response = exchange(connector, address, &request, WAIT_TIMEOUT).await;
    response.get(9..12).and_then(|code| code.parse().ok()).unwrap_or(0)
}

pub(crate) async fn wait_ready(connector: &dyn Connector, address: &str) {
    eventually("a ready node", async || {
        (status(connector, address, "/readyz", "").await == 200).then_some(())
    })
    .await;
}

/// Adds the users root and ann, and enables authentication. Only root has a role.
pub(crate) async fn enable_auth_via_http(connector: &dyn Connector, address: &str) {
    wait_ready(connector, address).await;
    for (call, body) in [
        ("user/add", r#"{"name":"root","password":"secret"}"#),
        ("user/add", r#"{"name":"ann","options":{"no_password":true}}"#),
        ("user/grant", r#"{"user":"root","role":"root"}"#),
        ("enable", "{}"),
    ] {
        assert_eq!(status(connector, address, &format!("/v3/auth/{call}"), body).await, 200, "{body}");
    }
}

pub(crate) async fn root_token(grpc: &Grpc) -> String {
    let login = AuthenticateRequest { name: "root".into(), password: "secret".into() };
    grpc.call::<_, AuthenticateResponse>("etcdserverpb.Auth/Authenticate", &login)
        .await
        .expect("a login")
        .token
}

/// Returns the gRPC code of a put.
pub(crate) async fn put(grpc: &Grpc) -> u16 {
    match grpc.call("etcdserverpb.KV/Put", &PutRequest { key: "key".into(), ..PutRequest::default() }).await {
        Ok(()) => 0,
        Err(GrpcError::Status { code, .. }) => code,
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test]
async fn each_url_of_a_port_has_its_own_scheme() {
    let (mut cluster, ca) = (Cluster::plan(1, &[]), TestCa::new());
    let (tcp, dir) = (cluster.nodes[0].client.clone(), cluster.scratch().display().to_string());
    // Binding with `SO_REUSEADDR` reserves the port, but still lets the node bind it explicitly.
    let reserved = tokio::net::TcpSocket::new_v6().and_then(|socket| {
        socket.set_reuseaddr(true)?;
        socket.bind("[::1]:0".parse().unwrap())?;
        Ok(socket)
    });
    let second = match &reserved {
        Ok(socket) => socket.local_addr().unwrap().to_string(),
        Err(_no_ipv6) => free_addresses(1).remove(0),
    };
    let urls = format!("http://{tcp},https://{second},unix://{dir}/plain,unixs://{dir}/tls");
    let flags = format!("--listen-client {urls} {}", ca.node(&cluster).flags("client"));
    start(&mut cluster, &flags).await;
    // The killed process leaves its sockets behind.
    cluster.nodes[0].restart_with(&[]);
    let (tls, plain) = (ca.connector(None), format!("unix://{dir}/plain"));
    client([plain.as_str()]).put("key", "value").await.unwrap();
    for (address, expected) in
        [(tcp, [200, 0]), (second, [0, 200]), (plain, [200, 0]), (format!("unix://{dir}/tls"), [0, 200])]
    {
        let found = [
            status(&TcpConnector, &address, "/version", "").await,
            status(&tls, &address, "/version", "").await,
        ];
        assert_eq!(found, expected, "{address}");
    }
    let (path, node) = (cluster.scratch().join("plain"), &mut cluster.nodes[0]);
    assert!(node.terminate().await.success());
    assert!(!path.exists());
    fs::write(&path, "no socket").unwrap();
    node.start();
    assert!(!node.wait_for_exit().await.success());
    assert_eq!(fs::read(path).unwrap(), b"no socket");
}

#[tokio::test]
async fn nodes_form_a_cluster_over_unix_sockets_with_self_signed_certificates() {
    let mut cluster = Cluster::plan(2, &[]);
    let peers = ["a", "b"].map(|name| format!("unix://{}/{name}", cluster.scratch().display()));
    for (node, peer) in cluster.nodes.iter_mut().zip(&peers) {
        node.peer.clone_from(peer);
        node.set_join(&peers.join(","));
    }
    start(&mut cluster, "--peer-self-signed").await;
    cluster.client().put("key", "value").await.unwrap();
    cluster.nodes[0].wait_for_log("the peer port has no CA").await;
}

#[tokio::test]
async fn the_inherited_umask_applies_to_a_unix_socket_but_not_to_the_data() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("socket");
    let mut cluster = Cluster::plan(1, &["--listen-client", &format!("unix://{}", socket.display())]);
    let node = &mut cluster.nodes[0];
    node.start_after("umask 007");
    node.wait_for_log("node starting").await;
    assert_eq!([&socket, &node.dir].map(|path| path.metadata().unwrap().mode() & 0o777), [0o770, 0o700]);
}

#[tokio::test]
async fn the_port_for_metrics_needs_no_login_serves_no_data_and_survives_idle_connections() {
    let metrics = free_addresses(1).remove(0);
    let mut cluster = Cluster::plan(1, &["--listen-metrics", &format!("http://{metrics}")]);
    cluster.nodes[0].start_with_fd_limit(128);
    wait_ready(&TcpConnector, &metrics).await;
    assert!(client([metrics.as_str()]).get("key").await.unwrap_err().to_string().contains("only metrics"));
    for path in ["/snapshot", "/snapshot/locked-out-users", "/ui", "/ui/cluster"] {
        assert_eq!(status(&TcpConnector, &metrics, path, "").await, 404, "{path}");
    }
    for (path, _) in calls() {
        assert_eq!(status(&TcpConnector, &metrics, &path, "{}").await, 404, "{path}");
    }
    assert_eq!(put(&Grpc::connect(&TcpConnector, &metrics).await.unwrap()).await, 5);

    enable_auth_via_http(&TcpConnector, &cluster.nodes[0].client).await;
    let _idle: Vec<_> = (0..150).map(|_| std::net::TcpStream::connect(&metrics).unwrap()).collect();
    for path in ["/metrics", "/health?serializable=true", "/livez", "/readyz/linearizable_read"] {
        assert_eq!(status(&TcpConnector, &metrics, path, "").await, 200, "{path}");
    }
    assert_eq!(status(&TcpConnector, &cluster.nodes[0].client, "/metrics", "").await, 401);
    assert!(!cluster.nodes[0].log().contains("cannot accept"));

    cluster.nodes[0].restart_with(&["--metrics-without-login", "--no-json-gateway"]);
    wait_ready(&TcpConnector, &metrics).await;
    for (path, body, code) in [("/metrics", "", 200), ("/snapshot", "", 401), ("/v3/kv/range", "{}", 404)] {
        assert_eq!(status(&TcpConnector, &cluster.nodes[0].client, path, body).await, code, "{path}");
    }
}

#[tokio::test]
async fn only_the_allowed_hosts_and_origins_are_served() {
    let cluster = Cluster::start_with(
        1,
        &words("--allowed-hosts node,localhost,::1 --allowed-origins https://app.test"),
    );
    let address = &cluster.nodes[0].client;
    wait_ready(&TcpConnector, address).await;
    for (host, code) in [("node:1", "200"), ("[::1]", "200"), ("[::1]:1", "200"), ("node.test", "421")] {
        let request = format!("GET /version HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        assert_eq!(
            &exchange(&TcpConnector, address, request.as_bytes(), WAIT_TIMEOUT).await[9..12],
            code,
            "{host}"
        );
    }
    for path in ["/livez", "/readyz", "/health"] {
        let probe = format!("GET {path} HTTP/1.0\r\nhost: {address}\r\n\r\n");
        assert_eq!(
            &exchange(&TcpConnector, address, probe.as_bytes(), WAIT_TIMEOUT).await[9..12],
            "200",
            "{path}"
        );
    }
    for method in ["OPTIONS", "POST"] {
        for (origin, code) in [("https://app.test", "200"), ("https://other.test", "403")] {
            let request =
                request(method, "/v3/maintenance/status", format!("origin: {origin}\r\n").as_bytes(), b"{}");
            let response = exchange(&TcpConnector, address, &request, WAIT_TIMEOUT).await;
            assert_eq!(&response[9..12], code, "{response}");
            assert_eq!(response.contains(&format!("allow-origin: {origin}")), code == "200", "{response}");
        }
    }
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_token_expires_only_when_it_is_not_in_use() {
    // The node rounds the time to live up by at most a second.
    const EXPIRY: Duration = Duration::from_millis(3100);
    let cluster = Cluster::start_with(1, &["--token-ttl", "2s"]);
    enable_auth_via_http(&TcpConnector, &cluster.nodes[0].client).await;
    let grpc = Grpc::connect(&TcpConnector, &cluster.nodes[0].client).await.unwrap();
    let first = root_token(&grpc).await;
    let watcher = grpc.clone().with_header("token", first.clone());
    let mut watch = watcher.open::<_, WatchResponse>("etcdserverpb.Watch/Watch").unwrap();
    let create = WatchCreateRequest { key: "key".into(), ..WatchCreateRequest::default() };
    watch.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    assert!(watch.next().await.unwrap().unwrap().created);
    let second =
        eventually("another token", async || Some(root_token(&grpc).await).filter(|new| *new != first)).await;
    let idle = grpc.clone().with_header("token", second);
    assert_eq!(put(&idle).await, 0);
    assert_eq!(watch.next().await.unwrap().unwrap().events.len(), 1);

    sleep(EXPIRY).await;
    assert_eq!([put(&idle).await, put(&watcher).await], [16, 0]);
    assert_eq!(watch.next().await.unwrap().unwrap().events.len(), 1);
    drop(watch);
    assert_eq!(put(&grpc.clone().with_header("token", root_token(&grpc).await)).await, 0);
    assert_eq!(put(&watcher).await, 0, "the time counts from the last use");
}

#[tokio::test]
async fn a_token_in_constant_use_expires_if_the_time_counts_from_the_login() {
    let cluster = Cluster::start_with(1, &words("--token-ttl 2s --token-ttl-from-login"));
    enable_auth_via_http(&TcpConnector, &cluster.nodes[0].client).await;
    let grpc = Grpc::connect(&TcpConnector, &cluster.nodes[0].client).await.unwrap();
    let root = grpc.clone().with_header("token", root_token(&grpc).await);
    assert_eq!(put(&root).await, 0);
    eventually("the expiry", async || (put(&root).await == 16).then_some(())).await;
}
