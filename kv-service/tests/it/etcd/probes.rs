//! Tests the health probes, and the metrics that etcd's dashboards query.

use kv_client::TcpConnector;
use kv_client::etcd::health::health_check_response::ServingStatus;
use kv_client::etcd::health::{HealthCheckRequest, HealthCheckResponse};

use super::gateway::fetch;
use super::store::{put, put_request};
use super::watches::watch_from;
use super::{Grpc, eventually, grpc_error, start_single_node};
use crate::cluster::{Cluster, WAIT_TIMEOUT, free_addresses};
use crate::http::{exchange, request};
use crate::listeners::{status, wait_ready};
use crate::metrics::scrape;

/// Sums the series whose name and labels start with `prefix`.
async fn sum(address: &str, prefix: &str) -> f64 {
    scrape(address).await.iter().filter(|(name, _)| name.starts_with(prefix)).map(|(_, value)| value).sum()
}

async fn wait_for_nonzero(address: &str, prefix: &str) {
    eventually(prefix, async || (sum(address, prefix).await > 0.0).then_some(())).await;
}

#[tokio::test]
async fn probes_and_metrics_show_quorum_loss() {
    let mut cluster = Cluster::start_with(2, &["--request-timeout", "1s"]);
    let leader = cluster.leader().await;
    let address = cluster.nodes[leader].client.clone();
    let get = async |path| fetch(&address, path, None).await;
    let lines = "[+]data_corruption ok\n[+]linearizable_read ok\nok\n".to_owned();
    assert_eq!(
        get("/readyz?exclude=non_learner&verbose&exclude=serializable_read&exclude=x").await,
        (200, lines)
    );
    assert_eq!(get("/livez/linearizable_read").await.0, 404);
    for (method, path) in [("POST", "/health"), ("DELETE", "/livez"), ("PUT", "/readyz/non_learner")] {
        let response =
            exchange(&TcpConnector, &address, &request(method, path, b"", b""), WAIT_TIMEOUT).await;
        assert!(response.starts_with("HTTP/1.1 405") && response.contains("allow: GET"), "{response}");
    }
    wait_for_nonzero(&address, "etcd_network_peer_round_trip_time_seconds_sum{To=").await;

    cluster.nodes[1 - leader].kill();
    Grpc::connect(&address)
        .await
        .call::<_, ()>("etcdserverpb.KV/Put", put_request("a", ""))
        .await
        .unwrap_err();
    wait_for_nonzero(&address, "etcd_server_proposals_failed_total").await;
    wait_for_nonzero(&address, "etcd_network_peer_sent_failures_total{To=").await;
    eventually("the leader steps down", async || {
        get("/health").await.1.contains("RAFT NO LEADER").then_some(())
    })
    .await;
    let (status, lines) = get("/readyz").await;
    assert!(status == 503 && lines.contains("[-]linearizable_read failed: "), "{lines}");
    for path in ["/health?serializable=true", "/livez/serializable_read", "/readyz?exclude=linearizable_read"]
    {
        assert_eq!(get(path).await.0, 200, "{path}");
    }
}

/// Checks that `HEAD` and `OPTIONS` get the response to `GET`, which has this status.
async fn assert_methods_agree(address: &str, path: &str, status: &str) {
    for method in ["GET", "HEAD", "OPTIONS"] {
        let response = exchange(&TcpConnector, address, &request(method, path, b"", b""), WAIT_TIMEOUT).await;
        assert_eq!(&response[9..12], status, "{method} {path}: {response}");
        assert_eq!(response.ends_with("\r\n\r\n"), method == "HEAD", "{method} {path}: {response}");
    }
}

#[tokio::test]
async fn probes_answer_head_and_options_like_get() {
    let metrics = free_addresses(1).remove(0);
    let mut cluster = Cluster::plan(2, &["--request-timeout", "1s"]);
    let url = format!("http://{metrics}");
    cluster.nodes[0].start_with(&["--listen-metrics", &url, "--allowed-origins", "https://app.test"]);
    let address = &cluster.nodes[0].client.clone();
    let assert_probes = async |readiness| {
        for address in [address, &metrics] {
            for path in ["/livez", "/livez/serializable_read", "/health?serializable=true"] {
                assert_methods_agree(address, path, "200").await;
            }
            for path in ["/health", "/readyz", "/readyz/linearizable_read"] {
                assert_methods_agree(address, path, readiness).await;
            }
        }
    };
    let wait_for = async |path, code| {
        eventually(path, async || (status(&TcpConnector, address, path, "").await == code).then_some(()))
            .await;
    };
    // The node waits for its peer.
    wait_for("/livez", 200).await;
    assert_probes("503").await;
    cluster.nodes[1].start();
    wait_ready(&TcpConnector, address).await;
    assert_probes("200").await;
    cluster.nodes[1].kill();
    wait_for("/health", 503).await;
    // A CORS preflight runs no check.
    for (method, origin, code) in [
        ("OPTIONS", "app", "200"),
        ("OPTIONS", "other", "403"),
        ("HEAD", "app", "503"),
        ("HEAD", "other", "503"),
    ] {
        let headers = format!("origin: https://{origin}.test\r\n");
        let probe = request(method, "/health", headers.as_bytes(), b"");
        assert_eq!(&exchange(&TcpConnector, address, &probe, WAIT_TIMEOUT).await[9..12], code);
    }
    assert_methods_agree(address, "/health", "503").await;
}

#[tokio::test]
async fn grpc_health_supports_only_the_empty_service_name() {
    let (mut cluster, grpc) = start_single_node(&[]).await;
    let request_for = |service: &str| HealthCheckRequest { service: service.to_owned() };
    let check = async |name| {
        grpc.call::<_, HealthCheckResponse>("grpc.health.v1.Health/Check", request_for(name)).await
    };
    let watch = async |name| {
        grpc.begin::<_, HealthCheckResponse>("grpc.health.v1.Health/Watch", request_for(name)).await
    };
    assert_eq!(check("").await.unwrap().status(), ServingStatus::Serving);
    assert_eq!(check("other").await, Err(grpc_error(5, "unknown service")));
    assert_eq!(watch("other").await.expect().await.status(), ServingStatus::ServiceUnknown);
    let mut watching = watch("").await;
    assert_eq!(watching.expect().await.status(), ServingStatus::Serving);
    cluster.nodes[0].terminate().await;
    assert_eq!(watching.next().await, Err(grpc_error(14, "etcdserver: server stopped")));
}

#[tokio::test]
async fn grpc_calls_are_counted_by_method_and_result() {
    let (cluster, grpc) = start_single_node(&[]).await;
    let address = &cluster.nodes[0].client;
    put(&grpc, "a", "1").await;
    grpc.call::<_, ()>("etcdserverpb.KV/Put", ()).await.unwrap_err();
    let labels = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    let metrics = scrape(address).await;
    for (name, expected) in [
        (format!("grpc_server_started_total{{{labels}}}"), 2.0),
        (format!("grpc_server_handling_seconds_count{{{labels}}}"), 2.0),
        (format!("grpc_server_handled_total{{grpc_code=\"OK\",{labels}}}"), 1.0),
        (format!("grpc_server_handled_total{{grpc_code=\"InvalidArgument\",{labels}}}"), 1.0),
        ("etcd_network_client_grpc_received_bytes_total".to_owned(), 16.0),
        ("etcd_server_proposals_failed_total".to_owned(), 0.0),
    ] {
        assert_eq!(metrics.get(&name), Some(&expected), "{name}");
    }
    wait_for_nonzero(address, "etcd_network_client_grpc_sent_bytes_total").await;
    wait_for_nonzero(address, "etcd_disk_backend_commit_duration_seconds_count").await;

    let watching = watch_from(&grpc, "a", 0).await;
    assert_eq!(sum(address, "grpc_server_started").await - sum(address, "grpc_server_handled").await, 1.0);
    drop(watching);
    let labels = r#"grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream""#;
    wait_for_nonzero(address, &format!("grpc_server_handled_total{{grpc_code=\"Canceled\",{labels}}}")).await;
}
